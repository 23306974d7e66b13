//! Runs a workload from start to end: topics, backlog, warm-up, measurement and result.
//!
//! Everything that can be checked is checked before the load starts. From then on, only a failure of the load itself
//! ends the run without a result. The run's consumer group and the topics that it created are deleted in every case.

mod bottleneck;
mod broker_usage;
mod cluster;
mod group;
mod local_broker;
pub(crate) mod machine;
mod phase;
mod rate_search;
mod sampler;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant, SystemTime};

use sakia_admin::format;
use sakia_client::Bootstrap;
use sakia_client::metrics::{MetricsSource, MissingReason};

pub(crate) use self::bottleneck::SATURATED_UTILIZATION;
use self::broker_usage::{UsageMonitor, UsageSource};
pub(crate) use self::cluster::FREE_SPACE_DIVISOR;
use self::cluster::{Cluster, Topics};
use self::group::Group;
use self::phase::stream_summary;
use self::rate_search::RateSearch;
use self::sampler::{Measured, Sampler, Timeline};
use crate::error::BenchError;
use crate::load::{Load, check_io_uring};
use crate::result::{ClusterInfo, EarlyEnd, FORMAT_VERSION, RateStep, RunResult, SeriesPoint};
use crate::settings::{self, Mode};
use crate::units::{exact_duration, per_second, to_f64, to_u64};
use crate::workload::{Backlog, ByteLimit, Workload};

/// How the warning about topics or a group that a run has left behind begins.
pub(crate) const CLEANUP_FAILED: &str = "Failed to delete";

/// How often the size of a backlog is checked while it is being written.
const BACKLOG_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The rate in bytes per second and the time with which the warm-up of unthrottled producers begins.
const IDLE_PROBE_RATE: u64 = 1_000_000;
const IDLE_PROBE_TIME: Duration = Duration::from_millis(200);

/// A catch-up read that is shorter than this gets a warning.
const CATCH_UP_TIME_MIN: Duration = Duration::from_millis(250);

#[derive(Clone, Debug)]
pub struct RunOptions {
    pub bootstrap: Bootstrap,
    pub workload: Workload,
    /// The name of the run in a report.
    pub label: String,
    /// Searches for the highest steady rate with this p99 latency, instead of using the workload's rate. The warm-up
    /// and the duration then apply to each rate.
    pub find_max: Option<Duration>,
    /// The metrics URL of each broker. If this is empty, Sakia's metrics are read from the Kafka listeners.
    pub metrics_urls: Vec<String>,
    /// Setting this ends the run early, with a result.
    pub interrupt: Arc<AtomicBool>,
}

/// The progress of a run.
#[derive(Clone, Copy)]
pub(crate) enum Event<'a> {
    /// The topics are ready. The workload includes the settings that depend on the cluster.
    Prepared(&'a ClusterInfo, &'a Workload),
    /// This many bytes of the backlog have been written.
    Filled(u64),
    Sampled(&'a SeriesPoint),
    /// The search has measured its upper bound.
    UnthrottledMeasured,
    RateTried(&'a RateStep),
    /// The measurement has ended, and the requests in flight and the verification are being completed.
    Stopping,
}

pub(crate) type Observer<'a> = &'a mut dyn FnMut(Event<'_>);

/// Runs a benchmark, and calls `observer` with each point of the time series. The points lack the brokers' CPU use,
/// which is added to the result at the end.
///
/// A failed verification is not an error. It is reported in [`RunResult::verification`].
///
/// # Errors
/// [`BenchError::Invalid`] if the workload contradicts itself or does not fit the cluster, and another variant if the
/// cluster is unreachable, a topic is missing, or the load fails.
pub fn run(options: &RunOptions, observer: &mut dyn FnMut(&SeriesPoint)) -> Result<RunResult, BenchError> {
    run_observed(options, &mut |event| {
        if let Event::Sampled(point) = event {
            observer(point);
        }
    })
}

/// Runs a benchmark like [`run`], and reports all events.
pub(crate) fn run_observed(options: &RunOptions, observer: Observer<'_>) -> Result<RunResult, BenchError> {
    let mut setup = Setup::prepare(options, observer)?;
    let workload = &setup.workload;
    let mut result = RunResult {
        format_version: FORMAT_VERSION,
        label: options.label.clone(),
        command: Mode::of(&options.workload).name().to_owned(),
        started_at: humantime::format_rfc3339_seconds(SystemTime::now()).to_string(),
        tool_version: env!("CARGO_PKG_VERSION").to_owned(),
        cluster: setup.cluster.info.clone(),
        machine: machine::describe(),
        settings: setup.settings.clone(),
        ..RunResult::default()
    };
    let monitor = start_monitor(options, &setup.cluster).unwrap_or_else(|warning| {
        result.warnings.push(warning);
        None
    });
    let (load, timeline) = start_load(&options.bootstrap, &setup.topics, workload)?;
    monitor.as_ref().inspect(|monitor| monitor.scrape());
    let mut sampler = Sampler {
        load,
        workload,
        monitor: monitor.as_ref(),
        interrupt: &options.interrupt,
        observer: &mut *observer,
        remaining_bytes: setup.remaining_bytes,
        timeline,
    };
    let measured = match options.find_max {
        Some(p99_limit) => find_max(&mut sampler, Mode::of(&options.workload), p99_limit, &mut result)?,
        None => sampler.measure()?,
    };
    let Sampler { load, timeline, .. } = sampler;
    if timeline.early_end.is_none() {
        observer(Event::Stopping);
    }
    let outcome = load.stop()?;
    result.pauses = outcome.pauses;
    result.verification = outcome.verification;
    result.warnings.extend(early_end_warnings(workload, &measured, &timeline));
    result.warnings.extend(workload.acks_warning());
    if !measured.is_warmup {
        let lowest_latency_us = if options.find_max.is_none() { timeline.lowest_latency_us } else { None };
        result.warnings.extend(bottleneck::warnings(workload, &measured.phase, lowest_latency_us));
    }
    result.warnings.extend(outcome.warnings);

    let phase = &measured.phase;
    result.duration_seconds = phase.elapsed.as_secs_f64();
    result.early_end = timeline.early_end;
    result.produce = workload.producer.is_some().then(|| stream_summary(&phase.produced, phase.elapsed));
    result.consume = workload.consumer.is_some().then(|| stream_summary(&phase.consumed, phase.elapsed));
    result.generator_cpu_seconds = phase.cpu.as_secs_f64();
    result.series = timeline.series;
    result.errors = timeline.errors;
    if let Some(usage) = monitor.map(UsageMonitor::stop) {
        result.brokers = Some(usage.usage(phase.start, phase.elapsed, phase.produced.bytes));
        result.warnings.extend(usage.warnings());
        let mut start = Duration::ZERO;
        for point in &mut result.series {
            let end = Duration::from_secs_f64(point.seconds);
            point.broker_cores = usage.cores(timeline.start + start, end.saturating_sub(start));
            start = end;
        }
    }
    result.warnings.extend(setup.group.as_mut().and_then(|group| group.delete().err()));
    result.warnings.extend(setup.topics.delete().err());
    Ok(result)
}

/// A cluster whose topics are ready for the load.
pub(crate) struct Setup {
    cluster: Cluster,
    group: Option<Group>,
    pub(crate) topics: Topics,
    /// The workload with the settings that depend on the cluster.
    workload: Workload,
    /// Its description, without the name that was invented for a share group.
    settings: BTreeMap<String, String>,
    /// The number of bytes that the producers may write.
    remaining_bytes: u64,
}

impl Setup {
    /// Validates the options, opens the topics and writes the backlog.
    pub(crate) fn prepare(options: &RunOptions, observer: Observer<'_>) -> Result<Self, BenchError> {
        let mut workload = options.workload.clone();
        settings::validate(&workload, options.find_max.is_some())?;
        // Fail before any topic is created.
        check_io_uring()?;
        if workload.verify {
            workload.consumer.get_or_insert_with(settings::default_consumer);
        }
        if let (Some(producer), Some(_)) = (&mut workload.producer, options.find_max) {
            producer.rate = None;
        }
        if !workload.topics.names.is_empty() {
            workload.backlog = None;
        }
        let mut cluster = Cluster::connect(&options.bootstrap)?;
        cluster.complete(&mut workload.topics)?;
        let mut remaining_bytes = cluster.byte_limit(workload.max_bytes);
        check_fits(&workload, remaining_bytes)?;
        let settings = settings::describe(&workload);
        if let Some(consumer) = workload.consumer.as_mut().filter(|consumer| consumer.queue.is_some()) {
            consumer.group.get_or_insert_with(|| format!("sakia-bench-{:08x}", fastrand::u32(..)));
        }
        let group = workload.consumer.as_ref().and_then(|consumer| consumer.group.as_deref());
        let group = group.map(|name| Group::claim(&cluster.bootstrap, name)).transpose()?;
        let topics = cluster.open_topics(&workload.topics)?;
        observer(Event::Prepared(&cluster.info, &workload));
        if let Some(backlog) = &workload.backlog {
            remaining_bytes = remaining_bytes.saturating_sub(write_backlog(options, &topics, backlog, observer)?);
        }
        if options.interrupt.load(Ordering::Relaxed) {
            return Err(BenchError::new("interrupted before the measurement started"));
        }
        Ok(Self { cluster, group, topics, workload, settings, remaining_bytes })
    }
}

/// Rejects a workload that is known to reach a byte limit that the user has not chosen as the end of the run.
fn check_fits(workload: &Workload, limit: u64) -> Result<(), BenchError> {
    let rate = match &workload.producer {
        Some(producer) if workload.max_bytes == ByteLimit::Auto => producer.rate.unwrap_or(0),
        _ => 0,
    };
    let backlog = workload.backlog.as_ref().map_or(0, |backlog| backlog.bytes);
    let planned = to_f64(backlog) + to_f64(rate) * (workload.warmup + workload.duration).as_secs_f64();
    if planned <= to_f64(limit) {
        return Ok(());
    }
    Err(BenchError::Invalid(format!(
        "the run would write {}, but --max-bytes protects the brokers' disks by allowing only {}; write less, or raise \
         --max-bytes",
        format::bytes(planned),
        format::bytes(to_f64(limit))
    )))
}

/// Writes a backlog, unless the run is interrupted, and returns its size.
fn write_backlog(
    options: &RunOptions,
    topics: &Topics,
    backlog: &Backlog,
    observer: Observer<'_>,
) -> Result<u64, BenchError> {
    let producer = Some(backlog.producer.clone());
    let workload = Workload { producer, consumer: None, verify: false, ..options.workload.clone() };
    let mut load = Load::start_with_limit(&options.bootstrap, &topics.names, &workload, backlog.bytes)?;
    let mut written = 0;
    while written < backlog.bytes && !options.interrupt.load(Ordering::Relaxed) {
        thread::sleep(BACKLOG_POLL_INTERVAL);
        written += load.sample()?.produced.bytes;
        observer(Event::Filled(written));
    }
    written += load.stop()?.drained_bytes;
    observer(Event::Filled(written));
    Ok(written)
}

/// Starts the load. Unthrottled producers begin their warm-up with a trickle of records, which shows the latency of the
/// idle cluster.
fn start_load(bootstrap: &Bootstrap, topics: &Topics, workload: &Workload) -> Result<(Load, Timeline), BenchError> {
    let mut initial = workload.clone();
    let probes = !workload.warmup.is_zero() && workload.producer.as_ref().is_some_and(|spec| spec.rate.is_none());
    if probes && let Some(producer) = &mut initial.producer {
        producer.rate = Some(IDLE_PROBE_RATE);
    }
    let mut load = Load::start(bootstrap, &topics.names, &initial)?;
    let timeline = Timeline::new(Instant::now());
    if probes {
        thread::sleep(IDLE_PROBE_TIME);
        load.set_rate(None);
    }
    Ok((load, timeline))
}

/// Starts to measure the brokers, if they are Sakia's, have metrics URLs or run on this machine. The error is a warning,
/// because the run works without them.
fn start_monitor(options: &RunOptions, cluster: &Cluster) -> Result<Option<UsageMonitor>, String> {
    const MISSING: &str = "The brokers' CPU time and cost are missing";
    let sources = match (&cluster.sakia, &cluster.processes) {
        _ if (1..cluster.info.brokers).contains(&options.metrics_urls.len()) => {
            return Err(format!("{MISSING}, because --metrics must name all {} brokers.", cluster.info.brokers));
        }
        _ if !options.metrics_urls.is_empty() => {
            options.metrics_urls.iter().cloned().map(MetricsSource::Url).map(UsageSource::Metrics).collect()
        }
        (None, None) => return Ok(None),
        (None, Some(ids)) => ids.iter().copied().map(UsageSource::Process).collect(),
        // A fenced broker does no work for the benchmark.
        (Some(sakia), _) => match sakia.missing.iter().find(|broker| !matches!(broker.reason, MissingReason::Fenced)) {
            None => {
                sakia.brokers.iter().map(|it| UsageSource::Metrics(MetricsSource::Broker(it.address.clone()))).collect()
            }
            Some(broker) => return Err(format!("{MISSING} because of broker {}: {}.", broker.id, broker.reason)),
        },
    };
    UsageMonitor::start(&options.bootstrap.connector, sources).map(Some).map_err(|error| format!("{MISSING}: {error}."))
}

/// Searches for the highest steady rate and returns its measurement. If no rate is steady, it returns the lowest one.
///
/// A quota allows a burst, which the measurements until the first throttling have used up. The search then starts
/// again, and its unthrottled run measures the quota itself.
fn find_max(
    sampler: &mut Sampler<'_>,
    mode: Mode,
    p99_limit: Duration,
    result: &mut RunResult,
) -> Result<Measured, BenchError> {
    let has_quota = sampler.load.was_throttled();
    let unthrottled = sampler.measure()?;
    if sampler.timeline.early_end.is_none() {
        (sampler.observer)(Event::UnthrottledMeasured);
    }
    let unthrottled_rate = to_u64(unthrottled.phase.undisturbed_produced_per_second());
    let mut search = if has_quota {
        RateSearch::below_quota(unthrottled_rate, p99_limit)
    } else {
        RateSearch::new(unthrottled_rate, p99_limit)
    };
    let unthrottled_limits =
        bottleneck::warnings(sampler.workload, &unthrottled.phase, sampler.timeline.lowest_latency_us);
    let mut saturation = None;
    let mut best = unthrottled;
    let mut has_steady_rate = false;
    while sampler.timeline.early_end.is_none() {
        if !has_quota && sampler.load.was_throttled() {
            result.rate_steps.clear();
            sampler.load.set_rate(None);
            return find_max(sampler, mode, p99_limit, result);
        }
        let Some(target) = search.next_rate() else { break };
        sampler.load.set_rate(Some(target));
        let measured = sampler.measure()?;
        if sampler.timeline.early_end.is_some() {
            break;
        }
        let phase = &measured.phase;
        let (bytes, latency) = match mode {
            Mode::EndToEnd => (phase.produced.bytes.min(phase.consumed.bytes), &phase.consumed.latency_us),
            _ => (phase.produced.bytes, &phase.produced.latency_us),
        };
        // Each rate starts with nothing in flight, so no record completes until the lowest latency has passed.
        let startup = Duration::from_micros(latency.min()).saturating_sub(sampler.workload.warmup);
        let achieved = per_second(bytes, phase.elapsed.saturating_sub(startup));
        let step = search.record(target, achieved, latency.value_at_quantile(0.99));
        (sampler.observer)(Event::RateTried(&step));
        saturation = bottleneck::saturation(sampler.workload, phase);
        // Each steady rate is higher than the previous one, and until there is one, none is higher.
        if step.is_steady || !has_steady_rate {
            result.settings.insert("rate".to_owned(), format!("{target}B/s"));
            best = measured;
            has_steady_rate = step.is_steady;
        }
        result.rate_steps.push(step);
    }
    let limit = exact_duration(p99_limit);
    result.settings.insert("p99".to_owned(), limit.clone());
    if sampler.timeline.early_end.is_some() {
        result.warnings.push("The search is incomplete, so a steady rate above the result may exist.".to_owned());
    } else if !has_steady_rate {
        result.warnings.push(format!("No rate met the p99 limit of {limit}. The summary shows the lowest rate tried."));
    } else if bottleneck::saturation(sampler.workload, &best.phase).is_none() {
        // The generator kept up with the result, but it may be the reason why the search got no higher.
        match result.rate_steps.last() {
            Some(step) if !step.is_steady && step.target_bytes_per_second < unthrottled_rate => {
                let rate = format::byte_rate(to_f64(step.target_bytes_per_second));
                result.warnings.extend(saturation.map(|warning| format!("At {rate}, which was not steady: {warning}")));
            }
            _ => result.warnings.extend(unthrottled_limits),
        }
    }
    Ok(best)
}

fn early_end_warnings(workload: &Workload, measured: &Measured, timeline: &Timeline) -> impl Iterator<Item = String> {
    const DISK: &str = "The run ended early to protect the brokers' disks. Raise --max-bytes to let it write more.";
    const WARMUP: &str = "The run ended during the warm-up, so the summary shows the warm-up.";
    const SHORT: &str = "The consumers caught up too quickly for a precise measurement. Give them a larger backlog.";
    const EMPTY: &str = "The consumers read no records. Check that the topics have records, and that others write to \
                         them if you use --from latest.";
    const TIMED_OUT: &str = "Some records were still unacknowledged or unread when the wait for them ended, so their \
                             real latency is higher.";
    let is_empty = workload.producer.is_none() && measured.phase.consumed.records == 0;
    let is_short = timeline.early_end == Some(EarlyEnd::CaughtUp) && measured.phase.elapsed < CATCH_UP_TIME_MIN;
    let is_disk_limit = timeline.early_end == Some(EarlyEnd::ByteLimit) && workload.max_bytes == ByteLimit::Auto;
    let warnings = [
        (is_disk_limit, DISK),
        (measured.is_warmup, WARMUP),
        (is_empty, EMPTY),
        (is_short && !is_empty, SHORT),
        (measured.has_timed_out, TIMED_OUT),
    ];
    warnings.into_iter().filter(|(applies, _)| *applies).map(|(_, warning)| warning.to_owned())
}
