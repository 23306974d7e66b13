//! The contract between a coordinator and the runtime that hosts it.
//!
//! The runtime identifies each request with a [`Ticket`]. Each ticket gets exactly one response, either immediately or
//! from a later call. The runtime writes the records of an [`Append`] to the coordinator's partition with `acks=all`
//! and reports the result to [`StateMachine::append_finished`].

use std::time::Duration;

use bytes::Bytes;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::codec::WireError;
use sakia_protocol::ids::ProducerId;
use sakia_protocol::transaction::{TransactionVersion, TxnMarker, TxnProducer, VerificationGuard};

/// The amount of state and request data that a step may process on a shard, which takes a few milliseconds at most.
pub(crate) const STEP_BYTES_MAX: usize = 256 << 10;

/// The coordinator of one partition of an internal topic.
///
/// The runtime creates one for each leader epoch, replays the partition's log into it and calls
/// [`Self::finish_loading`]. Only then does it deliver requests, append results and timers.
pub trait StateMachine: Sized + Send + 'static {
    /// A request from a client or another broker.
    type Request: Send + 'static;
    type Response: Send + 'static;
    /// A record of the internal topic.
    type Record: CoordinatorRecord;
    /// Work other than an append that the coordinator needs its host to do.
    type Command: Send;

    fn error_response(request: &Self::Request, error: ErrorCode) -> Self::Response;

    /// Returns whether a step may take so long that it must not run on a shard. This check itself is quick.
    fn is_expensive(&self, step: Step<'_, Self::Request>) -> bool;

    /// Replays one record, in log order. `transaction` is the producer ID if the record is part of a transaction.
    ///
    /// # Errors
    /// A [`RecordError`] if the record cannot be decoded. The record is skipped, so that one corrupt record does not
    /// make the whole partition unavailable.
    fn replay(
        &mut self,
        key: &Bytes,
        value: Option<&Bytes>,
        transaction: Option<ProducerId>,
    ) -> Result<(), RecordError>;

    fn replay_marker(&mut self, _marker: TxnMarker) {}

    fn finish_loading(&mut self, clock: Clock) -> Effects<Self>;

    /// Handles a request. The response is in the effects of this call or of a later one.
    fn handle(&mut self, ticket: Ticket, request: Self::Request, clock: Clock) -> Effects<Self>;

    /// Completes an append. After a failure, the records may still be in the log and may still be committed.
    fn append_finished(&mut self, number: AppendNumber, result: Result<(), ErrorCode>, clock: Clock) -> Effects<Self>;

    /// Returns the earliest time at which [`Self::on_timer`] must be called.
    fn next_deadline(&self) -> Option<Duration>;

    /// Fires all timers that are due.
    fn on_timer(&mut self, clock: Clock) -> Effects<Self>;

    /// Fails all pending requests with `NOT_COORDINATOR`. The runtime applies only the responses.
    fn resign(self) -> Effects<Self>;
}

/// A call to a [`StateMachine`] that the runtime is about to make.
#[derive(Debug)]
pub enum Step<'a, R> {
    Request(&'a R),
    AppendFinished(AppendNumber),
    /// Fires the timers that are due at the given time.
    Timer(Duration),
    /// Visits or drops the whole state.
    Scan,
}

/// Returns whether the sizes add up to more than [`STEP_BYTES_MAX`]. It reads no more of them than it needs to.
pub(crate) fn exceeds_step(sizes: impl IntoIterator<Item = usize>) -> bool {
    let mut total: usize = 0;
    sizes.into_iter().any(|bytes| {
        total = total.saturating_add(bytes);
        total > STEP_BYTES_MAX
    })
}

/// A record that a coordinator writes to its partition.
pub trait CoordinatorRecord {
    /// Encodes the record's key.
    ///
    /// # Errors
    /// A [`WireError`] if a field is too long for the format.
    fn key(&self) -> Result<Bytes, WireError>;

    /// Encodes the record's value, which is `None` for a tombstone.
    ///
    /// # Errors
    /// A [`WireError`] if a field is too long for the format.
    fn value(&self) -> Result<Option<Bytes>, WireError>;
}

/// The reason why a record cannot be decoded.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum RecordError {
    /// The value has an unknown version, probably because a newer broker wrote it.
    #[error("unsupported value version {version}")]
    Version { version: i16 },
    /// The bytes do not match the schema of their version.
    #[error("corrupt record: {0}")]
    Corrupt(#[from] WireError),
    #[error("invalid {field} {value}")]
    Invalid { field: &'static str, value: i64 },
}

/// An ID that the runtime chooses to match a response to its request.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Ticket(pub u64);

/// The current time, which the runtime supplies.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Clock {
    /// The monotonic time since the broker started, which is used for deadlines.
    pub now: Duration,
    /// The milliseconds since the Unix epoch, which are used in records and for retention.
    pub wall_ms: i64,
}

/// The sequence number of an append within its coordinator. Appends are written to the log in this order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct AppendNumber(pub u64);

/// A write to the coordinator's partition.
#[derive(Clone, PartialEq, Debug)]
pub struct Append<R> {
    /// The number with which the runtime reports the result.
    pub number: AppendNumber,
    pub kind: AppendKind,
    /// The records. A marker has none, and every other append has at least one.
    pub records: Vec<R>,
}

/// Distinguishes the writes of a coordinator.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AppendKind {
    /// The records take effect when they are committed.
    Plain,
    /// The records are part of a producer's transaction. `guard` is `None` if no verification was needed.
    Transactional { producer: TxnProducer, guard: Option<VerificationGuard>, version: TransactionVersion },
    /// A marker ends a producer's transaction on the partition.
    Marker { marker: TxnMarker, version: TransactionVersion },
}

/// Maps the error from writing a record to the error that the client receives.
pub(crate) fn append_error(error: ErrorCode) -> ErrorCode {
    match error {
        ErrorCode::NotLeaderOrFollower | ErrorCode::KafkaStorageError => ErrorCode::NotCoordinator,
        ErrorCode::MessageTooLarge | ErrorCode::RecordListTooLarge => ErrorCode::UnknownServerError,
        ErrorCode::RequestTimedOut
        | ErrorCode::NotEnoughReplicas
        | ErrorCode::NotEnoughReplicasAfterAppend
        | ErrorCode::UnknownTopicOrPartition => ErrorCode::CoordinatorNotAvailable,
        other => other,
    }
}

/// The actions that the runtime must perform after a call.
#[derive(Debug)]
pub struct Effects<M: StateMachine> {
    pub responses: Vec<(Ticket, M::Response)>,
    pub appends: Vec<Append<M::Record>>,
    pub commands: Vec<M::Command>,
    /// Whether the coordinator's state may differ from its log. The runtime then sends the responses, discards the
    /// coordinator and loads a new one.
    pub reload: bool,
}

impl<M: StateMachine> Default for Effects<M> {
    fn default() -> Self {
        Self { responses: Vec::new(), appends: Vec::new(), commands: Vec::new(), reload: false }
    }
}

impl<M: StateMachine> Effects<M> {
    pub fn respond(ticket: Ticket, response: M::Response) -> Self {
        Self { responses: vec![(ticket, response)], ..Self::default() }
    }

    /// Returns whether there is nothing to do.
    pub fn is_empty(&self) -> bool {
        self.responses.is_empty() && self.appends.is_empty() && self.commands.is_empty() && !self.reload
    }

    /// Adds the effects of a later step.
    pub fn extend(&mut self, later: Self) {
        self.responses.extend(later.responses);
        self.appends.extend(later.appends);
        self.commands.extend(later.commands);
        self.reload |= later.reload;
    }
}

/// Converts milliseconds, treating a negative number as zero.
pub(crate) fn millis(value: impl Into<i64>) -> Duration {
    Duration::from_millis(u64::try_from(value.into()).unwrap_or(0))
}

/// Converts to milliseconds, saturating at the largest value of a Kafka field.
pub(crate) fn to_millis(duration: Duration) -> i32 {
    i32::try_from(duration.as_millis()).unwrap_or(i32::MAX)
}
