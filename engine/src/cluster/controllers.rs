//! The controllers as a broker knows them: it speaks to one, and turns to the next when that one is not active or not there.
//!
//! Path: everything that the control shard asks → here → the present controller's connections.
//!
//! Invariant: with one controller nothing is ever left: its connections pause by themselves.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use sakia_config::{Settings, Voter};
use sakia_io::sync::select::{Either, either};
use sakia_io::{Class, Signal};
use sakia_network::peer::{Peer, PeerAddress, RpcError};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::api::{ApiKey, Request};
use sakia_protocol::codec::{Decode, Reader, decode_exact};
use sakia_protocol::header::{LENGTH_BYTES, decode_response_header};
use sakia_protocol::messages::allocate_producer_ids::AllocateProducerIdsResponse;
use sakia_protocol::messages::alter_partition::AlterPartitionResponse;
use sakia_protocol::messages::broker_heartbeat::BrokerHeartbeatResponse;
use sakia_protocol::messages::broker_registration::BrokerRegistrationResponse;
use sakia_protocol::messages::create_partitions::CreatePartitionsResponse;
use sakia_protocol::messages::create_topics::CreateTopicsResponse;
use sakia_protocol::messages::delete_topics::DeleteTopicsResponse;
use sakia_protocol::messages::describe_quorum::DescribeQuorumResponse;
use sakia_protocol::messages::elect_leaders::ElectLeadersResponse;
use sakia_protocol::messages::incremental_alter_configs::IncrementalAlterConfigsResponse;
use sakia_protocol::messages::metadata_stream::MetadataStreamResponse;
use sakia_protocol::messages::open_run::OpenRunResponse;
use sakia_protocol::messages::stream_floor::StreamFloorResponse;

use crate::cluster::session::EAGER_HEARTBEAT;

/// Pause before a request goes round all controllers once more: none of them is active yet.
pub(super) const ELSEWHERE_PAUSE: Duration = Duration::from_millis(100);

/// Largest answer to anything else a broker asks the controller.
const ADMIN_ANSWER_BYTES_MAX: usize = 64 << 20;

/// Largest answer that a broker takes from the controller: the image of the largest cluster fits
/// (`CLUSTER_PARTITIONS_MAX` partitions, about 100 MB). A larger one breaks the connection.
const CONTROLLER_ANSWER_BYTES_MAX: usize = 512 << 20;

/// Connections that do not delay each other.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Line {
    /// For registration and heartbeats alone: nothing may delay them.
    Session,
    /// For the long poll of metadata.
    Stream,
    /// For requests of clients.
    Admin,
    /// For what shards need.
    Internal,
}

/// One controller.
struct Lines {
    session: Peer,
    stream: Peer,
    admin: Peer,
    internal: Peer,
}

impl Lines {
    fn new(settings: &Settings, voter: &Voter) -> Self {
        let address = PeerAddress {
            host: voter.host.clone(),
            port: voter.port,
            client_id: format!("broker-{}", settings.node_id),
            answer_bytes_max: CONTROLLER_ANSWER_BYTES_MAX,
        };
        let admin = PeerAddress { answer_bytes_max: ADMIN_ANSWER_BYTES_MAX, ..address.clone() };
        let peer = |address: &PeerAddress| Peer::new(address.clone(), Class::Foreground);
        Self { session: peer(&admin), stream: peer(&address), admin: peer(&admin), internal: peer(&admin) }
    }

    fn peer(&self, line: Line) -> &Peer {
        match line {
            Line::Session => &self.session,
            Line::Stream => &self.stream,
            Line::Admin => &self.admin,
            Line::Internal => &self.internal,
        }
    }
}

/// The controller that is spoken to.
#[derive(Clone)]
struct Present {
    number: usize,
    lines: Rc<Lines>,
    /// Raised for ever once the broker has turned to another.
    left: Signal,
}

/// All controllers.
pub(super) struct Controllers {
    all: Vec<Rc<Lines>>,
    present: RefCell<Present>,
    /// How often one was left since one has answered.
    left: Cell<usize>,
}

impl Controllers {
    pub(super) fn new(settings: &Settings) -> Self {
        let all: Vec<Rc<Lines>> = settings.voters.iter().map(|voter| Rc::new(Lines::new(settings, voter))).collect();
        let first = all.first().expect("settings without a controller are refused").clone();
        let present = RefCell::new(Present { number: 0, lines: first, left: Signal::new() });
        Self { all, present, left: Cell::new(0) }
    }

    /// Asks the present controller. One that does not lead, or is gone, is left.
    ///
    /// # Errors
    /// As `Peer::call`; `Disconnected` too when the broker has turned to another controller, as the old one may never answer.
    pub(super) async fn call<R>(
        &self,
        line: Line,
        request: &R,
        version: i16,
        limit: Duration,
    ) -> Result<R::Response, RpcError>
    where
        R: Request,
        R::Response: Answer,
    {
        let present = self.present.borrow().clone();
        let asked = present.lines.peer(line).call(request, version, limit);
        let answer = self.unless_left(&present, asked).await;
        self.judge(&present, line, answer.as_ref().map(Answer::is_elsewhere));
        answer
    }

    /// Sends a client's request on, as `Peer::forward`.
    ///
    /// # Errors
    /// As `call`.
    pub(super) async fn forward(&self, request: Bytes, limit: Duration) -> Result<Forwarded, RpcError> {
        let present = self.present.borrow().clone();
        let key = request.first_chunk::<4>().copied().unwrap_or_default();
        let answer = self.unless_left(&present, present.lines.admin.forward(request, limit)).await;
        let is_elsewhere = answer.as_ref().map(|frame| read_elsewhere(key, frame).unwrap_or(false));
        self.judge(&present, Line::Admin, is_elsewhere);
        let is_asked_again = matches!(is_elsewhere, Ok(true)) && self.all.len() > 1;
        Ok(if is_asked_again { Forwarded::Elsewhere } else { Forwarded::Answer(answer?) })
    }

    /// The pause before the next attempt: short while there is another controller that was not asked yet.
    pub(super) fn pause(&self, usual: Duration) -> Duration {
        let is_round_over = self.left.get().is_multiple_of(self.all.len());
        if is_round_over { usual } else { usual.min(EAGER_HEARTBEAT) }
    }

    async fn unless_left<T>(
        &self,
        present: &Present,
        asked: impl Future<Output = Result<T, RpcError>>,
    ) -> Result<T, RpcError> {
        match either(asked, present.left.wait()).await {
            Either::Left(answer) => answer,
            Either::Right(()) => {
                // Whoever else waits is to know it too.
                present.left.raise();
                let PeerAddress { host, port, .. } = present.lines.session.address().clone();
                Err(RpcError::Disconnected { host, port })
            }
        }
    }

    fn judge(&self, present: &Present, line: Line, is_elsewhere: Result<bool, &RpcError>) {
        let is_over = match is_elsewhere {
            Ok(is_elsewhere) => is_elsewhere,
            Err(RpcError::Unreachable { .. } | RpcError::Disconnected { .. }) => true,
            // Anything else may take long for reasons of its own.
            Err(RpcError::TimedOut { .. }) => line == Line::Session,
            Err(RpcError::Malformed { .. }) => false,
        };
        if !is_over {
            self.left.set(0);
        } else if self.all.len() > 1 && !present.left.is_raised() {
            self.left.set(self.left.get() + 1);
            present.left.raise();
            let number = (present.number + 1) % self.all.len();
            let lines = self.all.get(number).expect("numbers stay below the count").clone();
            *self.present.borrow_mut() = Present { number, lines, left: Signal::new() };
        }
    }
}

/// What became of a client's request.
pub(super) enum Forwarded {
    /// The frame of the answer.
    Answer(Bytes),
    /// Nothing: that controller is not the active one. The next is asked from now on.
    Elsewhere,
}

/// Answers that tell whether the controller is the active one.
pub(super) trait Answer {
    /// Whether it is not, and so has done nothing.
    fn is_elsewhere(&self) -> bool;
}

const NOT_CONTROLLER: i16 = ErrorCode::NotController.code();

macro_rules! answers {
    ($($response:ident $(of $items:ident)?;)*) => {
        $(
            impl Answer for $response {
                fn is_elsewhere(&self) -> bool {
                    answers!(@ self $($items)?)
                }
            }
        )*
    };
    (@ $answer:ident) => { $answer.error_code == NOT_CONTROLLER };
    (@ $answer:ident $items:ident) => {
        !$answer.$items.is_empty() && $answer.$items.iter().all(|item| item.error_code == NOT_CONTROLLER)
    };
}

answers! {
    BrokerRegistrationResponse;
    BrokerHeartbeatResponse;
    MetadataStreamResponse;
    AlterPartitionResponse;
    AllocateProducerIdsResponse;
    OpenRunResponse;
    StreamFloorResponse;
    DescribeQuorumResponse;
    CreateTopicsResponse of topics;
    DeleteTopicsResponse of responses;
    CreatePartitionsResponse of results;
    IncrementalAlterConfigsResponse of responses;
}

impl Answer for ElectLeadersResponse {
    fn is_elsewhere(&self) -> bool {
        // Version 0 says it for each partition only.
        let mut rows = self.replica_election_results.iter().flat_map(|topic| &topic.partition_result);
        self.error_code == NOT_CONTROLLER || rows.any(|row| row.error_code == NOT_CONTROLLER)
    }
}

/// Reads that out of the frame that answers a client's request, whose first bytes are its key and version.
fn read_elsewhere([k0, k1, v0, v1]: [u8; 4], frame: &Bytes) -> Option<bool> {
    fn read<A: Decode + Answer>(body: &Bytes, version: i16) -> Option<bool> {
        decode_exact::<A>(body, version).ok().map(|answer| answer.is_elsewhere())
    }
    let (key, version) = (ApiKey::from_wire(i16::from_be_bytes([k0, k1]))?, i16::from_be_bytes([v0, v1]));
    let answer = frame.slice(LENGTH_BYTES.min(frame.len())..);
    let mut reader = Reader::new(&answer);
    decode_response_header(&mut reader, key, version).ok()?;
    let body = answer.slice(reader.position()..);
    match key {
        ApiKey::CreateTopics => read::<CreateTopicsResponse>(&body, version),
        ApiKey::DeleteTopics => read::<DeleteTopicsResponse>(&body, version),
        ApiKey::CreatePartitions => read::<CreatePartitionsResponse>(&body, version),
        ApiKey::DescribeQuorum => read::<DescribeQuorumResponse>(&body, version),
        ApiKey::ElectLeaders => read::<ElectLeadersResponse>(&body, version),
        ApiKey::IncrementalAlterConfigs => read::<IncrementalAlterConfigsResponse>(&body, version),
        _ => None,
    }
}
