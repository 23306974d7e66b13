//! Decides what a principal may do, with the semantics of Kafka's `StandardAuthorizer`.
//!
//! The authorizer builds no index. `lookup` searches the ordered ACLs of the metadata image, and `cache` remembers the
//! recent results. A change of the ACLs therefore takes effect with the next check and costs constant time.

mod cache;
mod lookup;
mod operations;
#[cfg(test)]
mod tests;
mod watcher;

use std::cell::RefCell;
use std::net::IpAddr;
use std::sync::Arc;

use sakia_metadata::acl::{AclOperation, Acls, ResourceType};

use crate::Principal;
use crate::config::AuthorizerConfig;
use cache::{DecisionCache, DecisionKey};
use lookup::AclLookup;

pub use lookup::{host_text, parse_host_range};
pub use operations::OperationSet;
pub use watcher::AclWatcher;

/// The name that Kafka checks before it searches for any resource of a type.
const PLACEHOLDER_NAME: &str = "hardcode";

/// The peer whose permissions are checked.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Requester<'a> {
    pub principal: &'a Principal,
    pub address: IpAddr,
}

/// Evaluates ACLs. Each thread has its own instance.
pub struct Authorizer {
    config: AuthorizerConfig,
    cache: RefCell<DecisionCache>,
}

impl Authorizer {
    pub fn new(config: AuthorizerConfig) -> Self {
        Self { config, cache: RefCell::default() }
    }

    /// Returns the operations that `requester` may perform on a resource.
    ///
    /// A repeated check costs one hash lookup. Any other takes logarithmic time in the number of ACLs.
    pub fn allowed_operations(
        &self,
        acls: &Arc<Acls>,
        requester: Requester<'_>,
        resource_type: ResourceType,
        name: &str,
    ) -> OperationSet {
        let key = DecisionKey { requester, resource_type, name };
        self.cache.borrow_mut().get_or_insert_with(acls, &key, || {
            if self.config.super_users.contains(requester.principal) {
                return OperationSet::ALL;
            }
            match AclLookup::new(acls, requester, resource_type).allowed_operations(name) {
                Some(allowed) => allowed,
                None if self.config.allow_if_no_acl => OperationSet::ALL,
                None => OperationSet::NONE,
            }
        })
    }

    /// Returns whether there is any resource of a type on which `requester` may perform `operation` (KIP-679).
    ///
    /// As in Kafka, this may read all ACLs of the type, and disregards the operations that they only imply.
    pub fn is_allowed_on_any(
        &self,
        acls: &Arc<Acls>,
        requester: Requester<'_>,
        operation: AclOperation,
        resource_type: ResourceType,
    ) -> bool {
        self.allowed_operations(acls, requester, resource_type, PLACEHOLDER_NAME).contains(operation)
            || AclLookup::new(acls, requester, resource_type).is_allowed_on_any(operation)
    }
}
