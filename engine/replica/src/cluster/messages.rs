//! Requests to the control thread, and the updates that it sends to the shards and the combiner.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use sakia_config::BrokerConfig;
use sakia_controller::command::{FailedReplica, NewWalEpoch};
use sakia_io::{Instant, OneshotSender};
use sakia_metadata::{Event, Image};
use sakia_network::connection::Request;
use sakia_network::forwarded_client::ForwardedClient;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::{BrokerEpoch, BrokerId, MetadataIndex, TopicIdPartition, Uuid};
use sakia_protocol::messages::create_topics::CreatableTopic;
use sakia_protocol::messages::describe_controllers::DescribedController;
use sakia_replication::IsrProposal;

use super::placement::messages::{MoveError, PlacementUpdate};
use crate::placement::{Placement, ShardId};
use crate::shard::CutOff;

/// An update from the control thread to every shard.
///
/// Updates share the shard's mailbox with partition requests, because their relative order matters.
pub enum ClusterUpdate {
    /// Replaces the shard's metadata image.
    Image { index: MetadataIndex, image: Arc<Image> },
    /// Applies metadata events to the shard's image.
    Delta { index: MetadataIndex, events: Arc<[Event]> },
    /// Responds at once, which shows that the shard's image includes all earlier updates.
    Barrier { reply: OneshotSender<()> },
    /// Stops accepting produce requests before leadership moves away. Responds once every appended record is committed,
    /// so that the next leader also has the records produced with `acks=1`.
    PauseAndDrain { reply: OneshotSender<()> },
    /// Accepts produce requests again after [`ClusterUpdate::PauseAndDrain`].
    Resume,
    /// Responds whether the shard's disk operations have made progress since the previous check. `unfenced_at` is when
    /// the broker sent the last heartbeat that found it unfenced, and `cut_off` is set while it has lost the cluster.
    CheckProgress {
        unfenced_at: Option<Instant>,
        is_heartbeat_failing: bool,
        cut_off: Option<Arc<CutOff>>,
        reply: OneshotSender<bool>,
    },
    /// Places or moves partitions.
    Placement(PlacementUpdate),
}

pub enum CombinerUpdate {
    /// The broker has registered, and new WAL objects are named after this registration. `lost_incarnation` is the
    /// cluster incarnation, if any, for which the log directory holds metadata that the controller has lost.
    Registered { broker_epoch: BrokerEpoch, incarnation: Uuid, lost_incarnation: Option<Uuid> },
    /// The brokers that are now active. Each deletes its own expired objects, and one deletes those of the rest (R23).
    ActiveBrokers(BTreeSet<BrokerId>),
    /// A dynamic config of the broker has changed.
    Config(Arc<BrokerConfig>),
    /// The shard that owns each partition.
    Placement(Placement),
}

/// The client that causes topics to be created. The controller applies its permissions and its quota.
pub struct TopicRequester {
    pub client: ForwardedClient,
    pub client_id: Option<String>,
}

impl TopicRequester {
    pub fn of(request: &Request) -> Self {
        Self { client: ForwardedClient::of(request), client_id: request.client_id.as_deref().map(str::to_owned) }
    }
}

/// A request to the broker's control thread.
pub enum ControlMessage {
    /// Proposes ISR changes to the controller. Accepted changes arrive as metadata events, and the error codes identify
    /// the proposals that were rejected or whose outcome is unknown.
    AlterPartition {
        proposals: Vec<(TopicIdPartition, IsrProposal)>,
        reply: OneshotSender<Vec<(TopicIdPartition, ErrorCode)>>,
    },
    /// Proposes a WAL epoch that starts at `position` (R14). An accepted epoch arrives as a metadata event.
    OpenWalEpoch { position: WalStreamPosition, wal_epoch: NewWalEpoch, reply: OneshotSender<ErrorCode> },
    /// Requests permission to delete the objects numbered below `floor` from a sequenced WAL stream (R16). A new
    /// `stream_epoch` replaces the stream of the registration with `broker_epoch` (R31).
    SetStreamFloor {
        broker_epoch: BrokerEpoch,
        /// Identifies the stream.
        stream_epoch: BrokerEpoch,
        floor: u64,
        reply: OneshotSender<ErrorCode>,
    },
    /// Forwards a client's request frame unchanged to the controller. Responds with the response frame once the
    /// shards see its change, or with `None` if the request failed or timed out.
    Forward { frame: Bytes, client: ForwardedClient, timeout: Duration, reply: OneshotSender<Option<Bytes>> },
    /// Asks every voter for its configs and its metrics.
    DescribeControllers { reply: OneshotSender<Vec<DescribedController>> },
    /// Creates those of the named topics that do not exist, and responds with an error code for each name. Internal
    /// topics are created in the broker's name, and the others in that of `requester`.
    AutoCreateTopics {
        names: Vec<String>,
        requester: Option<TopicRequester>,
        reply: OneshotSender<Vec<(String, ErrorCode)>>,
    },
    /// Like `AutoCreateTopics`, for topics that do not get the broker's defaults.
    CreateTopics {
        topics: Vec<CreatableTopic>,
        requester: Option<TopicRequester>,
        reply: OneshotSender<Vec<(String, ErrorCode)>>,
    },
    /// Reports that a WAL stream of `broker_epoch` has been fenced: another writer's object occupies the
    /// key of its next object. The broker obtains a new epoch (R13).
    StreamFenced { broker_epoch: BrokerEpoch },
    /// Reports that a log has lost data although `broker_epoch` was registered as a clean restart. The broker registers
    /// again as an unclean restart (R3).
    LogLost { broker_epoch: BrokerEpoch },
    /// Reports replicas that are offline or lost, and responds when the attempt has ended. Accepted reports arrive as
    /// metadata events.
    FailReplicas { broker_epoch: BrokerEpoch, replicas: Vec<FailedReplica>, reply: OneshotSender<()> },
    /// Reports that a leader with an open WAL epoch cannot continue. The broker obtains a new epoch, so that a
    /// successor can seal the stream (R15).
    AbandonWalEpoch { broker_epoch: BrokerEpoch },
    /// Reports that a broker from which this one fetches has become unreachable, or reachable again.
    Reachability { leader: BrokerId, is_reachable: bool },
    /// Requests an unused producer ID.
    GenerateProducerId { reply: OneshotSender<Result<i64, ErrorCode>> },
    /// Moves a partition to another shard, and responds with the time for which its appends were paused.
    MovePartition { key: TopicIdPartition, to: ShardId, reply: OneshotSender<Result<Duration, MoveError>> },
    /// Performs a controlled shutdown, and responds when it has completed or timed out.
    Shutdown { reply: OneshotSender<()> },
}

/// The position of the next object in a broker's sequenced WAL stream.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct WalStreamPosition {
    /// The index of the bucket that holds the stream.
    pub bucket: u8,
    pub stream_epoch: BrokerEpoch,
    /// The cluster incarnation, which is part of the stream's object keys.
    pub incarnation: Uuid,
    /// The sequence number of the next object.
    pub first_object: u64,
}
