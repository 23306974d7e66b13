//! A background workload that repeatedly creates and deletes a topic with the same name.
//!
//! It checks that the topic has every record acknowledged since its creation, and none from earlier topics of that
//! name. The topic uses `min.insync.replicas=2`, so a leader that has missed the deletion cannot acknowledge anything.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use sakia_io::sim::Random;
use sakia_io::{now, sleep};
use sakia_protocol::batch::{BatchBuilder, Compression, for_each_record};
use sakia_protocol::list_offsets::LATEST;
use tracing::debug;

use crate::checkers::history::{History, record_name};
use crate::harness::client::{ClientError, FetchParams, KafkaClient, ProduceParams, check_error_code};
use crate::workloads::producer::encode;

const BYTES_MAX: usize = 1 << 20;

/// Creates, writes, reads and deletes the topic until the run ends. The last topic is not deleted.
pub async fn run(kafka: Rc<KafkaClient>, history: Rc<History>, name: String, wal: bool, mut random: Random) {
    let wal = wal.to_string();
    let configs = [("min.insync.replicas", "2"), ("remote.wal.storage.enable", wal.as_str())];
    for generation in 0_u64.. {
        kafka.create_topic(&name, 1, 2, &configs).await;
        let mut acknowledged = BTreeMap::new();
        for number in 0..random.within(1..20) {
            let value = Bytes::from(format!("life{generation}:{number} "));
            let base = retry(&kafka, &name, async || produce(&kafka, &name, &value).await).await;
            acknowledged.insert(base, value);
        }
        let read = retry(&kafka, &name, async || read_all(&kafka, &name).await).await;
        for (offset, value) in &read {
            let is_current = value.starts_with(format!("life{generation}:").as_bytes());
            assert!(
                is_current,
                "generation {generation} of {name} has stale record {} at offset {offset}, at {:?}",
                record_name(value),
                now()
            );
        }
        for (offset, value) in &acknowledged {
            assert!(
                read.get(offset) == Some(value),
                "{name}: {} at offset {offset} was acknowledged but is missing, at {:?}",
                record_name(value),
                now()
            );
        }
        if history.should_stop.get() {
            break;
        }
        kafka.delete_topic(&name).await;
        sleep(random.duration(&(Duration::ZERO..Duration::from_millis(200)))).await;
    }
}

/// Retries `attempt` until it succeeds, refreshing the metadata after each failure.
async fn retry<T>(kafka: &KafkaClient, name: &str, attempt: impl AsyncFn() -> Result<T, ClientError>) -> T {
    loop {
        match attempt().await {
            Ok(done) => return done,
            Err(error) => debug!(name, ?error, "retrying"),
        }
        sleep(Duration::from_millis(30)).await;
        let _ = kafka.refresh(&[name]).await;
    }
}

async fn produce(kafka: &KafkaClient, name: &str, value: &Bytes) -> Result<i64, ClientError> {
    let (id, view) = kafka.partition(name, 0).await?;
    let leader = view.leader.ok_or(ClientError::NoLeader)?;
    let records = encode(BatchBuilder::new(Compression::None), std::slice::from_ref(value));
    let response =
        kafka.produce(leader, ProduceParams { topic: name, id, partition: 0, acks: -1, records: &records }).await?;
    check_error_code(response.error_code)?;
    Ok(response.base_offset)
}

/// Reads the partition from its leader, up to the high watermark.
async fn read_all(kafka: &KafkaClient, name: &str) -> Result<BTreeMap<i64, Bytes>, ClientError> {
    let (id, view) = kafka.partition(name, 0).await?;
    let leader = view.leader.ok_or(ClientError::NoLeader)?;
    let end = kafka.offset(name, 0, LATEST).await?;
    let mut values = BTreeMap::new();
    let mut offset = 0;
    while offset < end {
        let read =
            FetchParams { id, partition: 0, offset, leader_epoch: view.leader_epoch, bytes_max: 1 << 16, rack: "" };
        let response = kafka.fetch(leader, read).await?;
        check_error_code(response.error_code)?;
        let records = response.records.unwrap_or_default();
        let seen = for_each_record(&records, BYTES_MAX, |placed| {
            let value = Bytes::copy_from_slice(placed.record.value.expect("records should have a value"));
            offset = placed.offset.get() + 1;
            values.insert(placed.offset.get(), value);
        });
        seen.expect("fetched batches should be valid");
    }
    Ok(values)
}
