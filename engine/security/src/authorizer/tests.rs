//! Tests of the authorizer, including a comparison with a model that reads every ACL.

use std::hash::BuildHasher;

use foldhash::quality::FixedState;
use sakia_metadata::acl::AclOperation::{All, Alter, AlterConfigs, Delete, Describe, DescribeConfigs, Read, Write};
use sakia_metadata::acl::PatternType::{Literal, Prefixed};
use sakia_metadata::acl::Permission::{Allow, Deny};
use sakia_metadata::acl::ResourceType::{Cluster, Group, Topic};
use sakia_metadata::acl::{AclBinding, PatternType, Permission};
use usize_cast::IntoUsize;

use super::*;

const NAMES: [&str; 13] = ["*", "*a", "a", "a\0", "aa", "ab", "aba", "abb", "aè", "aé", "aéb", "b", "hard"];
const PRINCIPALS: [&str; 4] = ["User:a", "User:aa", "Group:a", "User:*"];
const OPERATIONS: [AclOperation; 8] = [Read, Write, Delete, Alter, Describe, DescribeConfigs, AlterConfigs, All];

/// Addresses with their textual form in Java.
const ADDRESSES: [(&str, &str); 4] = [
    ("10.0.0.1", "10.0.0.1"),
    ("::ffff:10.0.0.1", "10.0.0.1"),
    ("::1", "0:0:0:0:0:0:0:1"),
    ("2001:DB8::00a0", "2001:db8:0:0:0:0:0:a0"),
];

fn acl(permission: Permission, operation: AclOperation, pattern_type: PatternType, name: &str) -> AclBinding {
    let resource_name = name.to_owned();
    let principal = "User:a".to_owned();
    let host = "*".to_owned();
    AclBinding { resource_type: Topic, resource_name, pattern_type, principal, host, operation, permission }
}

/// A deterministic source of choices.
struct Choices(u64);

impl Choices {
    fn pick<T: Copy>(&mut self, values: &[T]) -> T {
        self.0 += 1;
        values[(FixedState::default().hash_one(self.0) >> 40).into_usize() % values.len()]
    }

    fn acl(&mut self) -> AclBinding {
        let permission = self.pick(&[Allow, Allow, Deny]);
        let pattern_type = self.pick(&PatternType::ALL);
        AclBinding {
            resource_type: self.pick(&[Topic, Group]),
            principal: self.pick(&PRINCIPALS).to_owned(),
            host: self.pick(&["*", "*", "*", "10.0.0.1", "::1", ADDRESSES[2].1, ADDRESSES[3].1]).to_owned(),
            ..acl(permission, self.pick(&OPERATIONS), pattern_type, self.pick(&NAMES))
        }
    }
}

struct Model<'a> {
    acls: Vec<&'a AclBinding>,
    config: &'a AuthorizerConfig,
    principal: &'a Principal,
    host: &'a str,
}

impl Model<'_> {
    fn applies(&self, acl: &AclBinding, permission: Permission, operations: &[AclOperation]) -> bool {
        [self.principal.as_str(), "User:*"].contains(&acl.principal.as_str())
            && [self.host, "*"].contains(&acl.host.as_str())
            && acl.permission == permission
            && (acl.operation == All || operations.contains(&acl.operation))
    }

    fn is_allowed(&self, operation: AclOperation, name: &str) -> bool {
        let matching = self.acls.iter().filter(|acl| match acl.pattern_type {
            Literal => acl.resource_name == name || acl.resource_name == "*",
            Prefixed => name.starts_with(&acl.resource_name),
        });
        let matching: Vec<_> = matching.collect();
        let implying = match operation {
            Describe => vec![Describe, Read, Write, Delete, Alter],
            DescribeConfigs => vec![DescribeConfigs, AlterConfigs],
            other => vec![other],
        };
        self.config.super_users.contains(self.principal)
            || (matching.is_empty() && self.config.allow_if_no_acl)
            || (matching.iter().any(|acl| self.applies(acl, Allow, &implying))
                && !matching.iter().any(|acl| self.applies(acl, Deny, &[operation])))
    }

    fn is_allowed_on_any(&self, operation: AclOperation) -> bool {
        let is_wildcard = |acl: &AclBinding| acl.pattern_type == Literal && acl.resource_name == "*";
        let covers = |deny: &AclBinding, allow: &AclBinding| match deny.pattern_type {
            Literal => {
                is_wildcard(deny) || (allow.pattern_type == Literal && allow.resource_name == deny.resource_name)
            }
            Prefixed => !is_wildcard(allow) && allow.resource_name.starts_with(&deny.resource_name),
        };
        let with = |permission| self.acls.iter().filter(move |acl| self.applies(acl, permission, &[operation]));
        self.is_allowed(operation, "hardcode") || with(Allow).any(|allow| !with(Deny).any(|deny| covers(deny, allow)))
    }
}

#[test]
fn decisions_match_the_model_while_the_acls_change() {
    let mut choices = Choices(0);
    let mut outcomes = [0; 2];
    for round in 0..20 {
        let super_users = (round % 5 == 0).then(|| Principal::user("aa")).into_iter().collect();
        let config = AuthorizerConfig { super_users, allow_if_no_acl: round % 2 == 0 };
        let authorizer = Authorizer::new(config.clone());
        let mut acls = Arc::new(Acls::new());
        for step in 0..50 {
            Arc::make_mut(&mut acls).insert(choices.acl());
            if step % 4 == 3 {
                let removed = acls.iter().nth(step % acls.len()).unwrap().clone();
                Arc::make_mut(&mut acls).remove(&removed);
            }
            for _ in 0..20 {
                let principal = &Principal::parse(choices.pick(&PRINCIPALS[..3])).unwrap();
                let (address, host) = choices.pick(&ADDRESSES);
                let kind = choices.pick(&[Topic, Group]);
                let requester = Requester { principal, address: address.parse().unwrap() };
                let of_kind = acls.iter().filter(|acl| acl.resource_type == kind).collect();
                let model = Model { acls: of_kind, config: &config, principal, host };
                let name = [choices.pick(&["", "", "a"]), choices.pick(&NAMES)].concat();
                let allowed = authorizer.allowed_operations(&acls, requester, kind, &name);
                for &operation in &OPERATIONS[..7] {
                    let expected = model.is_allowed(operation, &name);
                    assert_eq!(allowed.contains(operation), expected, "{requester:?} {operation:?} {name} {acls:?}");
                    outcomes[usize::from(expected)] += 1;
                }
                let on_any = authorizer.is_allowed_on_any(&acls, requester, Write, kind);
                assert_eq!(on_any, model.is_allowed_on_any(Write), "{requester:?} {kind:?} {acls:?}");
            }
        }
    }
    assert!(outcomes.iter().all(|count| *count > 10_000), "{outcomes:?}");
}

#[test]
fn change_takes_effect_at_once_and_does_not_copy_the_acls() {
    let authorizer = Authorizer::new(AuthorizerConfig::default());
    let requester = Requester { principal: &Principal::user("a"), address: [10, 0, 0, 1].into() };
    let allowed = |acls: &Arc<Acls>| authorizer.allowed_operations(acls, requester, Topic, "orders");
    let mut acls = Arc::new(Acls::from([acl(Allow, Read, Prefixed, "ord")]));
    let name_address = |acls: &Acls| acls.first().unwrap().resource_name.as_ptr();
    let before = name_address(&acls);
    assert!(allowed(&acls).contains(Read));
    Arc::make_mut(&mut acls).insert(acl(Deny, Read, Literal, "orders"));
    assert!(!allowed(&acls).contains(Read));
    assert!(allowed(&acls).contains(Describe), "a denial does not imply other denials");
    assert_eq!(name_address(&acls), before);
}

#[test]
fn cache_distinguishes_more_keys_than_it_has_slots() {
    let authorizer = Authorizer::new(AuthorizerConfig::default());
    let requester = Requester { principal: &Principal::user("a"), address: [10, 0, 0, 1].into() };
    let acls = Arc::new(Acls::from([acl(Allow, Read, Prefixed, "1")]));
    for name in (0..30_000).map(|number| number.to_string()).chain(["1".repeat(1000), "2".repeat(1000)]) {
        assert_eq!(authorizer.allowed_operations(&acls, requester, Topic, &name).contains(Read), name.starts_with('1'));
    }
}

#[test]
fn bit_sets_list_only_the_operations_of_the_resource_type() {
    assert_eq!([Topic, Group, Cluster].map(|kind| OperationSet::ALL.to_wire(kind)), [3576, 3400, 8096]);
}

#[test]
fn address_range_allows_and_denies_the_addresses_in_it() {
    let from = |host: &str, permission| AclBinding { host: host.to_owned(), ..acl(permission, Write, Literal, "t") };
    let acls = [from("10.0.0.0/8", Allow), from("10.1.0.77/24", Deny), from("2001:db8::/32", Allow)];
    let acls = Arc::new(Acls::from(acls));
    let authorizer = Authorizer::new(AuthorizerConfig::default());
    let principal = &Principal::user("a");
    for (address, expected) in [
        ("10.0.0.0", true),
        ("::ffff:10.255.255.255", true),
        ("11.0.0.0", false),
        ("10.1.0.1", false),
        ("::ffff:10.1.0.1", false),
        ("2001:db8::1", true),
        ("2001:db9::1", false),
    ] {
        let requester = Requester { principal, address: address.parse().unwrap() };
        assert_eq!(authorizer.allowed_operations(&acls, requester, Topic, "t").contains(Write), expected, "{address}");
        assert_eq!(authorizer.is_allowed_on_any(&acls, requester, Write, Topic), expected, "{address}");
    }
    for invalid in ["10.0.0.0/33", "10.0.0/8", "host/8", "::ffff:10.0.0.0/104"] {
        assert_eq!(parse_host_range(invalid), None, "{invalid}");
    }
}
