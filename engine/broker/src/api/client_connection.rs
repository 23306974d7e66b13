//! What the handlers keep between the requests of one connection, and how that moves to another shard.

use std::cell::Cell;
use std::rc::Rc;

use sakia_io::now;
use sakia_network::connection::DetachedConnection;
use sakia_replica::fetch_session::{
    ConsumerSession, DetachedConsumerSession, DetachedReplicaSession, ReplicaSessionSlot,
};
use sakia_replica::share_fetch::ShareConnection;
use sakia_wal::relay::{LeaderSession, RelayConnection};

use super::ApiContext;
use super::client_zone::ConnectionZone;
use super::metering::{ConnectionMeter, LimitDetector};
use crate::quota::ConnectionThrottle;

#[derive(Default)]
pub struct ClientConnection {
    pub(super) replica_session: Rc<ReplicaSessionSlot>,
    /// The ID of the last consumer session that the connection has used. A fetch without a session does not change it.
    pub(super) fetch_session_id: Cell<i32>,
    /// The API version and the session of the last fetch, if that was retained. It does not move to another shard.
    pub(super) retained_fetch: Cell<Option<(i16, Box<ConsumerSession>)>>,
    pub(super) throttle: Rc<ConnectionThrottle>,
    pub(super) meter: Rc<ConnectionMeter>,
    pub(super) zone: ConnectionZone,
    pub(super) relay: Rc<RelayConnection>,
    pub(super) leader_session: LeaderSession,
    pub(super) share: ShareConnection,
}

/// A connection that another shard passes on, with the part of its state that its next requests cannot rebuild.
pub struct MovedConnection {
    connection: DetachedConnection,
    replica_session: Option<DetachedReplicaSession>,
    consumer_session: Option<DetachedConsumerSession>,
    limit_detector: LimitDetector,
    share: ShareConnection,
}

impl ClientConnection {
    /// Relayed batches keep their order through state that belongs to the shard (R36), so their connections stay.
    pub(super) fn is_movable(&self) -> bool {
        !self.relay.depends_on_shard() && !self.leader_session.is_open() && !self.replica_session.is_evicted()
    }

    /// Takes the connection's fetch sessions out of this shard. No request of the connection may be in flight.
    pub(super) fn detach(&self, context: &ApiContext, connection: DetachedConnection) -> MovedConnection {
        MovedConnection {
            replica_session: self.replica_session.detach(),
            consumer_session: context
                .fetch_sessions
                .borrow_mut()
                .detach(self.fetch_session_id.get(), connection.principal()),
            limit_detector: self.meter.take_detector(),
            share: self.share.take(),
            connection,
        }
    }
}

impl MovedConnection {
    /// Adds the connection's fetch sessions to this shard, and returns its state there.
    pub(crate) fn attach(self, context: &ApiContext) -> (DetachedConnection, Rc<ClientConnection>) {
        let meter = Rc::new(ConnectionMeter::with_detector(self.limit_detector));
        let state = ClientConnection { meter, share: self.share, ..ClientConnection::default() };
        if let Some(session) = self.replica_session {
            context.replica_sessions.borrow_mut().attach(&state.replica_session, session);
        }
        if let Some(session) = self.consumer_session {
            state.fetch_session_id.set(context.fetch_sessions.borrow_mut().attach(session, now()));
        }
        (self.connection, Rc::new(state))
    }
}
