//! The requests, responses and commands of the transaction coordinator.

use std::time::Duration;

use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::messages::describe_transactions;
use sakia_protocol::messages::list_transactions::ListedTransaction;
use sakia_protocol::transaction::{TransactionVersion, TxnMarker, TxnProducer, TxnResult};

use super::admin::{ListFilter, describe_error};
use crate::StateBudget;

#[derive(Clone, Debug)]
pub struct TransactionCoordinatorConfig {
    /// `transaction.max.timeout.ms`: the longest transaction timeout that a producer may request.
    pub max_timeout: Duration,
    /// `transactional.id.expiration.ms`: the time without a transition after which a transactional ID is deleted.
    pub id_expiration: Duration,
    pub memory: StateBudget,
}

/// A request to the coordinator of one partition of `__transaction_state`.
#[derive(Clone, Debug)]
pub enum TransactionRequest {
    /// Issues the next epoch of a transactional ID, which fences all earlier producers.
    InitProducerId {
        transactional_id: String,
        timeout_ms: i32,
        /// The producer that asks for a bump of its own epoch (KIP-360), or `None` for a new instance.
        expected: Option<TxnProducer>,
        /// A producer ID that has never been issued. The coordinator takes it if it needs one.
        unused_producer_id: i64,
    },
    /// Adds partitions to the ongoing transaction, or starts one. The caller has checked that the partitions exist.
    AddPartitions {
        transactional_id: String,
        producer: TxnProducer,
        partitions: Vec<(String, i32)>,
        version: TransactionVersion,
    },
    /// Checks for a partition leader that the ongoing transaction includes the partitions (KIP-890).
    VerifyPartitions { transactional_id: String, producer: TxnProducer, partitions: Vec<(String, i32)> },
    /// Commits or aborts the ongoing transaction. The response has the producer for the next one.
    EndTxn {
        transactional_id: String,
        producer: TxnProducer,
        result: TxnResult,
        version: TransactionVersion,
        /// A producer ID that has never been issued, which version 2 needs if the epoch is at least `i16::MAX - 1`.
        /// Without it, such a request gets `COORDINATOR_LOAD_IN_PROGRESS`, as it does when Kafka is out of IDs.
        unused_producer_id: Option<i64>,
    },
    /// Describes one transactional ID (KIP-664).
    Describe { transactional_id: String },
    /// Lists the transactional IDs that match a filter.
    List(ListFilter),
}

impl TransactionRequest {
    /// Returns the transactional ID, which every request except `List` has.
    pub fn transactional_id(&self) -> Option<&str> {
        match self {
            Self::InitProducerId { transactional_id, .. }
            | Self::AddPartitions { transactional_id, .. }
            | Self::VerifyPartitions { transactional_id, .. }
            | Self::EndTxn { transactional_id, .. }
            | Self::Describe { transactional_id } => Some(transactional_id),
            Self::List(_) => None,
        }
    }

    /// Builds the response that fails the whole request with `error`.
    pub fn error_response(&self, error: ErrorCode) -> TransactionResponse {
        match self {
            Self::InitProducerId { .. } | Self::EndTxn { .. } => TransactionResponse::Producer(Err(error)),
            Self::AddPartitions { partitions, .. } | Self::VerifyPartitions { partitions, .. } => {
                TransactionResponse::Partitions(vec![error; partitions.len()])
            }
            Self::Describe { transactional_id } => {
                TransactionResponse::Describe(describe_error(transactional_id, error))
            }
            Self::List(_) => TransactionResponse::List(Err(error)),
        }
    }
}

/// The response to a [`TransactionRequest`].
///
/// A fenced producer always gets `PRODUCER_FENCED`. The caller replaces that code for older request versions (KIP-588).
#[derive(Clone, PartialEq, Debug)]
pub enum TransactionResponse {
    /// The response to `InitProducerId` and `EndTxn`.
    Producer(Result<TxnProducer, ErrorCode>),
    /// The response to `AddPartitions` and `VerifyPartitions`, with one code for each requested partition.
    Partitions(Vec<ErrorCode>),
    Describe(describe_transactions::TransactionState),
    List(Result<Vec<ListedTransaction>, ErrorCode>),
}

/// The command to write the markers of a prepared transaction.
///
/// The caller retries until every partition has its marker or the coordinator has resigned, and then calls
/// [`markers_written`](super::TransactionCoordinator::markers_written).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct WriteMarkers {
    pub transactional_id: String,
    /// The marker for each partition.
    pub marker: TxnMarker,
    /// The version whose epoch rule the partition leaders apply to the marker.
    pub version: TransactionVersion,
    /// The topics and partitions of the transaction. There is at least one.
    pub partitions: Vec<(String, i32)>,
}
