//! Gathers the responses on which the verdict is based.

use std::thread;

use sakia_admin::health::METRICS;
use sakia_admin::metadata::READ_REPLICA;
use sakia_client::{Client, ClientError, OngoingReassignment, TopicConfigs};
use sakia_config::{MIN_INSYNC_REPLICAS, ZoneRanges};
use sakia_metadata::image::WAL_ACK;
use sakia_metadata::impairment::MAINTENANCE_MODE;
use sakia_protocol::messages::describe_cluster::DescribeClusterBroker;
use sakia_protocol::messages::describe_log_dirs::DescribeLogDirsResult;
use sakia_protocol::messages::describe_quorum::PartitionResult;
use sakia_protocol::messages::metadata::MetadataResponseTopic;

use crate::cluster::quorum::Quorum;
use crate::cluster::survey::{Survey, is_unresponsive, join};

/// What the nodes have responded.
pub(super) struct Observation<'a> {
    pub(super) cluster_id: &'a str,
    pub(super) brokers: &'a [DescribeClusterBroker],
    pub(super) topics: &'a [MetadataResponseTopic],
    pub(super) quorum: Result<PartitionResult, ClientError>,
    pub(super) reassignments: Result<Vec<OngoingReassignment>, ClientError>,
    /// [`MIN_INSYNC_REPLICAS`] and [`WAL_ACK`] of the topics that have a replica outside the ISR.
    pub(super) topic_configs: Result<TopicConfigs, ClientError>,
    /// The status of each unfenced broker, or why it did not respond.
    pub(super) statuses: Vec<(i32, Result<BrokerStatus, ClientError>)>,
}

/// What a broker says about itself.
pub(super) struct BrokerStatus {
    pub(super) is_read_replica: bool,
    pub(super) is_in_maintenance: bool,
    /// The value of [`ZoneRanges::KEY`].
    pub(super) zone_ranges: Option<String>,
    pub(super) log_dirs: Result<Vec<DescribeLogDirsResult>, ClientError>,
    /// The families in [`METRICS`], in the Prometheus text format.
    pub(super) metrics: Result<String, ClientError>,
}

impl<'a> Observation<'a> {
    pub(super) fn gather(survey: &'a Survey) -> Self {
        let lacks_replica = |topic: &&MetadataResponseTopic| {
            topic.partitions.iter().any(|it| it.isr_nodes.len() < it.replica_nodes.len())
        };
        let names: Vec<&str> = survey.topics.iter().filter(lacks_replica).filter_map(|it| it.name.as_deref()).collect();
        thread::scope(|scope| {
            let quorum = scope.spawn(|| survey.on_responding_broker(Quorum::describe).map(|quorum| quorum.state));
            let reassignments = scope.spawn(|| survey.on_responding_broker(Client::list_partition_reassignments));
            let configs = scope.spawn(|| {
                survey.on_responding_broker(|client| {
                    client.configs_of_topics(&names, Some(&[MIN_INSYNC_REPLICAS, WAL_ACK]))
                })
            });
            Self {
                cluster_id: &survey.cluster_id,
                brokers: &survey.brokers,
                topics: &survey.topics,
                statuses: survey.on_each_broker(read_status),
                quorum: join(quorum),
                reassignments: join(reassignments),
                topic_configs: join(configs),
            }
        })
    }
}

/// Fails only if the broker stops responding. A rejected request fails only its own part of the status.
fn read_status(id: i32, client: &mut Client) -> Result<BrokerStatus, ClientError> {
    fn responded<T>(result: Result<T, ClientError>) -> Result<Result<T, ClientError>, ClientError> {
        match result {
            Err(error) if is_unresponsive(&error) => Err(error),
            result => Ok(result),
        }
    }
    let keys = [READ_REPLICA, MAINTENANCE_MODE, ZoneRanges::KEY];
    let configs = responded(client.broker_configs(id, &keys))?.unwrap_or_default();
    let is_true = |key| configs.get(key).is_some_and(|value| value.eq_ignore_ascii_case("true"));
    Ok(BrokerStatus {
        is_read_replica: is_true(READ_REPLICA),
        is_in_maintenance: is_true(MAINTENANCE_MODE),
        zone_ranges: configs.get(ZoneRanges::KEY).cloned(),
        log_dirs: responded(client.describe_log_dirs(Some(Vec::new())))?,
        // This request comes last, because a broker that does not know it closes the connection.
        metrics: responded(sakia_client::metrics::describe_metrics(client, Some(METRICS)))?,
    })
}
