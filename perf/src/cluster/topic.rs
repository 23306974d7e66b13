//! Creates and deletes topics, and waits until the brokers have finished the work that this causes.

use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use sakia_bench::error::BenchError;
use sakia_bench::workload::{TopicSpec, Workload};
use sakia_client::{ClientError, ClusterClient, NewTopic};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::messages::metadata::MetadataResponsePartition;

use super::Cluster;
use crate::process::{list_dir, output_of, sync, wait_until};

/// A topic that has a replica on every broker.
pub(crate) struct Topic {
    pub(crate) name: String,
    /// The part of a workload that directs it to this topic.
    pub(crate) spec: TopicSpec,
}

impl Cluster {
    /// Creates a topic with the partitions and the configs of a workload, and with `more_configs`.
    pub(crate) fn create_topic_for(
        &self,
        workload: &Workload,
        more_configs: &[(&str, &str)],
    ) -> Result<Topic, BenchError> {
        let configs = workload.topics.configs.iter().map(|(name, value)| (name.as_str(), value.as_str()));
        let configs: Vec<_> = configs.chain(more_configs.iter().copied()).collect();
        self.create_topic(workload.topics.partitions.try_into().expect("a workload has few partitions"), &configs)
    }

    /// Creates a topic with a new name, and waits until all its replicas exist.
    pub(crate) fn create_topic(&self, partitions: u16, configs: &[(&str, &str)]) -> Result<Topic, BenchError> {
        static CREATED: AtomicU32 = AtomicU32::new(0);
        let name = format!("perf{}", CREATED.fetch_add(1, Ordering::Relaxed));
        let replicas = u8::try_from(self.brokers.len()).expect("a cluster has few brokers");
        let spec = TopicSpec {
            names: vec![name.clone()],
            count: 1,
            partitions: partitions.into(),
            replication_factor: Some(replicas.into()),
            configs: configs.iter().map(|&(name, value)| (name.to_owned(), value.to_owned())).collect(),
        };
        let topic = Topic { name, spec };
        ignore_timeout(self.client()?.create_topic(&NewTopic {
            name: topic.name.clone(),
            partitions: Some(partitions.into()),
            replication_factor: Some(replicas.into()),
            configs: topic.spec.configs.clone().into_iter().collect(),
        }))?;
        let mut client = ClusterClient::connect(&self.bootstrap(), Duration::ZERO)?;
        wait_until("the topic's replicas exist", || {
            let has_dirs = self.replica_dirs(&topic.name).len() == usize::from(partitions) * self.brokers.len();
            Ok(has_dirs && client.wait_for_leaders(&topic.spec.names, Duration::ZERO).is_ok())
        })?;
        Ok(topic)
    }

    /// Deletes a topic, and waits until its disk space is free.
    pub(crate) fn delete_topic(&self, topic: &Topic) -> Result<(), BenchError> {
        ignore_timeout(self.client()?.delete_topics(&topic.spec.names))?;
        wait_until("the topic's directories are deleted", || Ok(self.replica_dirs(&topic.name).is_empty()))
    }

    /// Returns the leader and the replicas of the topic's first partition.
    fn first_partition(&self, topic: &Topic) -> Result<MetadataResponsePartition, BenchError> {
        let topics = self.client()?.metadata(Some(&topic.spec.names))?.topics;
        let partition = topics.into_iter().flat_map(|topic| topic.partitions).next();
        partition.ok_or_else(|| BenchError::new(format!("the metadata has no partition of {}", topic.name)))
    }

    /// Returns the index in [`Cluster::brokers`] of the leader of the topic's first partition.
    pub(crate) fn leader_index(&self, topic: &Topic) -> Result<usize, BenchError> {
        let leader_id = self.first_partition(topic)?.leader_id;
        usize::try_from(leader_id - 1).map_err(|_| BenchError::new(format!("{} has no leader", topic.name)))
    }

    /// Evicts a topic's segments from the page cache, so that the next reader gets them from the disk.
    pub(crate) fn evict_from_page_cache(&self, topic: &Topic) -> Result<(), BenchError> {
        sync()?;
        for segment in self.segments(&topic.name) {
            let input = format!("if={}", segment.display());
            output_of(Command::new("dd").args([&input, "iflag=nocache", "count=0"]))?;
        }
        Ok(())
    }

    fn segments(&self, topic: &str) -> impl Iterator<Item = PathBuf> {
        let files = self.replica_dirs(topic).into_iter().flat_map(|dir| list_dir(&dir));
        files.filter(|file| file.extension().is_some_and(|extension| extension == "log"))
    }

    /// Returns the topic's directories on all brokers, including those that are being deleted.
    fn replica_dirs(&self, topic: &str) -> Vec<PathBuf> {
        let prefix = format!("{topic}-");
        let dirs = self.brokers.iter().flat_map(|broker| list_dir(&broker.log_dir));
        dirs.filter(|dir| dir.file_name().is_some_and(|name| name.to_string_lossy().starts_with(&prefix))).collect()
    }
}

/// Accepts a timeout, for a caller that then waits for the request's effect. The controller shares its disk with the
/// brokers, so its sync can take many seconds after a run.
fn ignore_timeout<T>(result: Result<T, ClientError>) -> Result<(), ClientError> {
    match result {
        Err(error) if error.code() != Some(ErrorCode::RequestTimedOut) => Err(error),
        _ => Ok(()),
    }
}
