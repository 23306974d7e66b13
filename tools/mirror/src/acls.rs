//! Copies the ACLs that the clients of mirrored topics need.
//!
//! ACLs that let a principal administer the source are not copied. An ACL is deleted from the target only if this
//! process has seen it disappear from the source, because the target may have ACLs of its own.

use std::collections::BTreeSet;

use sakia_client::{Client, ClientError};
use sakia_metadata::acl::{AclBinding, AclOperation, PatternType, ResourceType};
use sakia_protocol::api::error::ErrorCode;

use crate::Clusters;
use crate::position::CopyError;
use crate::progress::SharedState;

#[derive(Default)]
pub(crate) struct AclSync {
    /// The ACLs that the last pass has copied or found in both clusters.
    copied: BTreeSet<AclBinding>,
}

impl AclSync {
    pub(crate) fn run(&mut self, clusters: &mut Clusters, shared: &SharedState) -> Result<(), CopyError> {
        let topics: BTreeSet<String> = shared.partitions().keys().map(|(topic, _)| topic.clone()).collect();
        let existing = match clusters.source.on_any_broker(Client::acls) {
            Err(error) if error.code() == Some(ErrorCode::SecurityDisabled) => return Ok(()),
            described => BTreeSet::from_iter(described.map_err(|error| CopyError::at_source(&error))?),
        };
        let wanted: BTreeSet<_> = existing.iter().filter(|acl| is_needed(acl, &topics)).cloned().collect();
        let revoked = Vec::from_iter(self.copied.difference(&existing).cloned());
        if wanted.is_empty() && revoked.is_empty() {
            return Ok(());
        }
        let apply = |client: &mut Client| -> Result<usize, ClientError> {
            let missing = Vec::from_iter(wanted.difference(&BTreeSet::from_iter(client.acls()?)).cloned());
            client.create_acls(&missing)?;
            client.delete_acls(&revoked)?;
            Ok(missing.len())
        };
        let created = clusters.target.on_any_broker(apply).map_err(|error| CopyError::at_target(&error))?;
        if created + revoked.len() > 0 {
            shared.log(format!("copied ACLs: created={created} deleted={}", revoked.len()));
        }
        self.copied = wanted;
        Ok(())
    }
}

fn is_needed(acl: &AclBinding, topics: &BTreeSet<String>) -> bool {
    let name = &acl.resource_name;
    match acl.resource_type {
        _ if topics.is_empty() => false,
        ResourceType::Topic if acl.pattern_type == PatternType::Prefixed => {
            topics.range(name.clone()..).next().is_some_and(|topic| topic.starts_with(name))
        }
        ResourceType::Topic => name == "*" || topics.contains(name),
        ResourceType::Group | ResourceType::TransactionalId => true,
        ResourceType::Cluster => acl.operation == AclOperation::IdempotentWrite,
        ResourceType::DelegationToken | ResourceType::User => false,
    }
}
