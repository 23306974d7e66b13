//! Converts ShareFetch and ShareAcknowledge requests to the one form that a group's leader takes. It performs no I/O.

use std::collections::BTreeMap;
use std::time::Duration;

use sakia_coordinator::group::limits::{GROUP_ID_BYTES_MAX, SHARE_MEMBER_ID_BYTES_MAX};
use sakia_coordinator::group::modern::Rejection;
use sakia_coordinator::share::WirePartition;
use sakia_coordinator::share::leader::{FetchBudget, FetchParams, ShareRequest, parse_acknowledgements};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::{PartitionIndex, TopicIdPartition};
use sakia_protocol::messages::share_acknowledge::ShareAcknowledgeRequest;
use sakia_protocol::messages::share_fetch::ShareFetchRequest;

use crate::api::fetch::FETCH_WAIT_MAX;

/// The number of partitions and of acknowledged ranges in one request. The group's shard applies them without yielding.
const ENTRIES_MAX: usize = 50_000;

/// The values of `share_acquire_mode`.
const BATCH_OPTIMIZED: i8 = 0;
const RECORD_LIMIT: i8 = 1;

pub(super) struct ParsedRequest {
    pub(super) group_id: String,
    pub(super) request: ShareRequest,
    /// The partitions with a negative index.
    pub(super) invalid: Vec<WirePartition>,
    entries: usize,
}

fn invalid(message: &str) -> Rejection {
    Rejection::new(ErrorCode::InvalidRequest, message)
}

impl ParsedRequest {
    pub(super) fn of_fetch(body: ShareFetchRequest, connection_id: u64) -> Result<Self, Rejection> {
        let limits = [body.max_wait_ms, body.min_bytes, body.max_bytes, body.max_records];
        if body.is_renew_ack && limits != [0; 4] {
            return Err(invalid("MaxWaitMs, MinBytes, MaxBytes and MaxRecords must be 0 if IsRenewAck is set."));
        }
        if ![BATCH_OPTIMIZED, RECORD_LIMIT].contains(&body.share_acquire_mode) {
            return Err(invalid("ShareAcquireMode is unknown."));
        }
        let mut parsed = Self::new(body.group_id, body.member_id, body.share_session_epoch, connection_id)?;
        let mut added = Vec::new();
        for topic in &body.topics {
            for entry in &topic.partitions {
                let batches = entry.acknowledgement_batches.iter();
                let batches = batches.map(|it| (it.first_offset, it.last_offset, it.acknowledge_types.as_slice()));
                added.extend(parsed.add((topic.topic_id, entry.partition_index), batches, body.is_renew_ack)?);
            }
        }
        let mut forgotten = Vec::new();
        for topic in &body.forgotten_topics_data {
            parsed.count(topic.partitions.len())?;
            forgotten.extend(topic.partitions.iter().filter_map(|index| to_key((topic.topic_id, *index))));
        }
        let [max_wait_ms, min_bytes, bytes, records] = limits.map(|limit| usize::try_from(limit).unwrap_or(0));
        let budget = FetchBudget {
            records,
            bytes,
            is_record_limit: body.share_acquire_mode == RECORD_LIMIT,
            range_records: usize::try_from(body.batch_size).unwrap_or(0),
        };
        let max_wait = Duration::from_millis(usize_cast::FromUsize::from_usize(max_wait_ms)).min(FETCH_WAIT_MAX);
        parsed.request.fetch = Some(FetchParams { added, forgotten, budget, min_bytes, max_wait });
        Ok(parsed)
    }

    pub(super) fn of_acknowledge(body: ShareAcknowledgeRequest, connection_id: u64) -> Result<Self, Rejection> {
        let mut parsed = Self::new(body.group_id, body.member_id, body.share_session_epoch, connection_id)?;
        for topic in &body.topics {
            for entry in &topic.partitions {
                let batches = entry.acknowledgement_batches.iter();
                let batches = batches.map(|it| (it.first_offset, it.last_offset, it.acknowledge_types.as_slice()));
                parsed.add((topic.topic_id, entry.partition_index), batches, body.is_renew_ack)?;
            }
        }
        Ok(parsed)
    }

    fn new(
        group_id: Option<String>,
        member_id: Option<String>,
        session_epoch: i32,
        connection_id: u64,
    ) -> Result<Self, Rejection> {
        let group_id = group_id.filter(|id| id.len() <= GROUP_ID_BYTES_MAX);
        let group_id = group_id.ok_or_else(|| invalid("Invalid group id in the request."))?;
        let member_id = member_id.filter(|id| (1..=SHARE_MEMBER_ID_BYTES_MAX).contains(&id.len()));
        let member_id = member_id.ok_or_else(|| invalid("Invalid member id in the request."))?;
        let acknowledgements = BTreeMap::new();
        let request = ShareRequest { member_id, connection_id, session_epoch, acknowledgements, fetch: None };
        Ok(Self { group_id, request, invalid: Vec::new(), entries: 0 })
    }

    /// Adds the acknowledgements of a partition, and returns its key if it has a valid one.
    fn add<'a>(
        &mut self,
        partition: WirePartition,
        batches: impl ExactSizeIterator<Item = (i64, i64, &'a [i8])>,
        may_renew: bool,
    ) -> Result<Option<TopicIdPartition>, Rejection> {
        self.count(1)?;
        let Some(key) = to_key(partition) else {
            self.invalid.push(partition);
            return Ok(None);
        };
        if batches.len() > 0 {
            let parsed = parse_acknowledgements(batches, may_renew);
            self.count(parsed.as_ref().map_or(0, Vec::len))?;
            // One result could not confirm two lists.
            let entry = self.request.acknowledgements.entry(key);
            entry.and_modify(|earlier| *earlier = Err(ErrorCode::InvalidRequest)).or_insert(parsed);
        }
        Ok(Some(key))
    }

    fn count(&mut self, entries: usize) -> Result<(), Rejection> {
        self.entries += entries;
        if self.entries > ENTRIES_MAX {
            return Err(invalid(&format!("A request may have at most {ENTRIES_MAX} partitions and ranges.")));
        }
        Ok(())
    }
}

fn to_key((topic_id, index): WirePartition) -> Option<TopicIdPartition> {
    Some(TopicIdPartition { topic_id, partition: PartitionIndex::from_wire(index)? })
}
