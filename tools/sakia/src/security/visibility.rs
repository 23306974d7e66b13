//! Checks that no resource is hidden from the user, for commands that draw conclusions from a complete list.
//!
//! A broker omits from a list the resources that the user may not describe, but returns an authorization error if a
//! request names one. The checks therefore request resources by name. Access to a random name shows that an ACL allows
//! all names. Only a Deny ACL can then hide a resource, so the name in each Deny ACL is requested too.

use std::collections::BTreeSet;

use sakia_client::{Client, ClientError, secure_random};
use sakia_metadata::acl::{Permission, ResourceType};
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

/// Returns a random name, and each name or prefix that an ACL denies to anybody. It needs Describe on the cluster.
fn names_to_probe(client: &mut Client, resource_type: ResourceType) -> Result<Vec<String>, ClientError> {
    let acls = match client.acls() {
        Err(error) if error.code() == Some(ErrorCode::SecurityDisabled) => Vec::new(),
        result => result?,
    };
    let denials = acls.into_iter().filter(|it| it.resource_type == resource_type && it.permission == Permission::Deny);
    let mut names: BTreeSet<String> = denials.map(|acl| acl.resource_name).collect();
    names.insert(format!("{:016x}", u64::from_be_bytes(secure_random())));
    Ok(names.into_iter().collect())
}
