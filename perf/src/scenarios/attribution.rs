//! The `attribution` scenario: measures the CPU overhead of attributing tiered storage reads to clients (KIP-1267).
//!
//! Each trial reads a topic from tiered storage. Nothing is produced meanwhile, because the cost of writes would hide
//! the overhead. Brokers read the attribution config at startup, so the trials rotate over three clusters: one with
//! attribution and two without. With a single control cluster, a chance difference between two clusters would look like
//! an effect of attribution.

use sakia_bench::error::BenchError;
use sakia_bench::result::RunResult;

use super::tier::TieredCluster;
use crate::metrics::Metrics;
use crate::options::Options;
use crate::results::Target::AtMost;
use crate::results::{mb_per_cpu_second, print_run};
use crate::runner::{Trial, run_trials};

const DISABLED: &str = "Reads from tiered storage / without attribution";
const ENABLED: &str = "Reads from tiered storage / with attribution";

pub(crate) fn run(options: &Options) -> Result<Vec<RunResult>, BenchError> {
    let mut controls = [start(options, false)?, start(options, false)?];
    let mut test = start(options, true)?;
    let cpu_seconds_per_mb = |run: &RunResult| 1.0 / mb_per_cpu_second(run);
    let (medians, increase) = run_trials(options.full_or_quick(12, 1), cpu_seconds_per_mb, |trial| match trial {
        Trial::Control(number) => controls[number % 2].read(DISABLED),
        Trial::Test => test.read(ENABLED),
    })?;
    medians.iter().for_each(print_run);
    AtMost(2.0).print("increase of the CPU time per MB, beyond the noise", increase * 100.0, "%");
    Ok(medians.into())
}

/// Starts a cluster, warms it up with one read, and checks that the config had its effect on that read.
fn start(options: &Options, has_attribution: bool) -> Result<TieredCluster, BenchError> {
    let mut tiered = TieredCluster::start(options, has_attribution)?;
    tiered.read("warm-up")?;
    let attributed = Metrics::read(&tiered.cluster.brokers)?.get("kafka_server_remote_fetch_requests_total");
    if (attributed > 0.0) != has_attribution {
        return Err(BenchError::new(format!(
            "{attributed} GETs were attributed to clients with remote.log.metrics.cost.attribution.enabled=\
             {has_attribution}"
        )));
    }
    Ok(tiered)
}
