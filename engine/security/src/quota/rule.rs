//! Finds the quota that applies to a client, by Kafka's order of precedence.

use std::net::IpAddr;

use sakia_metadata::client_quota::{ClientQuotas, EntityName, QuotaEntity, QuotaKind};

/// The configured quota that applies to a client.
pub(super) struct QuotaRule {
    pub(super) limit: f64,
    /// Whether each user has a quota of this size, rather than all users together.
    pub(super) is_per_user: bool,
    /// How the rule matches the client ID or the address. `None` means that all client IDs share the quota.
    pub(super) client: Option<EntityName>,
}

impl QuotaRule {
    /// Returns the most specific rule for a user and client ID.
    pub(super) fn for_client(quotas: &ClientQuotas, kind: QuotaKind, user: &str, client_id: &str) -> Option<Self> {
        let user = || EntityName::Exact(user.to_owned());
        let client = || EntityName::Exact(client_id.to_owned());
        let entities = [
            QuotaEntity::UserAndClientId(user(), client()),
            QuotaEntity::UserAndClientId(user(), EntityName::Default),
            QuotaEntity::User(user()),
            QuotaEntity::UserAndClientId(EntityName::Default, client()),
            QuotaEntity::UserAndClientId(EntityName::Default, EntityName::Default),
            QuotaEntity::User(EntityName::Default),
            QuotaEntity::ClientId(client()),
            QuotaEntity::ClientId(EntityName::Default),
        ];
        entities.into_iter().find_map(|entity| Self::of(quotas, kind, entity))
    }

    /// Returns the rule for the connection rate of an address, which must be in canonical form.
    pub(super) fn for_address(quotas: &ClientQuotas, address: IpAddr) -> Option<Self> {
        // An IPv6 address has many spellings, so the names are compared as addresses.
        let is_same = |name: &str| name.parse::<IpAddr>().is_ok_and(|named| named.to_canonical() == address);
        let default = QuotaEntity::Ip(EntityName::Default);
        let named = quotas.range(&default..).map(|(entity, _)| entity);
        let named = named.filter(|entity| matches!(entity, QuotaEntity::Ip(EntityName::Exact(name)) if is_same(name)));
        named.chain([&default]).find_map(|entity| Self::of(quotas, QuotaKind::ConnectionRate, entity.clone()))
    }

    fn of(quotas: &ClientQuotas, kind: QuotaKind, entity: QuotaEntity) -> Option<Self> {
        let limit = quotas.get(&entity)?.get(&kind)?.get();
        Some(match entity {
            QuotaEntity::User(_) => Self { limit, is_per_user: true, client: None },
            QuotaEntity::UserAndClientId(_, client) => Self { limit, is_per_user: true, client: Some(client) },
            QuotaEntity::ClientId(name) | QuotaEntity::Ip(name) => {
                Self { limit, is_per_user: false, client: Some(name) }
            }
        })
    }
}
