//! Finds a broker for the requests that any broker can serve.

use std::cell::RefCell;

use sakia_admin::metadata::ClusterMetadata;
use sakia_admin::topology;

use super::{Address, BrokerError};

/// The number of brokers that one call tries. The next call goes on with others.
const ATTEMPTS_MAX: usize = 3;

/// The failure of the last broker that was tried. The `Display` output is a sentence.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("No broker responds. The last attempt was at {}: {error}.", topology::address(&.address.0, .address.1))]
pub(crate) struct NoBroker {
    address: Address,
    error: BrokerError,
}

/// The configured brokers, and those that the cluster has named since.
pub(crate) struct BootstrapServers {
    configured: Vec<Address>,
    /// A broker that fails moves to the back.
    queue: RefCell<Vec<Address>>,
}

impl BootstrapServers {
    pub(crate) fn new(configured: Vec<Address>) -> Self {
        Self { queue: RefCell::new(configured.clone()), configured }
    }

    /// Runs `operation` on one broker after another, until it succeeds.
    pub(crate) async fn on_any<T>(
        &self,
        operation: impl AsyncFn(&Address) -> Result<T, BrokerError>,
    ) -> Result<T, NoBroker> {
        let mut failure = NoBroker { address: Address::default(), error: BrokerError::NotRegistered };
        for address in self.candidates() {
            match operation(&address).await {
                Ok(value) => return Ok(value),
                Err(error) => {
                    self.demote(&address);
                    failure = NoBroker { address, error };
                }
            }
        }
        Err(failure)
    }

    /// Returns the addresses to try. They include a configured one, because the advertised ones may be unreachable.
    fn candidates(&self) -> Vec<Address> {
        let queue = self.queue.borrow();
        let mut candidates: Vec<Address> = queue.iter().take(ATTEMPTS_MAX).cloned().collect();
        if let Some(configured) = queue.iter().find(|address| self.configured.contains(address))
            && !candidates.contains(configured)
        {
            // It goes second, because only two attempts fit into a login's deadline, `auth::BROKERS_TIMEOUT`.
            candidates[1] = configured.clone();
        }
        candidates
    }

    /// Prefers all other brokers to this one.
    pub(crate) fn demote(&self, address: &Address) {
        self.queue.borrow_mut().sort_by_key(|other| other == address);
    }

    /// Adds the live brokers of the cluster, and forgets the others unless they are configured.
    pub(crate) fn update(&self, metadata: &ClusterMetadata) {
        let live = metadata.brokers.values().filter(|broker| !broker.is_fenced);
        let live: Vec<Address> = live.map(|broker| (broker.host.clone(), broker.port)).collect();
        let mut queue = self.queue.borrow_mut();
        queue.retain(|address| live.contains(address) || self.configured.contains(address));
        for address in &live {
            if !queue.contains(address) {
                queue.push(address.clone());
            }
        }
        // Only an advertised address can be demoted for what its broker reports.
        queue.sort_by_key(|address| !live.contains(address));
    }

    pub(crate) fn contains(&self, address: &Address) -> bool {
        self.queue.borrow().contains(address)
    }
}

#[cfg(test)]
mod tests {
    use sakia_admin::metadata::BrokerMetadata;
    use sakia_protocol::ids::BrokerId;

    use super::*;

    #[test]
    fn configured_address_is_tried_after_the_first_advertised_one() {
        let servers = BootstrapServers::new(vec![("service".to_owned(), 9092)]);
        let broker = |id| (BrokerId::new(id), BrokerMetadata { host: format!("pod-{id}"), ..Default::default() });
        servers.update(&ClusterMetadata { brokers: (0..90).map(broker).collect(), ..Default::default() });
        let hosts: Vec<String> = servers.candidates().into_iter().map(|(host, _)| host).collect();
        assert_eq!(hosts, ["pod-0", "service", "pod-2"]);
    }
}
