//! The `consume` command, which reads a topic up to its current high watermarks and reports the throughput.
//!
//! `--direct` reads from the bucket instead of the brokers, and `--verify` reads from both and compares the results.

use std::time::{Duration, Instant};

use clap::Args;
use sakia_bench::error::BenchError;

use crate::content::RecordDigest;
use crate::logs::{self, PartitionLog};
use crate::{BootstrapArgs, from_brokers, from_bucket};

/// Arguments of `consume`.
#[derive(Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    brokers: BootstrapArgs,
    /// Topic to read
    topic: String,
    /// Read from this bucket (a `remote.wal.storage.url` value) instead of the brokers, with credentials from the
    /// environment
    #[arg(long, value_name = "URL")]
    direct: Option<String>,
    /// Also read from the brokers, and fail if the records differ
    #[arg(long, requires = "direct")]
    verify: bool,
}

/// Runs the command and prints a summary for each source.
pub(crate) fn run(arguments: &Arguments) -> Result<(), BenchError> {
    let mut client = arguments.brokers.connect()?;
    let logs = logs::describe_topic(&mut client, &arguments.topic)?;
    let Some(url) = &arguments.direct else {
        return from_leaders(&logs).map(drop);
    };
    let started = Instant::now();
    let read = from_bucket::read(url, &logs)?;
    let elapsed = started.elapsed();
    check_not_truncated(&logs, &logs::describe_topic(&mut client, &arguments.topic)?)?;
    let content = combine(&read.contents);
    if content.records > 0 && read.from_brokers.records == content.records {
        return Err(BenchError::new(
            "found no WAL object with records of this topic: check that the URL matches \
                 remote.wal.storage.url, and check remote.wal.storage.enable and remote.wal.retention.ms",
        ));
    }
    println!("bucket   {}", format_summary(&content, elapsed));
    println!(
        "         {} GETs, {} lists, {} bytes read; {} records were in no object and came from brokers",
        read.gets, read.lists, read.bytes, read.from_brokers.records
    );
    if arguments.verify {
        let other = from_leaders(&logs)?;
        if other != content {
            return Err(BenchError::new("records from the bucket and the brokers differ"));
        }
        println!("records from the bucket and the brokers match");
    }
    Ok(())
}

fn from_leaders(logs: &[PartitionLog]) -> Result<RecordDigest, BenchError> {
    let started = Instant::now();
    let content = combine(&from_brokers::read(logs)?);
    println!("brokers  {}", format_summary(&content, started.elapsed()));
    Ok(content)
}

fn combine(contents: &[RecordDigest]) -> RecordDigest {
    contents.iter().fold(RecordDigest::default(), |all, content| all.merge(content))
}

fn format_summary(content: &RecordDigest, elapsed: Duration) -> String {
    let RecordDigest { records, bytes, hash } = content;
    // These rates are only for display, so the loss of precision does not matter.
    let per_second = |amount: u64| f64::from(u32::try_from(amount / 1000).unwrap_or(u32::MAX)) / elapsed.as_secs_f64();
    format!(
        "{records} records, {bytes} bytes in {:.2} s: {:.1} MB/s, {:.0} thousand records/s; hash {hash:016x}",
        elapsed.as_secs_f64(),
        per_second(*bytes) / 1000.0,
        per_second(*records)
    )
}

/// Fails if a later leader truncated a log while it was being read, as an unclean election can (R25).
fn check_not_truncated(before: &[PartitionLog], now: &[PartitionLog]) -> Result<(), BenchError> {
    let truncated = before.iter().find(|log| {
        let now = now.iter().find(|now| now.key == log.key);
        !now.is_some_and(|now| log.committed.is_prefix_of(&now.committed))
    });
    truncated.map_or(Ok(()), |log| {
        Err(BenchError::new(format!(
            "{}-{} was truncated during the read; run the command again",
            log.topic, log.key.partition
        )))
    })
}
