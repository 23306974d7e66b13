//! The five APIs with which brokers reach a share coordinator, as conversions from and to its own requests.

use sakia_protocol::api::Request;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::{LeaderEpoch, Offset, PartitionIndex, TopicId, TopicIdPartition};
use sakia_protocol::messages::{
    delete_share_group_state, initialize_share_group_state, read_share_group_state, read_share_group_state_summary,
    write_share_group_state,
};

use super::UNKNOWN_START_OFFSET;
use super::coordinator::{StateOperation, StateRequest};
use super::state::{SharePartitionKey, ShareSnapshot, ShareState};

/// A snapshot as a response has it. That of a summary has no deliveries, but says how many of them are complete.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct StateReport {
    pub snapshot: ShareSnapshot,
    pub complete_count: usize,
}

impl From<ShareSnapshot> for StateReport {
    fn from(snapshot: ShareSnapshot) -> Self {
        Self { complete_count: snapshot.state.complete_count(), snapshot }
    }
}

/// The result of a [`StateOperation`], with a report if it has read a state.
pub type StateResult = Result<Option<StateReport>, ErrorCode>;

/// A topic ID and a partition index from a request, which may be invalid.
pub type WirePartition = (TopicId, i32);

pub trait StateApi: Request {
    /// The version that brokers send.
    const VERSION: i16;

    /// Returns the request for one share-partition, or `None` if the operation belongs to another API.
    fn of(request: &StateRequest) -> Option<Self>;

    /// Returns each partition of the request, with its operation unless it is invalid.
    fn into_requests(self) -> Vec<(WirePartition, Option<StateRequest>)>;

    fn response(results: Vec<(WirePartition, StateResult)>) -> Self::Response;

    /// Returns the result in the response to [`Self::of`].
    ///
    /// # Errors
    /// The error of the partition, or `UNKNOWN_SERVER_ERROR` if the response is invalid.
    fn result(response: Self::Response) -> StateResult;
}

/// Implements [`StateApi`]. The closures convert an operation to a partition's entry and back, and a report likewise.
macro_rules! state_api {
    ($module:ident::$request:ident, $version:literal, $to_entry:expr, $to_operation:expr, $to_result:expr,
     $to_report:expr $(,)?) => {
        const _: () = {
            use $module::*;

            impl StateApi for $request {
                const VERSION: i16 = $version;

                fn of(StateRequest { key, operation }: &StateRequest) -> Option<Self> {
                    let to_entry: fn(&StateOperation) -> Option<PartitionData> = $to_entry;
                    let mut entry = to_entry(operation)?;
                    entry.partition = key.partition.partition.get();
                    let topic = TopicData { topic_id: key.partition.topic_id, partitions: vec![entry] };
                    Some(Self { group_id: key.group_id.clone(), topics: vec![topic] })
                }

                fn into_requests(self) -> Vec<(WirePartition, Option<StateRequest>)> {
                    let to_operation: fn(PartitionData) -> Option<StateOperation> = $to_operation;
                    let mut requests = Vec::new();
                    for TopicData { topic_id, partitions } in self.topics {
                        for entry in partitions {
                            let partition = (topic_id, entry.partition);
                            requests.push((partition, state_request(&self.group_id, partition, to_operation(entry))));
                        }
                    }
                    requests
                }

                fn response(results: Vec<(WirePartition, StateResult)>) -> Self::Response {
                    let to_result: fn(Option<StateReport>) -> PartitionResult = $to_result;
                    let mut topics: Vec<TopicResult> = Vec::new();
                    for ((topic_id, partition), result) in results {
                        let error_code = result.as_ref().err().map_or(0, |error| error.code());
                        let mut entry = to_result(result.unwrap_or_default());
                        entry.partition = partition;
                        entry.error_code = error_code;
                        match topics.last_mut() {
                            Some(topic) if topic.topic_id == topic_id => topic.partitions.push(entry),
                            _ => topics.push(TopicResult { topic_id, partitions: vec![entry] }),
                        }
                    }
                    Self::Response { results: topics }
                }

                fn result(response: Self::Response) -> StateResult {
                    let to_report: fn(PartitionResult) -> StateResult = $to_report;
                    let entry = response.results.into_iter().flat_map(|topic| topic.partitions).next();
                    let entry = entry.ok_or(ErrorCode::UnknownServerError)?;
                    match ErrorCode::from_wire(entry.error_code) {
                        ErrorCode::None => to_report(entry),
                        error => Err(error),
                    }
                }
            }
        };
    };
}

fn state_request(
    group_id: &str,
    (topic_id, index): WirePartition,
    operation: Option<StateOperation>,
) -> Option<StateRequest> {
    let partition = TopicIdPartition { topic_id, partition: PartitionIndex::from_wire(index)? };
    // Each partition gets a copy of the group ID, which the limit on its length keeps small.
    let group_id = Some(group_id).filter(|id| (1..=crate::group::limits::GROUP_ID_BYTES_MAX).contains(&id.len()))?;
    Some(StateRequest { key: SharePartitionKey { group_id: group_id.to_owned(), partition }, operation: operation? })
}

fn parse_state(start_offset: i64, batches: impl IntoIterator<Item = (i64, i64, i8, i16)>) -> Option<ShareState> {
    let mut state = ShareState::starting_at(Offset::from_wire(start_offset));
    for (first_offset, last_offset, delivery_state, delivery_count) in batches {
        state.add_batch(first_offset, last_offset, delivery_state, delivery_count)?;
    }
    Some(state)
}

macro_rules! to_batches {
    ($state:expr) => {
        Vec::from_iter($state.batches().map(|(first_offset, last_offset, delivery_state, delivery_count)| StateBatch {
            first_offset,
            last_offset,
            delivery_state,
            delivery_count,
        }))
    };
}

macro_rules! to_state {
    ($entry:expr) => {
        parse_state(
            $entry.start_offset,
            $entry
                .state_batches
                .iter()
                .map(|it| (it.first_offset, it.last_offset, it.delivery_state, it.delivery_count)),
        )
    };
}

fn to_wire_count(count: usize) -> i32 {
    i32::try_from(count).unwrap_or(i32::MAX)
}

state_api!(
    initialize_share_group_state::InitializeShareGroupStateRequest,
    0,
    |operation| {
        let StateOperation::Initialize { state_epoch, start_offset } = *operation else { return None };
        Some(PartitionData { partition: 0, state_epoch, start_offset: Offset::to_wire(start_offset) })
    },
    |PartitionData { state_epoch, start_offset, .. }| {
        Some(StateOperation::Initialize { state_epoch, start_offset: Offset::from_wire(start_offset) })
    },
    |_| PartitionResult::default(),
    |_| Ok(None),
);

state_api!(
    read_share_group_state::ReadShareGroupStateRequest,
    0,
    |operation| {
        let StateOperation::Read { leader_epoch } = operation else { return None };
        Some(PartitionData { partition: 0, leader_epoch: leader_epoch.get() })
    },
    |entry| Some(StateOperation::Read { leader_epoch: LeaderEpoch::from_wire(entry.leader_epoch)? }),
    |report| {
        let Some(StateReport { snapshot, .. }) = report else { return PartitionResult::default() };
        PartitionResult {
            state_epoch: snapshot.state_epoch,
            start_offset: Offset::to_wire(snapshot.state.start_offset),
            state_batches: to_batches!(snapshot.state),
            ..Default::default()
        }
    },
    |entry| {
        let state = to_state!(entry).ok_or(ErrorCode::UnknownServerError)?;
        Ok(Some(ShareSnapshot { state_epoch: entry.state_epoch, leader_epoch: None, state }.into()))
    },
);

state_api!(
    write_share_group_state::WriteShareGroupStateRequest,
    1,
    |operation| {
        let StateOperation::Write { state_epoch, leader_epoch, state } = operation else { return None };
        Some(PartitionData {
            partition: 0,
            state_epoch: *state_epoch,
            leader_epoch: leader_epoch.get(),
            start_offset: Offset::to_wire(state.start_offset),
            delivery_complete_count: to_wire_count(state.complete_count()),
            state_batches: to_batches!(state),
        })
    },
    |entry| {
        let leader_epoch = LeaderEpoch::from_wire(entry.leader_epoch)?;
        Some(StateOperation::Write { state_epoch: entry.state_epoch, leader_epoch, state: to_state!(entry)? })
    },
    |_| PartitionResult::default(),
    |_| Ok(None),
);

state_api!(
    delete_share_group_state::DeleteShareGroupStateRequest,
    0,
    |operation| (*operation == StateOperation::Delete).then(PartitionData::default),
    |_| Some(StateOperation::Delete),
    |_| PartitionResult::default(),
    |_| Ok(None),
);

state_api!(
    read_share_group_state_summary::ReadShareGroupStateSummaryRequest,
    1,
    |operation| (*operation == StateOperation::Describe).then(PartitionData::default),
    |_| Some(StateOperation::Describe),
    |report| {
        let Some(StateReport { snapshot, complete_count }) = report else {
            return PartitionResult { start_offset: UNKNOWN_START_OFFSET, ..Default::default() };
        };
        PartitionResult {
            state_epoch: snapshot.state_epoch,
            leader_epoch: LeaderEpoch::to_wire(snapshot.leader_epoch),
            start_offset: Offset::to_wire(snapshot.state.start_offset),
            delivery_complete_count: to_wire_count(complete_count),
            ..Default::default()
        }
    },
    |entry| {
        let snapshot = ShareSnapshot {
            state_epoch: entry.state_epoch,
            leader_epoch: LeaderEpoch::from_wire(entry.leader_epoch),
            state: ShareState::starting_at(Offset::from_wire(entry.start_offset)),
        };
        let complete_count = usize::try_from(entry.delivery_complete_count).ok();
        Ok(complete_count.map(|complete_count| StateReport { snapshot, complete_count }))
    },
);

#[cfg(test)]
mod tests {
    use super::*;

    const PARTITION: WirePartition = (TopicId::from_bytes([7; 16]), 3);

    fn state() -> ShareState {
        parse_state(10, [(10, 11, 0, 2), (12, 19, 2, 1)]).unwrap()
    }

    /// Checks that the operation arrives unchanged, and returns what its sender learns of `result`.
    fn exchange<R: StateApi>(operation: StateOperation, result: StateResult) -> StateResult {
        let request = state_request("group", PARTITION, Some(operation)).unwrap();
        assert_eq!(R::of(&request).unwrap().into_requests(), [(PARTITION, Some(request))]);
        R::result(R::response(vec![(PARTITION, result)]))
    }

    #[test]
    fn operations_and_their_results_survive_the_wire() {
        use delete_share_group_state::DeleteShareGroupStateRequest as Delete;
        use initialize_share_group_state::InitializeShareGroupStateRequest as Initialize;
        use read_share_group_state::ReadShareGroupStateRequest as Read;
        use read_share_group_state_summary::ReadShareGroupStateSummaryRequest as Describe;
        use write_share_group_state::WriteShareGroupStateRequest as Write;

        let leader_epoch = LeaderEpoch::new(4);
        let report = StateReport::from(ShareSnapshot { state_epoch: 2, leader_epoch: None, state: state() });
        let fenced = Err(ErrorCode::FencedStateEpoch);
        let initialize = StateOperation::Initialize { state_epoch: 2, start_offset: None };
        assert_eq!(exchange::<Initialize>(initialize, Ok(None)), Ok(None));
        assert_eq!(exchange::<Delete>(StateOperation::Delete, Ok(None)), Ok(None));
        let write = StateOperation::Write { state_epoch: 2, leader_epoch, state: state() };
        assert_eq!(exchange::<Write>(write, fenced.clone()), fenced);
        let read = exchange::<Read>(StateOperation::Read { leader_epoch }, Ok(Some(report.clone())));
        assert_eq!(read, Ok(Some(report.clone())));
        let summary = exchange::<Describe>(StateOperation::Describe, Ok(Some(report))).unwrap().unwrap();
        assert_eq!((summary.snapshot.state.start_offset, summary.complete_count), (Some(Offset::new(10)), 8));
        assert_eq!(exchange::<Describe>(StateOperation::Describe, Ok(None)), Ok(None));
    }
}
