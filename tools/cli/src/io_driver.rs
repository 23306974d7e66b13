//! Applies `io.driver`, and reports the driver in use as a metric.

use sakia_config::{BrokerConfig, IoDriverChoice};
use sakia_io::DriverKind;
use sakia_metrics::{Gauges, Registry, declare_metrics, metric};

use crate::error::CliError;

/// Selects the driver of this process's shards.
///
/// # Errors
/// Fails if the config requires io_uring and it cannot be used.
pub fn select(config: &BrokerConfig) -> Result<DriverKind, CliError> {
    let required = match config.io_driver {
        IoDriverChoice::Auto => None,
        IoDriverChoice::IoUring => Some(DriverKind::IoUring),
        IoDriverChoice::Epoll => Some(DriverKind::Epoll),
    };
    sakia_io::select_driver(required).map_err(|cause| {
        CliError::invalid(format!("io.driver is io_uring, but {cause}; or set io.driver=auto to fall back to epoll"))
    })
}

declare_metrics! {
    struct DriverMetrics {
        /// 1 for the I/O driver that the process uses, and 0 for the other. `epoll` is the slower fallback.
        in_use: Gauges = metric("sakia_io_driver").labels(&["driver"]),
    }
}

pub fn register_metric(registry: &Registry) {
    let family = DriverMetrics::new(registry).in_use;
    let gauges = DriverKind::ALL.map(|kind| (kind, family.with(&[kind.name()])));
    // A shard that starts later can still fall back.
    registry.before_scrape(move || {
        for (kind, gauge) in &gauges {
            gauge.set(i64::from(*kind == sakia_io::driver_in_use()));
        }
    });
}
