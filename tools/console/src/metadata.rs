//! Reads the [`ClusterMetadata`] that a user may see.

use std::time::Duration;

use sakia_admin::metadata::ClusterMetadata;
use sakia_protocol::messages::list_partition_reassignments::ListPartitionReassignmentsRequest;

use crate::brokers::{Address, CALL_TIMEOUT, CONTROLLER_TIMEOUT};
use crate::{BrokerError, PageContext, join, join_all};

/// How long a page waits for the list of all topics, which can have many megabytes.
const TOPICS_TIMEOUT: Duration = Duration::from_secs(5);

/// Asks the broker at `address` for everything but the configs and the state of the other brokers.
pub(crate) async fn read(context: &PageContext, address: &Address) -> Result<ClusterMetadata, BrokerError> {
    let cluster = context.call_at(address, &ClusterMetadata::cluster_request(), CALL_TIMEOUT).await?;
    let topics = context.call_at(address, &ClusterMetadata::topics_request(), TOPICS_TIMEOUT).await?;
    let mut metadata = ClusterMetadata::new(cluster, topics);
    for request in metadata.topic_config_requests() {
        metadata.add_topic_configs(context.call_at(address, &request, TOPICS_TIMEOUT).await?);
    }
    let earlier = context.user().metadata.latest().unwrap_or_default();
    let requests = metadata.broker_config_requests();
    let calls = requests.iter().map(|(id, request)| context.call_in(&metadata, *id, request, CALL_TIMEOUT));
    let probe = ClusterMetadata::cluster_request();
    let probes = metadata
        .brokers
        .keys()
        .map(async |id| Some((*id, context.call_in(&metadata, *id, &probe, CALL_TIMEOUT).await.ok()?)));
    let (configs, probes) = join(join_all(calls), join_all(probes)).await;
    for ((id, _), response) in requests.iter().zip(configs) {
        // A page reports a broker that fails only if it needs that broker itself.
        metadata.add_broker_configs(*id, response.ok(), &earlier);
    }
    metadata.add_probes(&probes.into_iter().flatten().collect());
    if metadata.may_have_reassignments() {
        let request = ListPartitionReassignmentsRequest { topics: None, ..Default::default() };
        // A timeout is the controller's fault, so the page goes on asking this broker.
        match context.user().clients.call(address, &request, CONTROLLER_TIMEOUT).await {
            Ok(response) if response.error_code == 0 => metadata.add_reassignments(response),
            _ => metadata.lacks_reassignments = true,
        }
    }
    Ok(metadata)
}
