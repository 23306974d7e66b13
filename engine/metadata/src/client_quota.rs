//! The quotas of users and client IDs (KIP-13, KIP-55, KIP-546).

use std::collections::BTreeMap;

/// The quotas of each entity that has any.
pub type ClientQuotas = BTreeMap<QuotaEntity, BTreeMap<QuotaKind, QuotaValue>>;

/// The subject of a quota.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum QuotaEntity {
    /// A user, with any client ID.
    User(EntityName),
    /// A client ID, with any user.
    ClientId(EntityName),
    /// A user and a client ID, in that order.
    UserAndClientId(EntityName, EntityName),
    /// An IP address.
    Ip(EntityName),
}

/// One component of a [`QuotaEntity`].
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum EntityName {
    /// Every name that has no quota of its own.
    Default,
    /// One name.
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
    /// All kinds.
    pub const ALL: [Self; 6] = [
        Self::Produce,
        Self::Fetch,
        Self::RequestTime,
        Self::ControllerMutations,
        Self::RemoteFetch,
        Self::ConnectionRate,
    ];

    /// Returns the key of the quota in AlterClientQuotas.
    #[must_use]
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

    /// Looks up a kind by its key.
    #[must_use]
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
    #[must_use]
    pub fn new(value: f64) -> Option<Self> {
        value.is_finite().then_some(Self(value))
    }

    /// Returns the limit.
    #[must_use]
    pub fn get(self) -> f64 {
        self.0
    }
}
