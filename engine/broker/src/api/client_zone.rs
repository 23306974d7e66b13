//! Determines the zone of a client.
//!
//! The first of these sources that names a zone applies: the `client.rack` of the request, `az=ZONE` in the client ID,
//! and the range of `client.zone.address.ranges` that contains the client's address. A name that is no broker's
//! `broker.rack` may be a mistake, so such a client is reported, and its traffic is not billed as crossing zones.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use sakia_config::ZoneRanges;
use sakia_io::{LogRateLimiter, now};
use sakia_metrics::label_value;
use sakia_network::connection::Request;
use sakia_remote::cost::ZoneRelation;
use sakia_replica::partition::relay_route::ProduceRoute;
use sakia_replica::replica_manager::ReplicaManager;
use tracing::warn;

/// How often a shard reports each zone name that no broker has.
const WARNING_INTERVAL: Duration = Duration::from_mins(10);

/// What precedes the zone in a client ID.
const ZONE_KEY: &str = "az=";

/// The zone of the client that has sent a request.
pub(super) struct ClientZone {
    pub(super) name: Option<Arc<str>>,
    /// Where the client is, relative to this broker.
    pub(super) relation: ZoneRelation,
}

/// The zone names of a connection's earlier requests, which later ones almost always repeat.
#[derive(Default)]
pub(super) struct ConnectionZone {
    rack: RefCell<Option<Arc<str>>>,
    inferred: RefCell<Option<InferredZone>>,
    direct_route: RefCell<Option<Arc<ProduceRoute>>>,
    is_relayed: bool,
}

/// The zone of requests without `client.rack`, and the inputs that can change while a connection is open.
struct InferredZone {
    name: Option<Arc<str>>,
    client_id: Option<Rc<str>>,
    ranges: Arc<ZoneRanges>,
}

impl ConnectionZone {
    /// Returns the state for a request from a relay. Its client has no zone, so the request is not relayed again.
    pub(super) fn relayed() -> Self {
        Self { is_relayed: true, ..Self::default() }
    }

    fn declared(&self, rack: &str) -> Arc<str> {
        let mut cached = self.rack.borrow_mut();
        cached.take_if(|cached| **cached != *rack);
        cached.get_or_insert_with(|| rack.into()).clone()
    }

    fn inferred(&self, request: &Request, ranges: &Arc<ZoneRanges>) -> Option<Arc<str>> {
        let mut cached = self.inferred.borrow_mut();
        cached.take_if(|cached| cached.client_id != request.client_id || !Arc::ptr_eq(&cached.ranges, ranges));
        let infer = || {
            let from_client_id = request.client_id.as_deref().and_then(zone_in_client_id);
            let name = from_client_id.or_else(|| ranges.zone_of(request.peer.ip())).map(Arc::from);
            InferredZone { name, client_id: request.client_id.clone(), ranges: ranges.clone() }
        };
        cached.get_or_insert_with(infer).name.clone()
    }
}

/// Determines the zones of one shard's clients.
pub(super) struct ZoneResolver {
    replicas: Rc<ReplicaManager>,
    warnings: LogRateLimiter<Arc<str>>,
}

impl ZoneResolver {
    pub(super) fn new(replicas: Rc<ReplicaManager>) -> Self {
        Self { replicas, warnings: LogRateLimiter::new(WARNING_INTERVAL) }
    }

    /// Returns the zone of a request's client. `rack` is the request's `client.rack`, which is empty if it has none.
    pub(super) fn resolve(&self, connection: &ConnectionZone, request: &Request, rack: &str) -> ClientZone {
        let name = if connection.is_relayed {
            None
        } else if rack.is_empty() {
            connection.inferred(request, &self.replicas.current_config().zone_ranges)
        } else {
            Some(connection.declared(rack))
        };
        let relation = name.as_ref().map_or(ZoneRelation::Unknown, |zone| self.relation_to(zone, request));
        ClientZone { name, relation }
    }

    /// Returns the zone whose relays Metadata names to a request's client. Admin clients see the true leaders.
    pub(super) fn relay_zone(&self, connection: &ConnectionZone, request: &Request) -> Option<Arc<str>> {
        if request.client_id.as_deref().is_some_and(is_admin_client) {
            return None;
        }
        connection.inferred(request, &self.replicas.current_config().zone_ranges)
    }

    /// Returns the route of a produce request that a client in another zone has sent itself, unless it is an admin
    /// client. The requests of a connection share it for as long as their zone stays the same.
    pub(super) fn direct_route(&self, connection: &ConnectionZone, request: &Request) -> Option<Arc<ProduceRoute>> {
        let zone = self.relay_zone(connection, request)?;
        let mut cached = connection.direct_route.borrow_mut();
        cached.take_if(|route| !matches!(&**route, ProduceRoute::Direct { zone: known, .. } if *known == zone));
        let new_route = || Arc::new(ProduceRoute::Direct { zone, listener: request.listener.name.clone() });
        Some(cached.get_or_insert_with(new_route).clone())
    }

    fn relation_to(&self, zone: &Arc<str>, request: &Request) -> ZoneRelation {
        let Some(own_zone) = &self.replicas.config.rack else { return ZoneRelation::Unknown };
        if **own_zone == **zone {
            return ZoneRelation::Same;
        }
        if self.replicas.with_image(|image| image.brokers.values().any(|it| it.rack.as_deref() == Some(zone))) {
            return ZoneRelation::Other;
        }
        if self.warnings.record_for(zone.clone(), 1, now().as_duration()).is_some() {
            warn!(
                zone = &*label_value(Some(zone.as_bytes())),
                client_id = &*label_value(request.client_id.as_deref().map(str::as_bytes)),
                peer = %request.peer,
                "no broker is in a client's zone, so the client reads from leaders and its traffic is not billed. \
                 Check that client.rack, az= in the client ID or client.zone.address.ranges names a broker.rack"
            );
        }
        ZoneRelation::Unknown
    }
}

/// Returns whether a client ID is that of an admin client.
///
/// The Java client calls itself `adminclient-N`, and Kafka Streams and Connect append `-admin` to their own IDs.
fn is_admin_client(client_id: &str) -> bool {
    client_id.starts_with("adminclient")
        || client_id.ends_with("-admin")
        || ["sakia-tool", "sakia-console", "sakia-selftest"].contains(&client_id)
}

/// Returns the value of `az=` in a client ID.
///
/// This covers `warpstream_az=`, `ws_az=`, `automq_az=` and `diskless_az=`. Those conventions allow further fields
/// after the zone, which they separate with a comma, an ampersand or a space.
fn zone_in_client_id(client_id: &str) -> Option<&str> {
    let mut starts = client_id.rmatch_indices(ZONE_KEY).map(|(start, _)| start);
    let start = starts.find(|start| !client_id[..*start].ends_with(char::is_alphanumeric))?;
    client_id[start + ZONE_KEY.len()..].split([',', '&', ' ']).next().filter(|zone| !zone.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_id_names_a_zone_in_each_vendors_convention() {
        for client_id in [
            "az=use1-az1",
            "billing,az=use1-az1",
            "billing-az=use1-az1",
            "billing,ws_az=use1-az1",
            "warpstream_az=use1-az1,ws_pt=proxy-produce",
            "automq_type=producer&automq_az=use1-az1&billing",
            "billing, diskless_az=use1-az1 topaz=blue",
            "billing,az=use1-az1,-StreamThread-1-consumer",
        ] {
            assert_eq!(zone_in_client_id(client_id), Some("use1-az1"), "{client_id}");
        }
        for client_id in ["", "billing", "az", "billing,az=", "az=,billing", "topaz=blue", "é,quizaz=1"] {
            assert_eq!(zone_in_client_id(client_id), None, "{client_id}");
        }
    }
}
