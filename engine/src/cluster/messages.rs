//! Requests to the control thread, and the updates that it sends to the shards and the combiner.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use sakia_controller::command::NewRun;
use sakia_io::Reply;
use sakia_metadata::{Event, Image};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::{BrokerEpoch, BrokerId, MetadataIndex, PartitionKey, Uuid};
use sakia_replication::IsrProposal;

/// An update from the control thread to every shard.
///
/// Updates share the shard's mailbox with partition requests, because their relative order matters.
pub enum ClusterUpdate {
    /// Replaces the shard's metadata image.
    Image { index: MetadataIndex, image: Arc<Image> },
    /// Applies metadata events to the shard's image.
    Delta { index: MetadataIndex, events: Arc<[Event]> },
    /// Stops accepting produce requests before leadership moves away. Responds once every appended record is committed,
    /// so that the next leader also has the records produced with `acks=1`.
    HandOver { reply: Reply<()> },
    /// Accepts produce requests again after a `HandOver`.
    Resume,
}

/// An update from the control thread to the combiner.
pub enum CombinerUpdate {
    /// The broker has registered, and new WAL objects are named after this registration. `remembered` is the cluster
    /// incarnation, if any, for which the log directory holds metadata that the controller has lost.
    Registered { broker_epoch: BrokerEpoch, incarnation: Uuid, remembered: Option<Uuid> },
    /// The brokers that are now active. Each deletes its own expired objects, and one deletes those of the rest (R23).
    Active(BTreeSet<BrokerId>),
}

/// What the control shard is told or asked.
pub enum ControlMessage {
    /// Propose ISR changes. What is taken shows as a metadata event; the codes say what was refused or is unknown.
    AlterPartition { proposals: Vec<(PartitionKey, IsrProposal)>, reply: Reply<Vec<(PartitionKey, ErrorCode)>> },
    /// Propose that a leader's run begins at that place. What is taken shows as a metadata event.
    OpenRun { place: RunPlace, run: NewRun, reply: Reply<ErrorCode> },
    /// Ask whether the objects of this registration's gapless stream may be deleted below a number (R16).
    StreamFloor { broker_epoch: BrokerEpoch, floor: u64, reply: Reply<ErrorCode> },
    /// Send a request to the controller as it was received; the answer is the response body's frame.
    Forward { frame: Bytes, limit: Duration, reply: Reply<Option<Bytes>> },
    /// Create a topic because a client asked for it.
    AutoCreate { names: Vec<String>, reply: Reply<Vec<(String, ErrorCode)>> },
    /// Somebody else's object stands where this registration's next one belongs: its stream is over (R13).
    StreamOver { broker_epoch: BrokerEpoch },
    /// A log lacks what it held when its last run ended: this registration was taken for a clean return (R3).
    LogLost { broker_epoch: BrokerEpoch },
    /// A fresh producer id.
    ProducerId { reply: Reply<Result<i64, ErrorCode>> },
    /// Stop cleanly: tell the controller, then end.
    Stop { reply: Reply<()> },
}

/// The next place in a broker's gapless stream.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RunPlace {
    /// Number of the bucket that it lies in.
    pub bucket: u8,
    /// Which process of the broker writes the stream.
    pub broker_epoch: BrokerEpoch,
    /// In whose names it lies.
    pub incarnation: Uuid,
    /// Number of the next object.
    pub first_object: u64,
}
