//! An identity with which the console connects to brokers, and what the brokers have shown to it.

use sakia_admin::metadata::ClusterMetadata;
use sakia_network::peer::PeerConnector;

use crate::brokers::BrokerClients;
use crate::cached::Cached;
use crate::groups::lag::GroupLags;

/// A user who has logged in, or the console itself. Nothing in it is shared with another user.
pub(crate) struct User {
    /// `None` for the console itself.
    pub(crate) name: Option<String>,
    pub(crate) clients: BrokerClients,
    pub(crate) metadata: Cached<ClusterMetadata>,
    pub(crate) lags: Cached<GroupLags>,
}

impl User {
    pub(crate) fn new(name: Option<String>, connector: PeerConnector) -> Self {
        Self { name, clients: BrokerClients::new(connector), metadata: Cached::default(), lags: Cached::default() }
    }

    /// Returns whether a broker has rejected the user's credentials.
    pub(crate) fn is_rejected(&self) -> bool {
        self.clients.connector().was_rejected()
    }
}
