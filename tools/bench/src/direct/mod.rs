//! `sakia bench consume --direct`, which reads topics from the bucket up to their current high watermarks.
//!
//! `logs` queries the leaders for the offsets, `from_bucket` and `from_brokers` are the two read paths, and `digest`
//! computes the digest on which both must agree.

mod digest;
mod from_brokers;
mod from_bucket;
mod logs;

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use sakia_admin::format;
use sakia_protocol::fetch_view::Isolation;
use sakia_store::open::OpenedStore;
use serde_json::{Value, json};

use self::digest::RecordDigest;
pub(crate) use self::from_bucket::open;
use crate::error::BenchError;
use crate::runner::RunOptions;
use crate::units::{per_second, to_f64};

/// Reads the topics from the buckets and prints a summary. With `compares`, it also reads them from the brokers, and
/// fails if the records differ. Returns the summary as JSON.
pub(crate) fn run(
    buckets: Vec<OpenedStore>,
    options: &RunOptions,
    topics: &[String],
    isolation: Isolation,
    compares: bool,
    print: impl Fn(&str) -> Result<(), BenchError>,
) -> Result<Value, BenchError> {
    let logs = logs::describe(&options.bootstrap, topics)?;
    let started = Instant::now();
    let read = from_bucket::read(buckets, &logs, isolation, &options.interrupt)?;
    let elapsed = started.elapsed();
    // A later leader may have truncated a log while it was being read, as an unclean election can (R25).
    let current = logs::describe(&options.bootstrap, topics)?;
    for log in &logs {
        if !current.iter().any(|now| now.key == log.key && log.committed.is_prefix_of(&now.committed)) {
            let name = log.name();
            return Err(BenchError::new(format!("{name} was truncated during the read; run the command again")));
        }
    }
    let content = combine(&read.contents);
    if content.records > 0 && read.from_brokers.records == content.records {
        return Err(BenchError::new(
            "found no WAL object with records of this topic: check that the URL matches remote.wal.storage.url, and \
             check remote.wal.storage.enable, remote.wal.adaptive.enable and remote.wal.retention.ms",
        ));
    }
    print(&format!("bucket   {}\n", format_summary(&content, elapsed)))?;
    print(&format!(
        "         {} GETs, {} lists, {} read; {} records were in no object and came from brokers\n",
        read.gets,
        read.lists,
        format::bytes(to_f64(read.bytes)),
        read.from_brokers.records
    ))?;
    let result = json!({
        "records": content.records,
        "batch_bytes": content.bytes,
        "seconds": elapsed.as_secs_f64(),
        "gets": read.gets,
        "lists": read.lists,
        "downloaded_bytes": read.bytes,
        "records_from_brokers": read.from_brokers.records,
        "verified": compares,
    });
    if !compares {
        return Ok(result);
    }
    let started = Instant::now();
    let from_leaders = combine(&from_brokers::read(&logs, isolation, &options.interrupt)?);
    print(&format!("brokers  {}\n", format_summary(&from_leaders, started.elapsed())))?;
    if from_leaders != content {
        return Err(BenchError::new("records from the bucket and the brokers differ"));
    }
    print("records from the bucket and the brokers match\n")?;
    Ok(result)
}

/// Fails after Ctrl-C, because a partial read can be neither checked nor compared.
fn check_interrupt(interrupt: &AtomicBool) -> Result<(), BenchError> {
    if interrupt.load(Ordering::Relaxed) { Err(BenchError::new("the read was interrupted")) } else { Ok(()) }
}

fn combine(contents: &[RecordDigest]) -> RecordDigest {
    contents.iter().fold(RecordDigest::default(), |all, content| all.merge(content))
}

fn format_summary(content: &RecordDigest, elapsed: Duration) -> String {
    let RecordDigest { records, bytes, hash } = *content;
    let size = format::bytes(to_f64(bytes));
    let rate = format::byte_rate(per_second(bytes, elapsed));
    format!("{records} records, {size} of batches in {:.2} s: {rate}; hash {hash:016x}", elapsed.as_secs_f64())
}
