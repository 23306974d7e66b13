//! Publishes how close the node is to each of its limits, and warns before one is reached.
//!
//! The module that enforces a limit records its use in a [`sakia_metrics::LimitGauge`]. Cluster health reads the gauge
//! that is published here.

use std::collections::BTreeMap;
use std::time::Duration;

use sakia_io::{now, sleep};
use sakia_metrics::{Gauges, Limits, Registry, Unit, declare_metrics, metric};
use tracing::warn;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(2);

/// The number of samples for which a peak remains visible, so that no scrape misses it.
const WINDOW_SAMPLES: usize = 30;

/// The time after which a warning is repeated, unless the limit is reached in the meantime.
const WARNING_INTERVAL: Duration = Duration::from_mins(10);

declare_metrics! {
    pub(super) struct LimitMetrics {
        /// The highest use during the last minute of the limit that the config key `setting` sets, from 0 to 1.
        usage: Gauges = metric("sakia_limit_usage_ratio").labels(&["setting"]).unit(Unit::Thousandth),
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Warning {
    Near,
    Reached,
}

/// The recent use of one limit.
#[derive(Default)]
struct UsageHistory {
    /// The samples in percent, newest first.
    samples: [u8; WINDOW_SAMPLES],
    last_warning: Option<(Warning, Duration)>,
}

impl UsageHistory {
    /// Adds a sample, and returns the warning that is due.
    fn add(&mut self, percent: u8, now: Duration) -> Option<Warning> {
        self.samples.rotate_right(1);
        self.samples[0] = percent;
        let warning = match percent {
            ..Limits::WARNING_PERCENT => return None,
            Limits::WARNING_PERCENT..100 => Warning::Near,
            100.. => Warning::Reached,
        };
        if self.last_warning.is_some_and(|(last, at)| warning <= last && now < at + WARNING_INTERVAL) {
            return None;
        }
        self.last_warning = Some((warning, now));
        Some(warning)
    }

    fn peak_percent(&self) -> u8 {
        self.samples.into_iter().max().unwrap_or(0)
    }
}

pub(super) async fn run_limit_monitor_loop(registry: Registry) {
    let metrics = LimitMetrics::new(&registry);
    let mut histories: BTreeMap<&str, UsageHistory> = BTreeMap::new();
    loop {
        sleep(SAMPLE_INTERVAL).await;
        for (setting, percent) in registry.limits().take_peaks() {
            let history = histories.entry(setting).or_default();
            match history.add(percent, now().as_duration()) {
                Some(Warning::Near) => warn!(setting, percent, "a limit is almost reached; raise the setting"),
                Some(Warning::Reached) => warn!(setting, "clients have reached a limit; raise the setting"),
                None => {}
            }
            metrics.usage.with(&[setting]).set(i64::from(history.peak_percent()) * 10);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warning_is_repeated_when_the_limit_is_reached_or_after_the_interval() {
        let mut history = UsageHistory::default();
        let warnings = [79, 80, 95, 100, 90, 100].map(|percent| history.add(percent, Duration::ZERO));
        assert_eq!(warnings, [None, Some(Warning::Near), None, Some(Warning::Reached), None, None]);
        assert_eq!(history.add(90, WARNING_INTERVAL), Some(Warning::Near));
    }

    #[test]
    fn peak_leaves_the_window() {
        let mut history = UsageHistory::default();
        history.add(70, Duration::ZERO);
        for _ in 0..WINDOW_SAMPLES {
            assert_eq!(history.peak_percent(), 70);
            history.add(5, Duration::ZERO);
        }
        assert_eq!(history.peak_percent(), 5);
    }
}
