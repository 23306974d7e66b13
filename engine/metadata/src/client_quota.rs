//! The quotas of users and client IDs (KIP-13, KIP-55, KIP-546).

use std::collections::BTreeMap;

use sakia_protocol::binary::{binary_as, binary_enum, binary_struct};

/// The quotas of each entity that has any.
pub type ClientQuotas = BTreeMap<QuotaEntity, BTreeMap<QuotaKind, QuotaValue>>;

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum QuotaEntity {
    /// A user, with any client ID.
    User(EntityName),
    /// A client ID, with any user.
    ClientId(EntityName),
    /// A user and a client ID, in that order.
    UserAndClientId(EntityName, EntityName),
    Ip(EntityName),
}

impl QuotaEntity {
    /// The type of a user in the Kafka protocol.
    pub const USER: &'static str = "user";
    /// The type of a client ID in the Kafka protocol.
    pub const CLIENT_ID: &'static str = "client-id";
    /// The type of an IP address in the Kafka protocol.
    pub const IP: &'static str = "ip";

    /// Returns the type and the name of each component. The name of a default is `None`.
    pub fn components(&self) -> impl Iterator<Item = (&'static str, Option<&str>)> {
        let (first, second) = match self {
            Self::User(user) => ((Self::USER, user), None),
            Self::ClientId(client_id) => ((Self::CLIENT_ID, client_id), None),
            Self::UserAndClientId(user, client_id) => ((Self::USER, user), Some((Self::CLIENT_ID, client_id))),
            Self::Ip(address) => ((Self::IP, address), None),
        };
        std::iter::once(first).chain(second).map(|(entity_type, name)| match name {
            EntityName::Default => (entity_type, None),
            EntityName::Exact(name) => (entity_type, Some(name.as_str())),
        })
    }

    /// Returns the total size of the entity's names.
    pub fn name_bytes(&self) -> usize {
        self.components().filter_map(|(_, name)| name).map(str::len).sum()
    }
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum EntityName {
    /// Every name that has no quota of its own.
    Default,
    Exact(String),
}

/// What a quota limits. Each limit applies per node.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum QuotaKind {
    /// Bytes of produce requests per second.
    Produce,
    /// Bytes of fetch responses per second.
    Fetch,
    /// Request processing time, in percent of one thread.
    RequestTime,
    /// Partitions created or deleted per second (KIP-599).
    ControllerMutations,
    /// Bytes read from tiered storage per second. Kafka has no such quota.
    RemoteFetch,
    /// New connections of an IP address per second (KIP-612).
    ConnectionRate,
}

impl QuotaKind {
    pub const ALL: [Self; 6] = [
        Self::Produce,
        Self::Fetch,
        Self::RequestTime,
        Self::ControllerMutations,
        Self::RemoteFetch,
        Self::ConnectionRate,
    ];

    /// Returns the key of the quota in AlterClientQuotas.
    pub const fn key(self) -> &'static str {
        match self {
            Self::Produce => "producer_byte_rate",
            Self::Fetch => "consumer_byte_rate",
            Self::RequestTime => "request_percentage",
            Self::ControllerMutations => "controller_mutation_rate",
            Self::RemoteFetch => "remote_fetch_byte_rate",
            Self::ConnectionRate => "connection_creation_rate",
        }
    }

    pub fn from_key(key: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| kind.key() == key)
    }
}

/// The limit of a quota, which is a finite number. Its unit depends on the [`QuotaKind`].
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct QuotaValue(f64);

impl Eq for QuotaValue {}

impl QuotaValue {
    /// Returns `None` if `value` is infinite or not a number.
    pub fn new(value: f64) -> Option<Self> {
        value.is_finite().then_some(Self(value))
    }

    pub fn get(self) -> f64 {
        self.0
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct QuotaChange {
    pub entity: QuotaEntity,
    /// What the quota limits.
    pub kind: QuotaKind,
    /// The new limit. `None` removes the quota.
    pub value: Option<QuotaValue>,
}

impl QuotaChange {
    /// Applies the change. An entity without any quota is removed.
    pub fn apply_to(&self, quotas: &mut ClientQuotas) {
        let of_entity = quotas.entry(self.entity.clone()).or_default();
        match self.value {
            Some(value) => of_entity.insert(self.kind, value),
            None => of_entity.remove(&self.kind),
        };
        if of_entity.is_empty() {
            quotas.remove(&self.entity);
        }
    }
}

binary_struct!(QuotaChange { entity, kind, value });
binary_enum!(QuotaKind {
    Produce = 0,
    Fetch = 1,
    RequestTime = 2,
    ControllerMutations = 3,
    RemoteFetch = 4,
    ConnectionRate = 5,
});

binary_as!(QuotaValue => u64, |value| value.0.to_bits(), |bits| Self::new(f64::from_bits(bits)));
binary_enum!(EntityName { Default = 0, Exact(name) = 1 });
binary_enum!(QuotaEntity { User(user) = 0, ClientId(client) = 1, UserAndClientId(user, client) = 2, Ip(address) = 3 });
