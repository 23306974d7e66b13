//! Generates load with the unmodified `kafka-producer-perf-test` of Apache Kafka 4.3.1, so that every system is
//! measured with the same client.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use crate::error::BenchError;
use crate::process::{idle_priority_prefix, output_of};

/// Time limit of an unthrottled run. A throttled run gets this much on top of its expected duration.
const RUN_TIMEOUT: Duration = Duration::from_secs(180);

/// The producer configs of the KIP-1176 performance test, except for `acks` and `batch.size`, which vary by workload.
const PROPERTIES: [&str; 4] = ["linger.ms=20", "retries=2", "delivery.timeout.ms=300000", "request.timeout.ms=30000"];

/// The parameters of one run of the tool.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ProducerPerfConfig<'a> {
    pub(crate) libs: &'a Path,
    pub(crate) bootstrap: SocketAddr,
    pub(crate) topic: &'a str,
    pub(crate) records: u32,
    /// The rate limit in records per second, or `None` for no limit.
    pub(crate) per_second: Option<u32>,
    pub(crate) payload: Payload<'a>,
    /// The producer's `acks` config: `1` or `all`.
    pub(crate) acks: &'static str,
    /// The producer's `batch.size` config.
    pub(crate) batch_bytes: u32,
}

/// The source of the record values.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Payload<'a> {
    /// Each value consists of this many random letters.
    RandomLetters(u32),
    /// Each value is a line of this file.
    FileLines(&'a Path),
}

/// The tool's final summary. Latencies are measured from send to acknowledgement and include the time in the producer's
/// buffer.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(crate) struct Report {
    pub(crate) records_per_second: f64,
    pub(crate) p50_ms: f64,
    pub(crate) p99_ms: f64,
    pub(crate) max_ms: f64,
}

/// Runs the tool to completion and parses its summary.
pub(crate) fn run(config: ProducerPerfConfig<'_>) -> Result<Report, BenchError> {
    // A throttled producer is background load, so it runs at idle priority to avoid distorting the latencies that are
    // measured at the same time.
    let background = if config.per_second.is_some() { idle_priority_prefix() } else { &[] };
    let mut argv: Vec<String> =
        background.iter().chain(&["java", "-Xmx512m", "-cp"]).map(|&arg| arg.to_owned()).collect();
    argv.push(format!("{}/*", config.libs.display()));
    argv.push("org.apache.kafka.tools.ProducerPerformance".to_owned());
    argv.extend(["--topic", config.topic, "--throughput"].map(str::to_owned));
    argv.push(config.per_second.map_or_else(|| "-1".to_owned(), |per_second| per_second.to_string()));
    argv.push("--num-records".to_owned());
    let (option, record) = match config.payload {
        Payload::RandomLetters(count) => ("--record-size", count.to_string()),
        Payload::FileLines(file) => ("--payload-file", file.display().to_string()),
    };
    argv.extend([config.records.to_string(), option.to_owned(), record]);
    argv.extend(["--bootstrap-server".to_owned(), config.bootstrap.to_string(), "--command-property".to_owned()]);
    argv.extend([format!("acks={}", config.acks), format!("batch.size={}", config.batch_bytes)]);
    argv.extend(PROPERTIES.map(str::to_owned));
    let paced = config.per_second.map_or(0, |per_second| u64::from(config.records / per_second.max(1)));
    let text = output_of(&argv, RUN_TIMEOUT + Duration::from_secs(paced))?;
    parse(&text, config.records)
        .ok_or_else(|| BenchError::new(format!("unexpected kafka-producer-perf-test output: {text}")))
}

/// Parses the summary line, and returns `None` unless it reports exactly `records` records. The line has this form:
///
/// `N records sent, R records/sec (…), … ms avg latency, M ms max latency, A ms 50th, B ms 95th, C ms 99th, …`
fn parse(text: &str, records: u32) -> Option<Report> {
    let last = text.lines().rev().find(|line| line.contains("ms 99th"))?;
    let sent: u32 = last.split(' ').next()?.parse().ok()?;
    let before = |label: &str| {
        let (head, _) = last.split_once(label)?;
        head.trim_end().rsplit(' ').next()?.parse::<f64>().ok()
    };
    let report = Report {
        records_per_second: before("records/sec")?,
        p50_ms: before("ms 50th")?,
        p99_ms: before("ms 99th")?,
        max_ms: before("ms max latency")?,
    };
    (sent == records).then_some(report)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_final_summary_line() {
        let text = "24001 records sent, 4800.2 records/sec (9.15 MB/sec), 12.0 ms avg latency, 300.0 ms max latency.\n\
                    100000 records sent, 51229.508197 records/sec (97.71 MB/sec), 212.35 ms avg latency, 421.00 ms max \
                    latency, 220 ms 50th, 380 ms 95th, 410 ms 99th, 419 ms 99.9th.\n";
        let report = parse(text, 100_000).unwrap();
        let expected = Report { records_per_second: 51_229.508_197, p50_ms: 220.0, p99_ms: 410.0, max_ms: 421.0 };
        assert_eq!(report, expected);
        assert_eq!(parse(text, 100_001), None);
        assert_eq!(parse("", 1), None);
    }
}
