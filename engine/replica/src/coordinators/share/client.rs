//! Finds the share coordinator of a share-partition, and repeats a request until that has carried it out.
//!
//! A request for another broker has one share-partition. Requests are pipelined, so one that is slow to commit delays
//! only the responses behind it, and none of their appends.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use sakia_config::internal_topics::SHARE_STATE_TOPIC;
use sakia_coordinator::group::share::StateChange;
use sakia_coordinator::share::{SharePartitionKey, StateApi, StateOperation, StateReport, StateRequest, StateResult};
use sakia_io::sync::join::join_all;
use sakia_io::{Backoff, LogRateLimiter, TaskPriority, maybe_yield, now, oneshot, sleep, with_jitter};
use sakia_network::peer::{IN_FLIGHT_MAX, PeerClient};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::{LeaderEpoch, Offset, TopicIdPartition};
use sakia_protocol::messages::delete_share_group_state::DeleteShareGroupStateRequest;
use sakia_protocol::messages::initialize_share_group_state::InitializeShareGroupStateRequest;
use sakia_protocol::messages::read_share_group_state::ReadShareGroupStateRequest;
use sakia_protocol::messages::read_share_group_state_summary::ReadShareGroupStateSummaryRequest;
use sakia_protocol::messages::write_share_group_state::WriteShareGroupStateRequest;
use tracing::{debug, warn};

use super::ShareRuntime;
use crate::cluster::messages::ControlMessage;
use crate::coordinators::lag_client::{LagClient, offsets_behind};
use crate::coordinators::{CoordinatorRequest, coordinator_partition};
use crate::metrics::to_gauge_value;
use crate::replica_manager::PeerPool;

/// How long a request is repeated. A member that waits for it must get its response within 30 seconds.
const RETRY_TIME: Duration = Duration::from_secs(10);

const RETRY_BACKOFF_MIN: Duration = Duration::from_millis(20);
const RETRY_BACKOFF_MAX: Duration = Duration::from_millis(500);

/// The time that a request to another broker may take beyond the coordinator's wait for its replicas.
const NETWORK_TIMEOUT: Duration = Duration::from_secs(5);

/// How far a group has come in one partition.
#[derive(Clone, Copy, Debug)]
pub struct ShareProgress {
    /// `None` until a member has fetched from the partition.
    pub start_offset: Option<Offset>,
    pub leader_epoch: Option<LeaderEpoch>,
    /// The offsets below the high watermark that are not complete, if the leader has reported that.
    pub lag: Option<i64>,
}

/// Sends requests from one shard to the share coordinators.
pub struct ShareStateClient {
    coordinators: Rc<ShareRuntime>,
    peers: PeerPool,
    failure_log: LogRateLimiter,
}

impl ShareStateClient {
    pub fn new(coordinators: Rc<ShareRuntime>) -> Self {
        let client_id = format!("sakia-share-state-{}", coordinators.replicas.config.node_id);
        let peers = PeerPool::new(client_id, TaskPriority::Foreground);
        Self { coordinators, peers, failure_log: LogRateLimiter::default() }
    }

    /// Carries out an operation.
    ///
    /// # Errors
    /// The error if the sender is fenced, or if the partition or its state does not exist. Any other failure is
    /// reported as `COORDINATOR_NOT_AVAILABLE` after `RETRY_TIME`, and the operation may have taken effect.
    pub async fn call(&self, group_id: &str, partition: TopicIdPartition, operation: StateOperation) -> StateResult {
        self.call_while(group_id, partition, operation, &|| true).await
    }

    /// Carries out the change that a group has asked for, unless its coordinator stops being current.
    pub(in crate::coordinators) async fn change(
        &self,
        group_id: &str,
        change: StateChange,
        is_current: &dyn Fn() -> bool,
    ) -> Result<(), ErrorCode> {
        let operations: Vec<_> = match change {
            StateChange::Initialize { state_epoch, start_offsets } => {
                let initialize = |at| StateOperation::Initialize { state_epoch, start_offset: Offset::from_wire(at) };
                start_offsets.into_iter().map(|(partition, offset)| (partition, initialize(offset))).collect()
            }
            StateChange::Delete(partitions) => partitions.into_iter().map(|it| (it, StateOperation::Delete)).collect(),
        };
        for chunk in operations.chunks(IN_FLIGHT_MAX) {
            if !is_current() {
                return Err(ErrorCode::NotCoordinator);
            }
            let calls = chunk.iter().cloned().map(|(key, it)| self.call_while(group_id, key, it, is_current));
            // The state of a deleted topic is removed by its coordinator.
            let mut errors = join_all(calls).await.into_iter().filter_map(Result::err);
            errors.find(|error| *error != ErrorCode::UnknownTopicOrPartition).map_or(Ok(()), Err)?;
        }
        Ok(())
    }

    /// Returns the start offset and the lag of each share-partition that has state.
    pub async fn progress(
        &self,
        leaders: &LagClient,
        group_id: &str,
        partitions: BTreeSet<TopicIdPartition>,
    ) -> BTreeMap<TopicIdPartition, Result<Option<ShareProgress>, ErrorCode>> {
        let partitions = Vec::from_iter(partitions);
        let deadline = now() + RETRY_TIME;
        let reports = self.describe(group_id, &partitions, &|| now() < deadline).await;
        // The leader describes an offset beyond the end of its log without a read.
        let ends = leaders.query(partitions.iter().map(|key| (*key, i64::MAX))).await;
        let mut progress = BTreeMap::new();
        for (key, result) in partitions.into_iter().zip(reports) {
            let of_report = |StateReport { snapshot, complete_count }| {
                let start_offset = snapshot.state.start_offset;
                let lag = start_offset.zip(ends.get(&(key, i64::MAX))).map(|(start_offset, end)| {
                    offsets_behind(start_offset.get(), end).saturating_sub(to_gauge_value(complete_count)).max(0)
                });
                ShareProgress { start_offset, leader_epoch: snapshot.leader_epoch, lag }
            };
            progress.insert(key, result.map(|report| report.map(of_report)));
            maybe_yield().await;
        }
        progress
    }

    /// Returns the summaries of share-partitions, in the same order.
    pub(in crate::coordinators) async fn describe(
        &self,
        group_id: &str,
        partitions: &[TopicIdPartition],
        may_retry: &dyn Fn() -> bool,
    ) -> Vec<StateResult> {
        if self.coordinators.replicas.with_image(|image| image.topic_named(SHARE_STATE_TOPIC).is_none()) {
            return vec![Ok(None); partitions.len()];
        }
        let mut results = Vec::with_capacity(partitions.len());
        for chunk in partitions.chunks(IN_FLIGHT_MAX) {
            let calls = chunk.iter().map(|key| self.call_while(group_id, *key, StateOperation::Describe, may_retry));
            results.extend(join_all(calls).await);
            maybe_yield().await;
        }
        results
    }

    async fn call_while(
        &self,
        group_id: &str,
        partition: TopicIdPartition,
        operation: StateOperation,
        may_retry: &dyn Fn() -> bool,
    ) -> StateResult {
        let request = StateRequest { key: SharePartitionKey { group_id: group_id.to_owned(), partition }, operation };
        let deadline = now() + RETRY_TIME;
        let mut backoff = Backoff::new(RETRY_BACKOFF_MIN, RETRY_BACKOFF_MAX);
        let error = loop {
            match self.send(&request).await {
                Err(error) if self.is_retriable(error, &partition) && now() >= deadline => break error,
                Err(error) if self.is_retriable(error, &partition) => {}
                result => return result,
            }
            if may_retry() {
                sleep(with_jitter(backoff.next_delay())).await;
            }
            if !may_retry() {
                return Err(ErrorCode::CoordinatorNotAvailable);
            }
        };
        if let Some(count) = self.failure_log.record(1, now().as_duration()) {
            warn!(
                group = ?group_id,
                code = error.name(),
                count,
                "failed to reach the state of a share group; check that {SHARE_STATE_TOPIC} is online"
            );
        }
        Err(ErrorCode::CoordinatorNotAvailable)
    }

    fn is_retriable(&self, error: ErrorCode, partition: &TopicIdPartition) -> bool {
        match error {
            ErrorCode::FencedLeaderEpoch | ErrorCode::FencedStateEpoch | ErrorCode::InvalidRequest => false,
            // The coordinator may not know a new topic yet.
            ErrorCode::UnknownTopicOrPartition => {
                self.coordinators.replicas.with_image(|image| image.partition(partition).is_some())
            }
            _ => true,
        }
    }

    /// Makes one attempt. If `__share_group_state` does not exist, it asks for its creation and fails.
    async fn send(&self, request: &StateRequest) -> StateResult {
        let replicas = &self.coordinators.replicas;
        let name = request.key.to_string();
        let Some(key) = replicas.with_image(|image| coordinator_partition(image, SHARE_STATE_TOPIC, &name)) else {
            let names = vec![SHARE_STATE_TOPIC.to_owned()];
            replicas.control.request(|reply| ControlMessage::AutoCreateTopics { names, requester: None, reply }).await;
            return Err(ErrorCode::CoordinatorNotAvailable);
        };
        let (leader, _) = replicas.metadata().leader_of(&key).ok_or(ErrorCode::CoordinatorNotAvailable)?;
        if leader == replicas.config.node_id {
            let (reply, response) = oneshot();
            self.coordinators.deliver(CoordinatorRequest { key, request: request.clone(), reply }).await;
            return Ok(response.await.ok_or(ErrorCode::CoordinatorNotAvailable)??.map(Into::into));
        }
        let client = self.peers.client(replicas, leader).ok_or(ErrorCode::CoordinatorNotAvailable)?;
        let timeout = replicas.config.shares.commit_timeout + NETWORK_TIMEOUT;
        match request.operation {
            StateOperation::Initialize { .. } => {
                send_to::<InitializeShareGroupStateRequest>(&client, request, timeout).await
            }
            StateOperation::Read { .. } => send_to::<ReadShareGroupStateRequest>(&client, request, timeout).await,
            StateOperation::Write { .. } => send_to::<WriteShareGroupStateRequest>(&client, request, timeout).await,
            StateOperation::Delete => send_to::<DeleteShareGroupStateRequest>(&client, request, timeout).await,
            StateOperation::Describe => send_to::<ReadShareGroupStateSummaryRequest>(&client, request, timeout).await,
        }
    }
}

async fn send_to<R: StateApi>(client: &PeerClient, request: &StateRequest, timeout: Duration) -> StateResult {
    let body = R::of(request).expect("the API was chosen for the operation");
    R::result(client.call(&body, R::VERSION, timeout).await.map_err(|error| {
        debug!(key = %request.key, %error, "failed to reach a share coordinator");
        ErrorCode::CoordinatorNotAvailable
    })?)
}
