//! Creates this broker's partition of `__remote_wal_log_metadata`, in which it records the WAL objects that it uploads
//! (R24).
//!
//! The controller assigns each broker a partition number when it first registers. This module creates the topic, or
//! adds partitions up to that number, and places each partition on the broker that writes to it. Nothing blocks on
//! this: until the partition exists, its records are dropped and counted in a metric.

use std::rc::Rc;
use std::time::Duration;

use sakia_config::internal_topics::WAL_METADATA_TOPIC;
use sakia_io::{now, sleep};
use sakia_metadata::Image;
use sakia_metadata::image::BrokerImage;
use sakia_network::peer::RpcError;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::{BrokerId, PartitionIndex};
use sakia_protocol::messages::create_partitions::{
    CreatePartitionsAssignment, CreatePartitionsRequest, CreatePartitionsTopic,
};
use sakia_protocol::messages::create_topics::{
    CreatableReplicaAssignment, CreatableTopic, CreatableTopicConfig, CreateTopicsRequest,
};
use tracing::{debug, info};

use super::context::ClusterContext;
use super::controller_client::{Channel, ControllerClient};

/// The timeout of one CreateTopics or CreatePartitions request. Failed requests are retried.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a broker waits for inactive brokers with lower partition numbers before it hosts their partitions itself.
const INACTIVE_OWNER_TIMEOUT: Duration = Duration::from_secs(30);

/// The interval between checks whether the partition exists.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The next step towards creating this broker's partition.
#[derive(Clone, PartialEq, Eq, Debug)]
enum CreationStep {
    /// The partition exists.
    Done,
    /// Check again later.
    Wait,
    /// Create the partitions from number `first` on, one on each of `owners`. If `first` is 0, create the topic.
    Add { first: usize, owners: Vec<BrokerId> },
}

/// Retries until this broker's partition exists. Returns immediately if the broker uploads no WAL objects.
pub(super) async fn ensure_partition(context: Rc<ClusterContext>, has_remote_wal: bool) {
    if !has_remote_wal || context.is_read_replica() {
        return;
    }
    let deadline = now() + INACTIVE_OWNER_TIMEOUT;
    loop {
        sleep(POLL_INTERVAL).await;
        let step = next_step(&context.image.borrow(), context.broker_id(), now() >= deadline);
        let result = match step {
            CreationStep::Done => return,
            CreationStep::Wait => continue,
            CreationStep::Add { first: 0, owners } => create_topic(&context.controller, &owners).await,
            CreationStep::Add { first, owners } => create_partitions(&context.controller, first, &owners).await,
        };
        // An error code is expected if another broker won the race. The next iteration sees the outcome.
        match result {
            Ok(code) => debug!(code = code.name(), "requested new partitions of {WAL_METADATA_TOPIC}"),
            Err(error) => info!(%error, "failed to create partitions of {WAL_METADATA_TOPIC}; retrying"),
        }
    }
}

async fn create_topic(controller: &ControllerClient, owners: &[BrokerId]) -> Result<ErrorCode, RpcError> {
    let assign = |(owner, partition_index): (&BrokerId, i32)| CreatableReplicaAssignment {
        partition_index,
        broker_ids: vec![owner.get()],
    };
    // No retention is set, because each broker keeps the records as long as its WAL objects.
    let config = CreatableTopicConfig { name: "remote.wal.storage.enable".to_owned(), value: Some("false".to_owned()) };
    let topic = CreatableTopic {
        name: WAL_METADATA_TOPIC.to_owned(),
        num_partitions: -1,
        replication_factor: -1,
        assignments: owners.iter().zip(0..).map(assign).collect(),
        configs: vec![config],
    };
    let request = CreateTopicsRequest { topics: vec![topic], ..CreateTopicsRequest::default() };
    let response = controller.call(Channel::Admin, &request, 7, REQUEST_TIMEOUT).await?;
    Ok(response.topics.first().map_or(ErrorCode::UnknownServerError, |result| ErrorCode::from_wire(result.error_code)))
}

async fn create_partitions(
    controller: &ControllerClient,
    first: usize,
    owners: &[BrokerId],
) -> Result<ErrorCode, RpcError> {
    let assign = |owner: &BrokerId| CreatePartitionsAssignment { broker_ids: vec![owner.get()] };
    let topic = CreatePartitionsTopic {
        name: WAL_METADATA_TOPIC.to_owned(),
        count: i32::try_from(first + owners.len()).expect("partition numbers are below 2^31"),
        assignments: Some(owners.iter().map(assign).collect()),
    };
    let request = CreatePartitionsRequest { topics: vec![topic], ..CreatePartitionsRequest::default() };
    let response = controller.call(Channel::Admin, &request, 3, REQUEST_TIMEOUT).await?;
    Ok(response.results.first().map_or(ErrorCode::UnknownServerError, |result| ErrorCode::from_wire(result.error_code)))
}

/// Decides which partitions have to be created so that the partition of `local_id` exists.
///
/// A lower-numbered partition belongs on its own broker. If that broker is not active, it may never return, and
/// partition numbers cannot have gaps. This broker therefore hosts the partition once it `has_waited`.
fn next_step(image: &Image, local_id: BrokerId, has_waited: bool) -> CreationStep {
    let may_own = |broker: &BrokerImage| broker.is_active() && !broker.is_read_replica();
    let is_active = |id: BrokerId| image.brokers.get(&id).is_some_and(may_own);
    if !is_active(local_id) {
        return CreationStep::Wait;
    }
    let Some(number) = image.metadata_partitions.get(&local_id) else { return CreationStep::Wait };
    let first = image.topic_named(WAL_METADATA_TOPIC).map_or(0, |topic| topic.partitions.len());
    if number.index() < first {
        return CreationStep::Done;
    }
    let owner_of = |number: usize| {
        let has_number = |(_, partition): &(&BrokerId, &PartitionIndex)| partition.index() == number;
        image.metadata_partitions.iter().find(has_number).map(|(owner, _)| *owner)
    };
    let mut owners = Vec::new();
    for number in first..=number.index() {
        match owner_of(number).filter(|owner| is_active(*owner)) {
            Some(owner) => owners.push(owner),
            None if has_waited => owners.push(local_id),
            None => return CreationStep::Wait,
        }
    }
    CreationStep::Add { first, owners }
}

#[cfg(test)]
mod tests {
    use sakia_metadata::image::BrokerState;

    use super::*;
    use crate::cluster::tests::broker_image;

    /// Returns an image in which brokers 7, 8, … have these states and own partitions 0, 1, …
    fn image(states: &[BrokerState]) -> Image {
        let mut image = Image::default();
        for (state, number) in states.iter().zip(0..) {
            let id = BrokerId::new(7 + number);
            image.brokers.insert(id, broker_image(*state));
            image.metadata_partitions.insert(id, PartitionIndex::new(number));
        }
        image
    }

    #[test]
    fn partition_of_an_inactive_owner_is_hosted_locally_only_after_the_timeout() {
        let [seven, nine] = [7, 9].map(BrokerId::new);
        let with_fenced_owner = image(&[BrokerState::Active, BrokerState::Fenced, BrokerState::Active]);
        let add = |owners: &[BrokerId]| CreationStep::Add { first: 0, owners: owners.to_vec() };
        assert_eq!(next_step(&with_fenced_owner, seven, false), add(&[seven]));
        assert_eq!(next_step(&with_fenced_owner, nine, false), CreationStep::Wait);
        assert_eq!(next_step(&with_fenced_owner, nine, true), add(&[seven, nine, nine]));
        assert_eq!(
            next_step(&with_fenced_owner, BrokerId::new(8), true),
            CreationStep::Wait,
            "a fenced broker creates no partitions"
        );
    }
}
