use std::time::Duration;

use sakia_metadata::client_quota::{ClientQuotas, EntityName, QuotaEntity, QuotaKind, QuotaValue};
use sakia_metrics::Registry;

use super::manager::CLIENTS_PER_GROUP_MAX;
use super::*;
use crate::Principal;

const NOW: Duration = Duration::from_secs(100);

fn exact(name: &str) -> EntityName {
    EntityName::Exact(name.to_owned())
}

fn quotas(kind: QuotaKind, limits: impl IntoIterator<Item = (QuotaEntity, f64)>) -> ClientQuotas {
    limits.into_iter().map(|(entity, limit)| (entity, [(kind, QuotaValue::new(limit).unwrap())].into())).collect()
}

fn manager(registry: &Registry) -> QuotaManager {
    QuotaManager::new(QuotaWindow::default(), QuotaMetrics::new(registry))
}

fn produce_quota(manager: &QuotaManager, quotas: &ClientQuotas, user: &str, client_id: &str) -> Option<Quota> {
    manager.client_quota(quotas, QuotaKind::Produce, &Principal::user(user), client_id, NOW)
}

fn is_shared(one: &Quota, other: &Quota) -> bool {
    std::ptr::eq(one.limiter(), other.limiter())
}

/// Returns the entities that match alice with the client ID `app`, in order of precedence. The flags say whether
/// another client ID of alice, and the same client ID of another user, share the quota.
fn levels() -> [(QuotaEntity, bool, bool); 8] {
    let default = || EntityName::Default;
    [
        (QuotaEntity::UserAndClientId(exact("alice"), exact("app")), false, false),
        (QuotaEntity::UserAndClientId(exact("alice"), default()), false, false),
        (QuotaEntity::User(exact("alice")), true, false),
        (QuotaEntity::UserAndClientId(default(), exact("app")), false, false),
        (QuotaEntity::UserAndClientId(default(), default()), false, false),
        (QuotaEntity::User(default()), true, false),
        (QuotaEntity::ClientId(exact("app")), false, true),
        (QuotaEntity::ClientId(default()), false, true),
    ]
}

#[test]
fn most_specific_of_the_eight_levels_applies() {
    let manager = manager(&Registry::new());
    let limits: Vec<_> = levels().into_iter().zip(1..).map(|((entity, ..), n)| (entity, f64::from(2 * n))).collect();
    for first in 0..limits.len() {
        let quotas = quotas(QuotaKind::Produce, limits[first..].to_vec());
        assert_eq!(produce_quota(&manager, &quotas, "alice", "app").unwrap().limiter().capacity(), first + 1);
    }
    assert!(produce_quota(&manager, &quotas(QuotaKind::Fetch, limits), "alice", "app").is_none());
}

#[test]
fn quota_is_shared_by_the_components_that_its_entity_omits() {
    for (entity, by_client_ids, by_users) in levels() {
        let manager = manager(&Registry::new());
        let quotas = quotas(QuotaKind::Produce, [(entity.clone(), 10.0)]);
        let own = produce_quota(&manager, &quotas, "alice", "app").unwrap();
        let shares = |user, id| produce_quota(&manager, &quotas, user, id).is_some_and(|other| is_shared(&own, &other));
        let actual = [shares("alice", "app"), shares("alice", "other"), shares("bob", "app")];
        assert_eq!(actual, [true, by_client_ids, by_users], "{entity:?}");
    }
}

#[test]
fn debt_outlives_its_handles_but_not_a_change_of_the_limit() {
    let manager = manager(&Registry::new());
    let debt = |limit, amount, now| {
        let quotas = quotas(QuotaKind::Produce, [(QuotaEntity::User(exact("alice")), limit)]);
        let quota = manager.client_quota(&quotas, QuotaKind::Produce, &Principal::user("alice"), "", now);
        quota.unwrap().record(amount, now).as_secs()
    };
    assert_eq!([debt(10.0, 1005, NOW), debt(10.0, 0, NOW + NOW / 2), debt(20.0, 0, NOW + NOW / 2)], [100, 50, 0]);
}

#[test]
fn rotating_client_ids_are_bounded_and_affect_no_other_user() {
    let registry = Registry::new();
    let entity = QuotaEntity::UserAndClientId(EntityName::Default, EntityName::Default);
    let manager = manager(&registry);
    let quotas = quotas(QuotaKind::Produce, [(entity, 10.0)]);
    let charge = |n: usize| produce_quota(&manager, &quotas, "mallory", &n.to_string()).unwrap().record(5, NOW);
    let throttled = (0..CLIENTS_PER_GROUP_MAX + 100).filter(|n| !charge(*n).is_zero()).count();
    assert_eq!((throttled, manager.limiter_count()), (99, CLIENTS_PER_GROUP_MAX + 1));
    let [one, two] = ["one", "two"].map(|id| produce_quota(&manager, &quotas, "alice", id).unwrap());
    assert!(!is_shared(&one, &two));
    drop(manager.client_quota(&quotas, QuotaKind::Produce, &Principal::user("alice"), "one", 10 * NOW));
    assert_eq!(manager.limiter_count(), 2, "only the limiters with handles remain");
    let mut page = String::new();
    registry.render(&mut page);
    assert_eq!(page.lines().filter(|line| line.starts_with("sakia_quota_usage_total{")).count(), 2);
}

#[test]
fn address_matches_any_spelling_and_otherwise_has_its_own_default_quota() {
    let limits = [(QuotaEntity::Ip(exact("0:0:0:0:0:0:0:1")), 5.0), (QuotaEntity::Ip(EntityName::Default), 1.0)];
    let manager = manager(&Registry::new());
    let quotas = quotas(QuotaKind::ConnectionRate, limits);
    let [named, one, two] = ["::1", "10.0.0.1", "10.0.0.2"]
        .map(|address| manager.address_quota(&quotas, address.parse().unwrap(), NOW).unwrap());
    assert_eq!([named.limiter().capacity(), one.limiter().capacity()], [50, 10]);
    assert!(!is_shared(&one, &two));
}
