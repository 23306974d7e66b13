//! Keeps the cost of a large Fetch request in proportion to the partitions that its sender may read.
//!
//! A fetch session takes about 25 times the memory of a request's entry. That is acceptable for real partitions, but a
//! client can invent any number of others. If a request has many of those, their errors are encoded straight from the
//! request, and the fetch gets no cached session.

use std::collections::BTreeSet;

use sakia_network::connection::Request;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::codec::WireError;
use sakia_protocol::fetch_response::{FetchResponseWriter, FetchedPartition};
use sakia_protocol::fetch_view::FetchView;
use sakia_protocol::topic_ref::{TOPIC_NAME_LEN_MAX, TopicRef};
use sakia_replica::pacing::pace;

use super::authorization::authorize_read;
use super::{ApiContext, resolve_topic};

/// The largest request that is not screened. It has at most 1,024 partitions.
pub(super) const SMALL_FETCH_BYTES_MAX: usize = 16 << 10;

/// The number of unknown or denied partitions that a request may add to a session. A request with more gets no session.
/// Consumers drop such partitions at their next metadata refresh.
const SESSION_REJECTIONS_MAX: usize = 1024;

/// A request whose unknown and denied partitions are kept out of its session.
pub(super) struct ScreenedFetch {
    pub(super) view: FetchView,
    /// The partition count or the error of each topic of the request.
    topics: Vec<Result<usize, ErrorCode>>,
    rejected_topics: usize,
    is_excessive: bool,
}

impl ScreenedFetch {
    /// Screens a consumer's request. Returns it unchanged if a session can hold all of its entries.
    pub(super) async fn of_consumer(
        context: &ApiContext,
        request: &Request,
        view: FetchView,
    ) -> Result<Self, FetchView> {
        let screened = Self::new(view, |topic| {
            authorize_read(context, request, topic)?;
            Ok(resolve_topic(context, topic)?.partitions.len())
        })
        .await;
        if screened.is_excessive { Ok(screened) } else { Err(screened.view) }
    }

    /// Rejects all partitions of a request.
    pub(super) async fn denied(view: FetchView) -> Self {
        Self::new(view, |_| Err(ErrorCode::TopicAuthorizationFailed)).await
    }

    async fn new(view: FetchView, partition_count: impl Fn(TopicRef<'_>) -> Result<usize, ErrorCode>) -> Self {
        let mut topics = Vec::with_capacity(view.topics().len());
        let mut rejected_topics = 0;
        let mut rejected_partitions = 0;
        let mut has_oversized_name = false;
        for (position, entry) in view.topics().enumerate() {
            pace(position).await;
            let topic = if entry.partitions.is_empty() { Ok(0) } else { partition_count(entry.topic) };
            let rejected = entry.partitions.iter().filter(|partition| error(topic, partition.index).is_some()).count();
            if rejected > 0 {
                rejected_topics += 1;
                rejected_partitions += rejected;
                // Long names would make the lookups of a session slow.
                has_oversized_name |= matches!(entry.topic, TopicRef::Name(name) if name.len() > TOPIC_NAME_LEN_MAX);
            }
            topics.push(topic);
        }
        let is_excessive = has_oversized_name || rejected_partitions > SESSION_REJECTIONS_MAX;
        Self { view, topics, rejected_topics, is_excessive }
    }

    /// Returns whether a partition of the topic at `position` is to be read.
    pub(super) fn is_accepted(&self, position: usize, partition: i32) -> bool {
        error(self.topics[position], partition).is_none()
    }

    /// Returns the number of topic entries that [`Self::encode_errors`] writes.
    pub(super) fn rejected_topics(&self) -> usize {
        self.rejected_topics
    }

    /// Writes the rejected partitions in request order. Those that a topic entry repeats are written once.
    pub(super) async fn encode_errors(
        &self,
        request: &Request,
        writer: &mut FetchResponseWriter,
    ) -> Result<(), WireError> {
        for (position, (entry, topic)) in self.view.topics().zip(&self.topics).enumerate() {
            pace(position).await;
            let mut seen = BTreeSet::new();
            let mut rejected = Vec::new();
            for (number, partition) in entry.partitions.iter().enumerate() {
                pace(number).await;
                let error = error(*topic, partition.index).filter(|_| seen.insert(partition.index));
                rejected.extend(error.map(|error| (partition.index, error.code())));
            }
            if !rejected.is_empty() {
                writer.topic(entry.topic, rejected.len())?;
            }
            for (number, (index, error_code)) in rejected.into_iter().enumerate() {
                pace(number).await;
                request.stats.record_error(error_code);
                let aborted_transactions = Some(&[][..]);
                let partition = FetchedPartition { index, error_code, aborted_transactions, ..Default::default() };
                writer.partition(&partition, Vec::new())?;
            }
        }
        Ok(())
    }
}

fn error(partition_count: Result<usize, ErrorCode>, partition: i32) -> Option<ErrorCode> {
    match partition_count {
        Ok(count) if usize::try_from(partition).is_ok_and(|partition| partition < count) => None,
        Ok(_) => Some(ErrorCode::UnknownTopicOrPartition),
        Err(error) => Some(error),
    }
}
