//! Asks the leaders how far groups are behind.

use std::collections::BTreeSet;
use std::time::Duration;

use sakia_admin::lag::{CommittedOffsets, OffsetLags, lag_queries};
use sakia_admin::metadata::ClusterMetadata;
use sakia_client::{Bootstrap, BrokerAddress, ClientError, ClusterClient, GroupDescription, Isolation, TopicPartition};
use sakia_protocol::list_offsets::{EARLIEST, LATEST};
use sakia_protocol::messages::describe_cluster::DescribeClusterResponse;
use sakia_protocol::messages::metadata::MetadataResponseBroker;

use super::progress::Progress;
use crate::error::CliError;
use crate::output::printable;

/// How long a leader may take before its partitions are shown without a lag.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// The leaders of the topics that some groups read.
pub(super) struct Leaders {
    cluster: ClusterClient,
    brokers: Vec<MetadataResponseBroker>,
    metadata: ClusterMetadata,
}

impl Leaders {
    /// Finds the leaders of the topics in which the groups have offsets or members.
    pub(super) fn find<'a>(
        bootstrap: &Bootstrap,
        groups: impl Iterator<Item = (&'a Progress, Option<&'a GroupDescription>)>,
    ) -> Result<Self, CliError> {
        let mut names = BTreeSet::new();
        for (progress, description) in groups {
            names.extend(progress.offsets.keys().map(|(topic, _)| topic.clone()));
            let members = description.into_iter().flat_map(|group| &group.members);
            names.extend(members.flat_map(|member| member.assignment()).map(|(topic, _)| topic));
        }
        let mut cluster = ClusterClient::connect(bootstrap, Duration::ZERO)?.with_request_timeout(REQUEST_TIMEOUT);
        let response = cluster.refresh(Some(&Vec::from_iter(names)))?;
        let brokers = response.brokers.clone();
        Ok(Self { cluster, brokers, metadata: ClusterMetadata::new(DescribeClusterResponse::default(), response) })
    }

    pub(super) fn offsets_of(&self, progress: &Progress, description: Option<&GroupDescription>) -> CommittedOffsets {
        let mut offsets = CommittedOffsets::default();
        for (key @ (topic, index), offset) in &progress.offsets {
            offsets.insert(&self.metadata, topic, *index, *offset, progress.lags.get(key).copied());
        }
        if let Some(group) = description {
            offsets.add_assigned_topics(&self.metadata, group);
        }
        offsets
    }

    /// Asks for the first and the last offset of every partition, and warns about those that are not reported.
    pub(super) fn log_bounds(&mut self) -> OffsetLags {
        let topics = self.metadata.topics.values();
        let partitions: Vec<TopicPartition> = topics
            .flat_map(|topic| (0..).take(topic.partitions.len()).map(|index| (topic.name.clone(), index)))
            .collect();
        let ends = self.cluster.list_offsets(&partitions, LATEST, Isolation::ReadUncommitted);
        let starts = self.cluster.list_offsets(ends.values.keys(), EARLIEST, Isolation::ReadUncommitted);
        if let Some(error) = ends.error.as_ref().or(starts.error.as_ref()) {
            eprintln!("warning: some log end offsets are unknown: {}", printable(&error.to_string()));
        }
        let mut lags = OffsetLags::default();
        for (key @ (topic, index), start) in &starts.values {
            lags.add_log(topic, *index, *start, ends.values[key]);
        }
        lags
    }

    /// Adds the ages and the rates that Sakia's leaders report. They stay unknown with other brokers.
    pub(super) fn add_ages(&mut self, offsets: &CommittedOffsets, lags: &mut OffsetLags) {
        for query in lag_queries(offsets.0.values()) {
            // A leader that has not reported its offsets is not waited for again.
            let topics = offsets.0.values();
            let led = topics.flat_map(|it| (0..).zip(&it.topic.partitions).map(|led| (&it.topic.name, led)));
            let mut led = led.filter(|(_, (_, partition))| partition.leader == Some(query.leader));
            let has_responded = led.any(|(topic, (index, _))| lags.log(topic, index).is_some());
            let leader = self.brokers.iter().find(|broker| broker.node_id == query.leader.get());
            let Some(Ok(address)) = leader.filter(|_| has_responded).map(BrokerAddress::of) else { continue };
            match self.cluster.on_broker(&address, |client| client.call_with_version(&query.request, 0)) {
                Ok(response) => lags.add(&query, response),
                Err(ClientError::Unsupported { .. }) => return,
                Err(error) => eprintln!("warning: some ages are unknown: {}", printable(&error.to_string())),
            }
        }
    }
}
