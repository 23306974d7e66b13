//! Retention does not delete the state that the cluster keeps in internal topics.

use sakia_io::sleep;
use sakia_protocol::list_offsets::{EARLIEST, LATEST};
use sakia_remote::tiered::TIER_METADATA_TOPIC;

use crate::checkers::history::History;
use crate::harness::SECOND;
use crate::harness::cluster::{Cluster, ClusterSpec};
use crate::harness::generator::TIERED_STORAGE_CONFIGS;
use crate::tests::tiered::tier::Fixture;

const OFFSETS_TOPIC: &str = "__consumer_offsets";

/// Starts a cluster whose brokers roll segments and check retention often.
fn start_cluster(extra: &[(&'static str, &str)]) -> Cluster {
    let configs = TIERED_STORAGE_CONFIGS.iter().chain(&[("log.roll.ms", "1000")]).chain(extra);
    let configs = configs.map(|(name, value)| (*name, (*value).to_owned())).collect();
    Cluster::started(1, &ClusterSpec { configs, ..ClusterSpec::default() })
}

/// Commits an offset, rolls the segment with commits of another group, restarts all brokers and fetches the offset.
fn assert_committed_offset_survives(broker_configs: &[(&'static str, &str)], topic_configs: &'static [(&str, &str)]) {
    let mut cluster = start_cluster(broker_configs);
    cluster.with_client("committer", async move |kafka| {
        kafka.create_topic("orders", 1, 2, &[]).await;
        kafka.create_topic(OFFSETS_TOPIC, 1, 2, topic_configs).await;
        for group in std::iter::once("idle").chain(["busy"; 10]) {
            while kafka.commit(group, &("orders".to_owned(), 0), 42).await.is_err() {
                sleep(SECOND / 10).await;
            }
            sleep(SECOND).await;
        }
    });
    cluster.stop_broker(0);
    cluster.stop_broker(1);
    cluster.start_missing();
    let offset = cluster.with_client("fetcher", async move |kafka| {
        loop {
            match kafka.committed("idle", &("orders".to_owned(), 0)).await {
                Ok(offset) => return offset,
                Err(_) => sleep(SECOND / 10).await,
            }
        }
    });
    assert_eq!(offset, 42, "broker configs {broker_configs:?}, topic configs {topic_configs:?}");
}

#[test]
fn committed_offsets_survive_topic_retention_configs() {
    assert_committed_offset_survives(&[], &[("retention.ms", "3000")]);
    assert_committed_offset_survives(&[], &[("retention.bytes", "1")]);
}

#[test]
fn committed_offsets_survive_broker_retention_defaults() {
    assert_committed_offset_survives(&[("log.retention.ms", "3000")], &[]);
    assert_committed_offset_survives(&[("log.retention.bytes", "1")], &[]);
}

#[test]
fn remote_log_metadata_ignores_broker_retention_defaults() {
    let cluster = start_cluster(&[("log.retention.ms", "3000"), ("log.retention.bytes", "1")]);
    // An operator creates the topic without the retention configs that a broker would set.
    cluster.create_topic(TIER_METADATA_TOPIC, 1, 2, &[]);
    let configs = [("remote.storage.enable", "true"), ("retention.ms", "-1"), ("retention.bytes", "-1")];
    cluster.create_topic("cold", 1, 2, &configs);
    let fixture = Fixture { cluster, history: History::new(), tp: ("cold".to_owned(), 0) };
    fixture.write(&fixture.tp);
    fixture.cluster.world.run_for(10 * SECOND);
    let events = (TIER_METADATA_TOPIC.to_owned(), 0);
    assert!(fixture.offset_of(&events, LATEST) > 0, "no segment was tiered");
    assert_eq!(fixture.offset_of(&events, EARLIEST), 0, "events were deleted");
}
