//! Mirrored topics: what they accept, their promotion, and their copies under faults.

use std::time::Duration;

use sakia_io::sim::{run_seeds, sample_seeds};
use sakia_io::sleep;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::list_offsets::{EARLIEST, LATEST};
use sakia_protocol::messages::incremental_alter_configs::{
    AlterConfigsResource, AlterableConfig, IncrementalAlterConfigsRequest,
};
use sakia_protocol::transaction::TxnProducer;

use crate::harness::client::{ClientError, KafkaClient, ProduceParams};
use crate::harness::cluster::{Cluster, ClusterSpec};
use crate::harness::scenario;
use crate::workloads::mirror::{MIRRORING, TOPIC, abort, append, batch_at, call_leader, heartbeat, retry};

/// Runs a random scenario with a mirror. Every other one has tiered storage.
pub fn run_random(seed: u64) {
    scenario::run(seed, |scenario, random| {
        let scenario = if seed.is_multiple_of(2) { scenario.with_tier(random) } else { scenario };
        scenario.with_mirror(random)
    });
}

#[test]
#[ignore = "slow"]
fn mirror_survives_random_faults() {
    run_seeds(sample_seeds(1..=16), run_random);
}

/// Runs a test against a cluster with an empty, compacted and mirrored topic.
fn with_mirrored_topic(test: impl AsyncFnOnce(&KafkaClient) + 'static) -> Cluster {
    let cluster = Cluster::started(1, &ClusterSpec::default());
    cluster.with_client("mirror-admin", async move |kafka| {
        kafka.create_topic(TOPIC, 1, 2, &[MIRRORING, ("cleanup.policy", "compact")]).await;
        retry(&kafka, async || heartbeat(&kafka).await).await;
        test(&kafka).await;
    });
    cluster
}

fn code(result: Result<(), ClientError>) -> ErrorCode {
    match result {
        Ok(()) => ErrorCode::None,
        Err(ClientError::Code(code)) => code,
        Err(error) => panic!("the request failed: {error:?}"),
    }
}

async fn produce(kafka: &KafkaClient) -> ErrorCode {
    let (id, view) = kafka.partition(TOPIC, 0).await.expect("the topic should exist");
    let params = ProduceParams { topic: TOPIC, id, partition: 0, acks: -1, records: &batch_at(0, None) };
    let response = kafka.produce(view.leader.expect("the partition should have a leader"), params).await;
    ErrorCode::from_wire(response.expect("the leader should respond").error_code)
}

async fn set_state(kafka: &KafkaClient, state: Option<&str>) -> ErrorCode {
    let value = state.map(str::to_owned);
    let config = AlterableConfig { name: MIRRORING.0.to_owned(), config_operation: i8::from(value.is_none()), value };
    let resources =
        vec![AlterConfigsResource { resource_type: 2, resource_name: TOPIC.to_owned(), configs: vec![config] }];
    let response = call_leader(kafka, |_| IncrementalAlterConfigsRequest { resources, validate_only: false }).await;
    sleep(Duration::from_secs(1)).await;
    ErrorCode::from_wire(response.expect("the broker should respond").responses[0].error_code)
}

#[test]
fn mirrored_topic_accepts_only_valid_batches_at_its_end() {
    let cluster = with_mirrored_topic(async |kafka| {
        assert_eq!(code(append(kafka, batch_at(1, None)).await), ErrorCode::OffsetOutOfRange);
        assert_eq!(code(append(kafka, batch_at(0, Some(0))).await), ErrorCode::None);
        assert_eq!(code(append(kafka, batch_at(0, Some(0))).await), ErrorCode::OffsetOutOfRange);
        let mut corrupt = batch_at(1, None).to_vec();
        *corrupt.last_mut().unwrap() ^= 1;
        assert_eq!(code(append(kafka, corrupt.into()).await), ErrorCode::CorruptMessage);
        let with_gap = [batch_at(1, None), batch_at(3, None), batch_at(4, None)].concat();
        assert_eq!(code(append(kafka, with_gap.into()).await), ErrorCode::OffsetOutOfRange);
        let after_other_batch = [batch_at(1, Some(5)), batch_at(2, None)].concat();
        assert_eq!(code(append(kafka, after_other_batch.into()).await), ErrorCode::OffsetOutOfRange);
        assert_eq!(produce(kafka).await, ErrorCode::PolicyViolation);
        assert_eq!(code(abort(kafka, TxnProducer::from_wire(7, 0).unwrap()).await), ErrorCode::None);
        assert_eq!(kafka.offset(TOPIC, 0, LATEST).await.unwrap(), 2);
        let deleted = kafka.delete_records(&(TOPIC.to_owned(), 0), 1).await.unwrap();
        assert_eq!((deleted.error_code, deleted.low_watermark), (0, 1));
    });
    let gauges =
        || ["sakia_mirror_lag_offsets", "sakia_mirror_stalled_partitions"].map(|name| cluster.metric(name, ""));
    assert!(cluster.poll_until(Duration::from_secs(10), || gauges() == [98, 0]), "{:?}", gauges());
    assert!(cluster.poll_until(Duration::from_secs(60), || gauges() == [98, 1]), "{:?}", gauges());
}

#[test]
fn topic_passes_through_promotion_and_never_mirrors_again() {
    with_mirrored_topic(async |kafka| {
        assert_eq!(set_state(kafka, None).await, ErrorCode::InvalidConfig);
        assert_eq!(set_state(kafka, Some("promoting")).await, ErrorCode::None);
        assert_eq!(code(append(kafka, batch_at(0, None)).await), ErrorCode::PolicyViolation);
        assert_eq!(produce(kafka).await, ErrorCode::LeaderNotAvailable);
        assert_eq!(set_state(kafka, Some("mirroring")).await, ErrorCode::InvalidConfig);
        assert_eq!(set_state(kafka, None).await, ErrorCode::None);
        assert_eq!(code(append(kafka, batch_at(0, None)).await), ErrorCode::PolicyViolation);
        assert_eq!(produce(kafka).await, ErrorCode::None);
        assert_eq!(set_state(kafka, Some("mirroring")).await, ErrorCode::InvalidConfig);
    });
}

#[test]
fn retention_deletes_old_records_only_after_the_promotion() {
    let configs = vec![("log.retention.check.interval.ms", "100".to_owned())];
    let cluster = Cluster::started(1, &ClusterSpec { configs, ..ClusterSpec::default() });
    cluster.with_client("mirror-admin", async move |kafka| {
        kafka.create_topic(TOPIC, 1, 2, &[MIRRORING, ("retention.ms", "1")]).await;
        retry(&kafka, async || append(&kafka, batch_at(0, None)).await).await;
        for (state, log_start) in [(Some("mirroring"), 0), (Some("promoting"), 0), (None, 1)] {
            assert_eq!(set_state(&kafka, state).await, ErrorCode::None);
            sleep(Duration::from_secs(5)).await;
            assert_eq!(kafka.offset(TOPIC, 0, EARLIEST).await.unwrap(), log_start, "{state:?}");
        }
    });
}

#[test]
fn default_policy_compacts_only_after_the_promotion() {
    let configs = vec![("log.cleanup.policy", "compact".to_owned()), ("log.cleaner.backoff.ms", "100".to_owned())];
    for own_policy in [None, Some(("cleanup.policy", "compact"))] {
        let cluster = Cluster::started(1, &ClusterSpec { configs: configs.clone(), ..ClusterSpec::default() });
        cluster.with_client("mirror-admin", async move |kafka| {
            let configs = Vec::from_iter([MIRRORING, ("max.compaction.lag.ms", "100")].into_iter().chain(own_policy));
            kafka.create_topic(TOPIC, 1, 2, &configs).await;
            for offset in 0..4 {
                retry(&kafka, async || append(&kafka, batch_at(offset, None)).await).await;
                sleep(Duration::from_secs(1)).await;
            }
            // The promotion relies on seeing the policy that will apply.
            assert_eq!(kafka.topic_config(TOPIC, "cleanup.policy").await.unwrap().as_deref(), Some("compact"));
            for state in [Some("mirroring"), Some("promoting"), None] {
                assert_eq!(set_state(&kafka, state).await, ErrorCode::None);
                sleep(Duration::from_secs(5)).await;
                let is_compacted = kafka.records(TOPIC).await[0].len() < 4;
                assert_eq!(is_compacted, state.is_none() || own_policy.is_some(), "{state:?}, {own_policy:?}");
            }
        });
    }
}

#[test]
fn copied_producer_ids_are_never_issued() {
    with_mirrored_topic(async |kafka| {
        let (issued, _) = retry(kafka, async || kafka.producer_id().await).await;
        assert!(issued > 1 << 50, "Apache Kafka could have issued {issued}");
        assert_eq!(code(append(kafka, batch_at(0, Some(issued + 1_000_000))).await), ErrorCode::PolicyViolation);
        // A topic that returns from another cluster has this cluster's earlier IDs.
        sleep(Duration::from_secs(1)).await;
        assert_eq!(code(append(kafka, batch_at(0, Some(issued))).await), ErrorCode::None);
    });
}
