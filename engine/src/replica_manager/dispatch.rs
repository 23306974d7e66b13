//! Routes requests to the shard that owns a partition, and from there to their handlers.
//!
//! [`ReplicaManager::handle`] never waits. It first does everything that must happen in message order, such as
//! appending, and then spawns a task for the rest.

use std::rc::Rc;

use sakia_io::{Class, Reply, oneshot, spawn};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::{LeaderEpoch, PartitionKey};

use super::ReplicaManager;
use super::messages::ReplicaMessage;
use crate::partition::messages::{LogAnswer, Question, Refusal};
use crate::placement::ShardId;

impl ReplicaManager {
    /// Passes a request to a shard. The request is handled immediately if that is this shard, and otherwise waits for
    /// space in the mailbox. Returns `false` if the shard has stopped.
    pub(crate) async fn deliver(self: &Rc<Self>, to: ShardId, message: ReplicaMessage) -> bool {
        if to == self.id {
            self.handle(message);
            return true;
        }
        self.shards[to.index()].send(message).await.is_ok()
    }

    /// Looks up an offset in a partition of any shard.
    pub(crate) async fn query_offset(
        self: &Rc<Self>,
        key: PartitionKey,
        current_leader_epoch: Option<LeaderEpoch>,
        question: Question,
    ) -> LogAnswer {
        if self.with_image(|image| image.partition(&key).is_none()) {
            return LogAnswer::Refused(Refusal::code(ErrorCode::UnknownTopicOrPartition));
        }
        let (reply, response) = oneshot();
        let message = ReplicaMessage::Ask { key, current_leader_epoch, question, reply };
        let result = if self.deliver(self.placement.owner(&key), message).await { response.await } else { None };
        result.unwrap_or_else(|| LogAnswer::Refused(not_leader()))
    }

    /// Handles a request for this shard's partitions without waiting.
    pub(crate) fn handle(self: &Rc<Self>, message: ReplicaMessage) {
        if let ReplicaMessage::Produce(_) | ReplicaMessage::ReplicaFetch(_) | ReplicaMessage::Replicated(_) = message {
            self.note_write_traffic();
        }
        match message {
            ReplicaMessage::Produce(request) => self.append_records(request),
            ReplicaMessage::ConsumerFetch(request) => {
                spawn(Class::Foreground, self.clone().fetch_for_consumer(request)).detach()
            }
            ReplicaMessage::ReplicaFetch(request) => {
                spawn(Class::Foreground, self.clone().fetch_for_replica(request)).detach()
            }
            ReplicaMessage::Replicated(results) => self.apply_fetch_results(results),
            ReplicaMessage::Ask { key, current_leader_epoch, question, reply } => {
                let partition = self.partition(&key);
                respond_later(reply, async move {
                    let Some(partition) = partition else { return LogAnswer::Refused(not_leader()) };
                    partition.query_offset(current_leader_epoch, question).await
                });
            }
            ReplicaMessage::DeleteRecords { key, before, limit, reply } => {
                let partition = self.partition(&key);
                respond_later(
                    reply,
                    async move { partition.ok_or_else(not_leader)?.delete_records(before, limit).await },
                );
            }
            ReplicaMessage::Release { key, reply } => self.notify_when_released(key, reply),
            ReplicaMessage::Checkpoint { reply } => drop(reply.send(self.checkpoint_state())),
            ReplicaMessage::LogSizes { reply } => drop(reply.send(self.log_sizes())),
        }
    }

    /// Records that the shard is handling produce or replication traffic, which takes priority over tiered reads.
    pub(crate) fn note_write_traffic(&self) {
        self.context.remote_reader.on_live_traffic();
    }
}

/// Computes a response in its own task.
fn respond_later<T: Send + 'static>(reply: Reply<T>, response: impl Future<Output = T> + 'static) {
    spawn(Class::Foreground, async move { drop(reply.send(response.await)) }).detach();
}

fn not_leader() -> Refusal {
    Refusal::code(ErrorCode::NotLeaderOrFollower)
}
