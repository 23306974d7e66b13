//! Connections from one shard to the brokers of the cluster, including this broker.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use sakia_io::TaskPriority;
use sakia_metrics::Counter;
use sakia_network::peer::{PEER_RESPONSE_BYTES_MAX, PeerAddress, PeerClient};
use sakia_protocol::ids::BrokerId;

use super::ReplicaManager;

/// At most one client per registered broker.
///
/// A connection delivers responses in order. Requests that can wait for each other therefore need separate pools.
pub struct PeerPool {
    client_id: String,
    priority: TaskPriority,
    sent_bytes: Option<Counter>,
    clients: RefCell<BTreeMap<BrokerId, Rc<PeerClient>>>,
}

impl PeerPool {
    pub fn new(client_id: String, priority: TaskPriority) -> Self {
        Self { client_id, priority, sent_bytes: None, clients: RefCell::default() }
    }

    /// Adds the size of each request to `sent_bytes`.
    #[must_use]
    pub fn with_sent_bytes_counter(self, sent_bytes: Counter) -> Self {
        Self { sent_bytes: Some(sent_bytes), ..self }
    }

    /// Returns the client for the broker's current address, or `None` if the broker is not registered.
    pub fn client(&self, replicas: &ReplicaManager, broker: BrokerId) -> Option<Rc<PeerClient>> {
        let (host, port) = replicas.metadata().peer_address(broker)?;
        let mut clients = self.clients.borrow_mut();
        if let Some(client) = clients.get(&broker)
            && (&client.address().host, client.address().port) == (&host, port)
        {
            return Some(client.clone());
        }
        replicas.with_image(|image| clients.retain(|id, _| image.brokers.contains_key(id)));
        let client_id = self.client_id.clone();
        let address = PeerAddress { host, port, client_id, max_response_bytes: PEER_RESPONSE_BYTES_MAX };
        let mut client = replicas.inter_broker.client(address, self.priority);
        if let Some(sent_bytes) = &self.sent_bytes {
            client = client.with_sent_bytes_counter(sent_bytes.clone());
        }
        let client = Rc::new(client);
        clients.insert(broker, client.clone());
        Some(client)
    }
}
