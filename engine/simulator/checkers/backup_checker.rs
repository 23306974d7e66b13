//! Checks at the end of a run that the backup of each compacted partition has the last record of every key (I12).
//!
//! The keys of the objects are interpreted as `docs/design/formats.md` describes them, without the broker's code.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use sakia_protocol::batch::for_each_record;
use sakia_protocol::list_offsets::EARLIEST;
use sakia_remote::ObjectKey;
use sakia_store::SimulatedBucket;
use sakia_wal::backup::format::{BackupObject, LogPart};

use crate::checkers::checks;
use crate::checkers::compaction_checker::last_records;
use crate::checkers::coverage::{self, Check};
use crate::checkers::history::{History, TopicPartition, is_tombstone, record_text};
use crate::harness::cluster::Cluster;

/// This covers the delay that the failures of a run can have caused.
const BACKUP_TIMEOUT: Duration = Duration::from_mins(5);

#[derive(Debug)]
struct Part {
    key: ObjectKey,
    chain: String,
    /// The leader epoch and the offset from which the part continues, and at which it ends.
    from: (i64, i64),
    to: (i64, i64),
    log_start: i64,
}

pub fn check(cluster: &Cluster, history: &History, partitions: &[TopicPartition]) {
    let config = cluster.brokers[0].config();
    if config.backup_interval.is_none() || !(config.tiered_storage.enabled || config.wal.enabled) {
        return;
    }
    let bucket = if config.tiered_storage.enabled { &cluster.tier } else { &cluster.bucket };
    for (tp, end) in checks::high_watermarks(cluster, partitions).into_iter().filter(|(_, end)| *end > 0) {
        let topic = tp.0.clone();
        let id = cluster.with_client("backups", async move |kafka| {
            kafka.partition(&topic, 0).await.expect("the topic should exist").0
        });
        let parts = || list_parts(bucket, &format!("/logs/{id}/{}/", tp.1));
        let is_backed_up = cluster.poll_until(BACKUP_TIMEOUT, || chain_to(&parts(), end).is_some());
        let parts = parts();
        assert!(is_backed_up, "{tp:?} has no complete backup up to offset {end}: {parts:#?}");
        let mut records = BTreeMap::new();
        for part in chain_to(&parts, end).expect("the backup exists") {
            let object = bucket.object(&part.key).expect("the part was listed");
            let batches = LogPart::decode(&object).expect("the part should be valid").batches;
            let read = for_each_record(&batches, 64 << 20, |placed| {
                let text = Bytes::copy_from_slice(record_text(&placed.record).expect("the record should have a text"));
                assert!(records.insert(placed.offset.get(), text).is_none(), "{part:?} repeats an offset");
            });
            read.expect("the batches should be valid");
        }
        let start = checks::list_offsets(cluster, std::slice::from_ref(&tp), EARLIEST)[&tp];
        let is_visible = |(_, text): &(&i64, &Bytes)| history.transactions.is_visible(text);
        let expected =
            history.with(&tp, |partition| last_records(partition.committed.range(start..).filter(is_visible)));
        let found = last_records(records.range(start..).filter(is_visible));
        for (key, last) in expected {
            coverage::on_check(Check::KeyInBackup);
            let found = found.get(&key);
            let has_expired = found.is_none() && is_tombstone(&last.1);
            assert!(found == Some(&last) || has_expired, "the backup of {tp:?} has {found:?} instead of {last:?}");
        }
    }
}

fn list_parts(bucket: &SimulatedBucket, directory: &str) -> Vec<Part> {
    let parse = |key: ObjectKey| {
        let (chain, name) = key.as_str().split_once(directory)?.1.split_once('/')?;
        let fields = Vec::from_iter(name.split('_').map(|field| field.parse().expect("the fields should be numbers")));
        let [start, previous_epoch, end, last_epoch, log_start] = fields.try_into().expect("there are five fields");
        let chain = chain.to_owned();
        Some(Part { chain, from: (previous_epoch, start), to: (last_epoch, end), log_start, key })
    };
    bucket.keys().into_iter().filter_map(parse).collect()
}

/// Returns the parts of the newest backup if it ends at `end` and lacks none of them.
fn chain_to(parts: &[Part], end: i64) -> Option<Vec<&Part>> {
    let newest = parts.iter().filter(|part| part.log_start >= 0).max_by_key(|part| (part.to, part.log_start))?;
    let mut chain = vec![newest];
    while let Some(first) = chain.last().filter(|first| first.from.0 >= 0) {
        let precedes = |part: &&Part| part.chain == first.chain && part.to == first.from && part.from != part.to;
        chain.push(parts.iter().find(precedes)?);
    }
    (newest.to.1 == end).then_some(chain)
}
