//! Creates, lists and deletes ACLs.

use sakia_metadata::acl::{AclBinding, AclOperation, PatternType, Permission, ResourceType};
use sakia_protocol::messages::create_acls::{AclCreation, CreateAclsRequest};
use sakia_protocol::messages::delete_acls::{DeleteAclsFilter, DeleteAclsRequest};
use sakia_protocol::messages::describe_acls::DescribeAclsRequest;

use crate::{Client, ClientError, check};

/// The code that matches every value of a filter's field.
const ANY: i8 = 1;

/// The number of ACLs in one request. Kafka's controller writes at most 10,000 records for a request.
const ACLS_PER_REQUEST: usize = 1000;

impl Client {
    /// Creates ACLs. Those that exist already are left as they are.
    ///
    /// # Errors
    /// Fails if a request fails or an ACL is rejected. Other ACLs may have been created nevertheless.
    pub fn create_acls(&mut self, acls: &[AclBinding]) -> Result<(), ClientError> {
        let creation = |acl: &AclBinding| AclCreation {
            resource_type: acl.resource_type as i8,
            resource_name: acl.resource_name.clone(),
            resource_pattern_type: acl.pattern_type as i8,
            principal: acl.principal.clone(),
            host: acl.host.clone(),
            operation: acl.operation as i8,
            permission_type: acl.permission as i8,
        };
        for acls in acls.chunks(ACLS_PER_REQUEST) {
            for result in self.call(&CreateAclsRequest { creations: acls.iter().map(creation).collect() })?.results {
                check(result.error_code, "creating ACLs", result.error_message.as_deref())?;
            }
        }
        Ok(())
    }

    /// Returns all ACLs of the cluster, in order.
    ///
    /// # Errors
    /// Fails if the request fails or is rejected, or if an ACL has a type or operation that this client does not know.
    pub fn acls(&mut self) -> Result<Vec<AclBinding>, ClientError> {
        let response = self.call(&DescribeAclsRequest {
            resource_type_filter: ANY,
            resource_name_filter: None,
            pattern_type_filter: ANY,
            principal_filter: None,
            host_filter: None,
            operation: ANY,
            permission_type: ANY,
        })?;
        check(response.error_code, "listing ACLs", response.error_message.as_deref())?;
        let bindings = response.resources.iter().flat_map(|resource| {
            resource.acls.iter().map(move |acl| {
                Some(AclBinding {
                    resource_type: ResourceType::from_code(resource.resource_type)?,
                    resource_name: resource.resource_name.clone(),
                    pattern_type: PatternType::from_code(resource.pattern_type)?,
                    principal: acl.principal.clone(),
                    host: acl.host.clone(),
                    operation: AclOperation::from_code(acl.operation)?,
                    permission: Permission::from_code(acl.permission_type)?,
                })
            })
        });
        let unknown = || ClientError::InvalidResponse("an ACL has an unknown type or operation".to_owned());
        let mut acls = bindings.collect::<Option<Vec<_>>>().ok_or_else(unknown)?;
        acls.sort_unstable();
        Ok(acls)
    }

    /// Deletes exactly these ACLs. Those that do not exist are ignored.
    ///
    /// # Errors
    /// Fails if a request fails or a deletion is rejected. Other ACLs may have been deleted nevertheless.
    pub fn delete_acls(&mut self, acls: &[AclBinding]) -> Result<(), ClientError> {
        let filter = |acl: &AclBinding| DeleteAclsFilter {
            resource_type_filter: acl.resource_type as i8,
            resource_name_filter: Some(acl.resource_name.clone()),
            pattern_type_filter: acl.pattern_type as i8,
            principal_filter: Some(acl.principal.clone()),
            host_filter: Some(acl.host.clone()),
            operation: acl.operation as i8,
            permission_type: acl.permission as i8,
        };
        for acls in acls.chunks(ACLS_PER_REQUEST) {
            for result in self.call(&DeleteAclsRequest { filters: acls.iter().map(filter).collect() })?.filter_results {
                check(result.error_code, "deleting ACLs", result.error_message.as_deref())?;
                for acl in result.matching_acls {
                    check(acl.error_code, "deleting ACLs", acl.error_message.as_deref())?;
                }
            }
        }
        Ok(())
    }
}
