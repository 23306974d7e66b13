//! DescribeTransactions and ListTransactions (KIP-664), with the filters by duration (KIP-994) and pattern (KIP-1152).

use std::collections::BTreeSet;
use std::sync::Arc;

use regex_lite::Regex;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::messages::describe_transactions::{self, TopicData};
use sakia_protocol::messages::list_transactions::{ListTransactionsRequest, ListedTransaction};

use super::metadata::{TransactionMetadata, TransactionState};
use crate::pattern::{bytes_per_step, compile_full_match};

/// The states that Kafka accepts in a filter, although it never lists a transaction in them.
const TRANSIENT_STATE_NAMES: [&str; 2] = ["Dead", "PrepareEpochFence"];

/// The pattern of a ListTransactions request.
///
/// Compiling it takes milliseconds, and matching it microseconds per byte. The caller therefore does both outside the
/// shards, and matches only the IDs that the client may describe.
#[derive(Debug)]
pub struct IdPattern {
    regex: Regex,
    bytes_per_step: usize,
}

impl IdPattern {
    /// Compiles the pattern of `request`, if it has one.
    ///
    /// # Errors
    /// `INVALID_REGULAR_EXPRESSION` if the pattern is malformed or too large.
    pub fn new(request: &ListTransactionsRequest) -> Result<Option<Self>, ErrorCode> {
        let Some(pattern) = request.transactional_id_pattern.as_deref().filter(|pattern| !pattern.is_empty()) else {
            return Ok(None);
        };
        let regex = compile_full_match(pattern).map_err(|_| ErrorCode::InvalidRegularExpression)?;
        Ok(Some(Self { regex, bytes_per_step: bytes_per_step(pattern) }))
    }

    /// Returns the size of the IDs that the caller may match before it must give other requests a turn.
    pub fn bytes_per_step(&self) -> usize {
        self.bytes_per_step
    }

    pub fn is_match(&self, transactional_id: &str) -> bool {
        self.regex.is_match(transactional_id)
    }
}

/// The other filters of a ListTransactions request. Clones share them, because every partition's coordinator gets one.
#[derive(Clone, Debug)]
pub struct ListFilter(Arc<ListConditions>);

#[derive(Debug)]
struct ListConditions {
    /// The states to list, or `None` for all. It is empty if the request names only unknown states.
    states: Option<Vec<TransactionState>>,
    unknown_states: Vec<String>,
    /// The producer IDs to list. An empty set lists all.
    producer_ids: BTreeSet<i64>,
    older_than_ms: Option<i64>,
}

impl ListFilter {
    pub fn new(request: &ListTransactionsRequest) -> Self {
        let mut names: BTreeSet<&str> = request.state_filters.iter().map(String::as_str).collect();
        let states = (!names.is_empty())
            .then(|| TransactionState::ALL.into_iter().filter(|state| names.remove(state.name())).collect());
        names.retain(|name| !TRANSIENT_STATE_NAMES.contains(name));
        Self(Arc::new(ListConditions {
            states,
            unknown_states: names.into_iter().map(str::to_owned).collect(),
            producer_ids: request.producer_id_filters.iter().copied().collect(),
            older_than_ms: Some(request.duration_filter).filter(|duration_ms| *duration_ms >= 0),
        }))
    }

    pub fn unknown_states(&self) -> &[String] {
        &self.0.unknown_states
    }

    /// Returns the entry of a transactional ID in the response, if the ID passes all filters.
    pub(super) fn list(&self, id: &str, metadata: &TransactionMetadata, now_ms: i64) -> Option<ListedTransaction> {
        let ListConditions { states, producer_ids, older_than_ms, .. } = &*self.0;
        let producer_id = metadata.producer.id.get();
        let is_listed = states.as_ref().is_none_or(|states| states.contains(&metadata.state))
            && (producer_ids.is_empty() || producer_ids.contains(&producer_id))
            && older_than_ms.is_none_or(|duration_ms| now_ms.saturating_sub(metadata.started_ms) > duration_ms);
        is_listed.then(|| ListedTransaction {
            transactional_id: id.to_owned(),
            producer_id,
            transaction_state: metadata.state.name().to_owned(),
        })
    }
}

pub(super) fn describe(id: &str, metadata: &TransactionMetadata) -> describe_transactions::TransactionState {
    let topics = metadata.partitions.by_topic().iter().map(|(topic, partitions)| TopicData {
        topic: topic.clone(),
        partitions: partitions.iter().copied().collect(),
    });
    describe_transactions::TransactionState {
        error_code: ErrorCode::None.code(),
        transactional_id: id.to_owned(),
        transaction_state: metadata.state.name().to_owned(),
        transaction_timeout_ms: metadata.timeout_ms,
        transaction_start_time_ms: metadata.started_ms,
        producer_id: metadata.producer.id.get(),
        producer_epoch: metadata.producer.epoch.get(),
        topics: topics.collect(),
    }
}

pub(super) fn describe_error(id: &str, error: ErrorCode) -> describe_transactions::TransactionState {
    describe_transactions::TransactionState {
        error_code: error.code(),
        transactional_id: id.to_owned(),
        ..Default::default()
    }
}
