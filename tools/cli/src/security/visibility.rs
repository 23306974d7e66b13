//! Checks that no resource is hidden from the user, for commands that draw conclusions from a complete list.
//!
//! A broker omits from a list the resources that the user may not describe, but returns an authorization error if a
//! request names one. Resources that match the same ACLs get the same decision, so the checks request one name for each
//! ACL, and one that matches no ACL but the wildcard. Even an ACL that allows something to another user can hide a
//! resource, because `allow.everyone.if.no.acl.found` then no longer applies to it.

use std::collections::BTreeSet;

use sakia_client::{Client, ClientError, secure_random};
use sakia_metadata::acl::{PatternType, ResourceType};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::messages::describe_transactions::DescribeTransactionsRequest;

pub(crate) fn can_describe_all_topics(client: &mut Client) -> Result<bool, ClientError> {
    let names = names_to_probe(client, ResourceType::Topic)?;
    let topics = client.metadata(Some(&names))?.topics;
    Ok(topics.iter().all(|topic| topic.error_code != ErrorCode::TopicAuthorizationFailed.code()))
}

pub(crate) fn can_describe_all_transactional_ids(client: &mut Client) -> Result<bool, ClientError> {
    let transactional_ids = names_to_probe(client, ResourceType::TransactionalId)?;
    let states = client.call(&DescribeTransactionsRequest { transactional_ids })?.transaction_states;
    Ok(states.iter().all(|state| state.error_code != ErrorCode::TransactionalIdAuthorizationFailed.code()))
}

/// Needs Describe on the cluster.
fn names_to_probe(client: &mut Client, resource_type: ResourceType) -> Result<Vec<String>, ClientError> {
    let acls = match client.acls() {
        Err(error) if error.code() == Some(ErrorCode::SecurityDisabled) => Vec::new(),
        result => result?,
    };
    // A suffix that began with a letter or a digit could match a short prefix by accident.
    let suffix = format!("~{:016x}", u64::from_be_bytes(secure_random()));
    let mut names = BTreeSet::from([suffix.clone()]);
    for acl in acls.into_iter().filter(|acl| acl.resource_type == resource_type) {
        let is_prefix = acl.pattern_type == PatternType::Prefixed;
        names.insert(if is_prefix { acl.resource_name + &suffix } else { acl.resource_name });
    }
    Ok(names.into_iter().collect())
}
