//! What the combiner asks before it deletes objects that alone may hold what was acknowledged (R22), and before it writes down how logs stand.
//!
//! Invariant: a slice is free only if retention has taken it, the slow store holds it, or its topic is gone. What this image does not know
//! is gone only if the image is not older than what the object's writer knew.

use std::collections::BTreeSet;

use sakia_metadata::Image;
use sakia_metadata::image::Run;
use sakia_protocol::ids::{PartitionKey, Uuid};
use sakia_protocol::planted::{Planted, is_planted};
use sakia_remote::key::StreamId;

use crate::messages::{StoredSlices, ToldLogs};
use crate::replica_manager::ReplicaManager;

impl ReplicaManager {
    /// Whether nobody asks for these slices any more.
    pub(crate) fn are_free(&self, slices: &StoredSlices) -> bool {
        slices.ends.iter().all(|(key, end)| {
            // Whether this broker is a replica, where the metadata still has a run of the partition in this stream.
            let replica_of_run = |image: &Image| {
                let record = image.partition(key)?;
                let has_run = record.runs.iter().any(|run| is_in(run, slices.stream));
                has_run.then(|| record.replicas.contains(&self.settings.node_id))
            };
            match self.with_image(replica_of_run) {
                None if is_planted(Planted::UnknownTopicFreed) => true,
                // Its topic is gone; or the leader needs nothing more of this run, and had it forgotten. An older image knows neither.
                None => self.with_image(|image| image.index >= slices.metadata_index),
                Some(_) if is_planted(Planted::NeededDeleted) => true,
                // A copy of a read replica may start later than the log does.
                Some(is_replica) => {
                    is_replica && self.partition(key).is_some_and(|partition| partition.wal_retained_from(self) >= *end)
                }
            }
        })
    }

    /// See `ShardMessage::LogStates`.
    pub(crate) fn log_states(&self) -> ToldLogs {
        let alone = self.every_partition().into_iter().filter(|partition| partition.is_in_bucket_alone());
        alone.map(|partition| (partition.key(), partition.state_in_bucket())).collect()
    }

    /// See `ShardMessage::Deleted`.
    pub(crate) fn deleted(&self, mut partitions: Vec<PartitionKey>) -> Vec<PartitionKey> {
        self.with_image(|image| partitions.retain(|key| image.partition(key).is_none()));
        partitions
    }

    /// In whose names the runs of all partitions lie.
    pub(crate) fn incarnations_of_runs(&self) -> BTreeSet<Uuid> {
        let of_runs = |image: &Image| {
            image.partitions().flat_map(|(_, record)| record.runs.iter().map(|run| run.incarnation)).collect()
        };
        self.with_image(of_runs)
    }

    /// Whether every run in a stream was followed by another.
    pub(crate) fn is_over(&self, stream: StreamId) -> bool {
        let is_last = |runs: &[Run]| runs.last().is_some_and(|run| is_in(run, stream));
        self.with_image(|image| !image.partitions().any(|(_, record)| is_last(&record.runs)))
    }
}

fn is_in(run: &Run, stream: StreamId) -> bool {
    (run.broker, run.broker_epoch) == (stream.broker, stream.broker_epoch)
}
