//! A connection on its way to another shard.
//!
//! A connection is detached only between two requests, when all earlier responses have been sent. Its requests
//! therefore stay in order, and nothing is in flight on its socket.

use std::cell::{Cell, OnceCell, RefCell};
use std::rc::Rc;

use sakia_security::Principal;

use super::frames::ReceiveBuffer;
use super::placement::ConnectionLoad;
use super::{ClientSoftware, Connection, ConnectionLimits, ListenerInfo};
use crate::authentication::Session;
use crate::connection_quotas::ConnectionPermit;
use crate::transport::DetachedTransport;

/// An authenticated connection that belongs to no shard. Dropping it closes the connection.
pub struct DetachedConnection {
    transport: DetachedTransport,
    /// The bytes that have been received and not yet parsed.
    unparsed: ReceiveBuffer,
    principal: Principal,
    session: Option<Session>,
    listener: ListenerInfo,
    id: u64,
    client_software: OnceCell<ClientSoftware>,
    load: ConnectionLoad,
    permit: ConnectionPermit,
}

impl DetachedConnection {
    pub(crate) fn detach(connection: Connection, permit: ConnectionPermit) -> Self {
        assert!(connection.is_quiescent(), "a connection must not move before its responses have been sent");
        Self {
            transport: connection.transport.detach(),
            unparsed: connection.unparsed.into_inner(),
            principal: Rc::unwrap_or_clone(connection.principal),
            session: connection.session,
            listener: Rc::unwrap_or_clone(connection.listener),
            id: connection.id,
            client_software: Rc::unwrap_or_clone(connection.client_software),
            load: connection.load.into_inner(),
            permit,
        }
    }

    pub fn principal(&self) -> &Principal {
        &self.principal
    }

    /// Makes the connection belong to the current shard. Returns `None` if it was closed with its previous shard.
    pub(crate) fn attach(self, limits: ConnectionLimits) -> Option<(Connection, ConnectionPermit)> {
        let connection = Connection {
            unparsed: Cell::new(self.unparsed),
            session: self.session,
            client_software: Rc::new(self.client_software),
            load: RefCell::new(self.load),
            ..Connection::new(self.transport.attach()?, self.principal, Rc::new(self.listener), self.id, limits)
        };
        Some((connection, self.permit))
    }
}
