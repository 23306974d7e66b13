//! Tests the commands for ACLs, SCRAM credentials and quotas, and their formats.

use sakia_metadata::acl::{AclBinding, AclOperation, PatternType, Permission, ResourceType};
use sakia_metadata::client_quota::{EntityName, QuotaChange, QuotaEntity, QuotaKind, QuotaValue};
use sakia_metadata::scram::{ScramChange, ScramCredential, ScramMechanism};
use sakia_protocol::ids::ControllerEpoch;

use super::*;
use crate::limits::SECURITY_CHANGE_BYTES_MAX;

fn acl(name: &str) -> AclBinding {
    AclBinding {
        resource_type: ResourceType::Topic,
        resource_name: name.to_owned(),
        pattern_type: PatternType::Prefixed,
        principal: "U:a".to_owned(),
        host: "*".to_owned(),
        operation: AclOperation::Describe,
        permission: Permission::Allow,
    }
}

fn create(acls: impl IntoIterator<Item = AclBinding>) -> AlterAcls {
    AlterAcls { deleted: Vec::new(), created: acls.into_iter().collect() }
}

fn set_user(user: &str) -> ScramChange {
    let credential = ScramCredential { salt: vec![1], stored_key: vec![2], server_key: vec![3], iterations: 4096 };
    ScramChange { user: user.to_owned(), mechanism: ScramMechanism::Sha512, credential: Some(credential) }
}

fn set_quota() -> QuotaChange {
    let entity = QuotaEntity::UserAndClientId(EntityName::Exact("a".to_owned()), EntityName::Default);
    QuotaChange { entity, kind: QuotaKind::RemoteFetch, value: QuotaValue::new(2.0) }
}

#[test]
fn golden_bytes_of_security_commands_events_and_image() {
    let acl_hex = "02 0000000174 04 00000003553a61 000000012a 08 03";
    let credential_hex = "0000000101 0000000102 0000000103 00001000";
    let user_hex = format!("00000001 0000000161 02 01 {credential_hex}");
    let entity_hex = "02 01 0000000161 00";
    let cases: [(Command, u8, u8, String); 4] = [
        (create([acl("t")]).into(), 27, 18, format!("00000000 00000001 {acl_hex}")),
        (CreateInitialScramUsers { changes: vec![set_user("a")] }.into(), 29, 19, user_hex.clone()),
        (AlterScramCredentials { changes: vec![set_user("a")] }.into(), 28, 19, user_hex),
        (
            AlterClientQuotas { changes: vec![set_quota()] }.into(),
            30,
            20,
            format!("00000001 {entity_hex} 04 01 4000000000000000"),
        ),
    ];
    let mut cluster = Cluster::with_brokers(0);
    for (command, command_kind, event_kind, golden) in cases {
        let golden = golden.replace(' ', "");
        let event = cluster.apply(command.clone()).unwrap().events.remove(0);
        let bytes = event.encode();
        assert_eq!(hex(&bytes), format!("{event_kind:02x}{golden}"));
        assert_eq!(Event::decode(&bytes), Ok(event));
        assert!((0..bytes.len()).all(|len| Event::decode(&bytes[..len]).is_err()));
        let proposal = Proposal { controller_epoch: ControllerEpoch::ZERO, wall_clock_ms: 0, command };
        assert!(hex(&proposal.encode()).contains(&format!("{command_kind:02x}{golden}")));
        assert_eq!(Proposal::decode(&proposal.encode()), Ok(proposal));
    }
    let encoded = cluster.image.encode();
    let tail = format!(
        "00000001 {acl_hex} 00000001 0000000161 00000001 02 {credential_hex} \
         00000001 {entity_hex} 00000001 04 4000000000000000 01 00000000"
    );
    assert!(hex(&encoded[..encoded.len() - 4]).ends_with(&tail.replace(' ', "")), "{}", hex(&encoded));
    assert_eq!(Image::decode(&encoded), Ok(cluster.image));
}

#[test]
fn only_the_changed_collection_is_copied() {
    let mut cluster = Cluster::with_brokers(0);
    cluster.apply(create([acl("a")])).unwrap();
    let before = cluster.image.clone();
    let unchanged = AlterAcls { deleted: vec![acl("b")], created: vec![acl("a")] };
    assert_eq!(cluster.apply(unchanged).unwrap().events, []);
    cluster.apply(AlterClientQuotas { changes: vec![set_quota()] }).unwrap();
    assert!(Arc::ptr_eq(&before.acls, &cluster.image.acls) && before.client_quotas.is_empty());
    cluster.apply(AlterClientQuotas { changes: vec![QuotaChange { value: None, ..set_quota() }] }).unwrap();
    assert!(cluster.image.client_quotas.is_empty());
}

#[test]
fn initial_users_do_not_return_after_the_last_user_is_deleted() {
    let mut cluster = Cluster::with_brokers(0);
    let initial = CreateInitialScramUsers { changes: vec![set_user("a")] };
    cluster.apply(initial.clone()).unwrap();
    assert_eq!(cluster.image.scram_credentials.len(), 1);
    cluster.apply(AlterScramCredentials { changes: vec![ScramChange { credential: None, ..set_user("a") }] }).unwrap();
    cluster.image = Image::decode(&cluster.image.encode()).unwrap();
    cluster.apply(initial).unwrap();
    assert!(cluster.image.scram_credentials.is_empty());
}

#[test]
fn number_and_size_of_acls_are_bounded() {
    let is_too_many = |result| matches!(result, Err(CommandError::TooMany { .. } | CommandError::LimitExceeded { .. }));
    let mut cluster = Cluster::with_brokers(0);
    let large = |name: &str| create([acl(&name.repeat(SECURITY_CHANGE_BYTES_MAX - 100))]);
    assert!(is_too_many(cluster.apply(large("aa"))));
    cluster.apply(large("a")).unwrap();
    cluster.apply(large("b")).unwrap();
    assert!(is_too_many(cluster.apply(large("c"))));

    let mut cluster = Cluster::with_brokers(0);
    cluster.image.acls = Arc::new(
        (0..ClusterLimit::SecurityEntries.initial_value()).map(|number| acl(&format!("{number:06}"))).collect(),
    );
    assert!(is_too_many(cluster.apply(create([acl("a")]))));
    cluster.apply(AlterAcls { deleted: vec![acl("000000")], created: vec![acl("a")] }).unwrap();
}
