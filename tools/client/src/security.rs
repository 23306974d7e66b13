//! Administrative requests for ACLs, client quotas (KIP-546) and SCRAM users (KIP-554). A password never leaves the
//! client.

use std::collections::BTreeMap;

use bytes::Bytes;
use sakia_metadata::acl::AclBinding;
use sakia_metadata::scram::ScramMechanism;
use sakia_protocol::messages::alter_client_quotas::{
    AlterClientQuotasRequest, AlteredEntity, QuotaAlteration, QuotaOperation,
};
use sakia_protocol::messages::alter_user_scram_credentials::{
    AlterUserScramCredentialsRequest, ScramCredentialDeletion, ScramCredentialUpsertion,
};
use sakia_protocol::messages::create_acls::{AclCreation, CreateAclsRequest};
use sakia_protocol::messages::delete_acls::{DeleteAclsFilter, DeleteAclsRequest};
use sakia_protocol::messages::describe_acls::DescribeAclsRequest;
use sakia_protocol::messages::describe_client_quotas::DescribeClientQuotasRequest;
use sakia_protocol::messages::describe_user_scram_credentials::DescribeUserScramCredentialsRequest;
use sakia_security::Secret;
use sakia_security::sasl::scram::salt_password;

use crate::{Client, ClientError, check, secure_random};

/// The code that matches every value of a filter's field.
const ANY: i8 = 1;

/// The number of ACLs in one request. Kafka's controller writes at most 10,000 records for a request.
const ACLS_PER_REQUEST: usize = 1000;

/// The name for each entity type (`user`, `client-id` or `ip`) of a quota. `None` is the default entity of its type.
pub type ClientQuotaEntity = BTreeMap<String, Option<String>>;

const SALT_BYTES: usize = 32;

/// The mechanisms of each user, with their numbers of iterations.
pub type ScramUsers = BTreeMap<String, BTreeMap<ScramMechanism, i32>>;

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
        let bindings = response
            .resources
            .iter()
            .flat_map(|resource| resource.acls.iter().map(move |acl| AclBinding::from_description(resource, acl)));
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

    /// Returns the quotas of all entities, by key.
    ///
    /// # Errors
    /// Fails if the request fails or is rejected, for example with `CLUSTER_AUTHORIZATION_FAILED`.
    pub fn client_quotas(&mut self) -> Result<BTreeMap<ClientQuotaEntity, BTreeMap<String, f64>>, ClientError> {
        let response = self.call(&DescribeClientQuotasRequest { components: Vec::new(), strict: false })?;
        check(response.error_code, "listing quotas", response.error_message.as_deref())?;
        let entries = response.entries.into_iter().flatten().map(|entry| {
            let entity = entry.entity.into_iter().map(|part| (part.entity_type, part.entity_name));
            (entity.collect(), entry.values.into_iter().map(|quota| (quota.key, quota.value)).collect())
        });
        Ok(entries.collect())
    }

    /// Sets quotas of an entity by key, and removes those whose value is `None`.
    ///
    /// # Errors
    /// Fails if the request fails or is rejected, for example with `INVALID_REQUEST` for an unknown quota key.
    pub fn alter_client_quotas(
        &mut self,
        entity: &ClientQuotaEntity,
        changes: &[(&str, Option<f64>)],
    ) -> Result<(), ClientError> {
        let entity = entity
            .iter()
            .map(|(entity_type, name)| AlteredEntity { entity_type: entity_type.clone(), entity_name: name.clone() });
        let operations = changes.iter().map(|(key, value)| QuotaOperation {
            key: (*key).to_owned(),
            value: value.unwrap_or_default(),
            remove: value.is_none(),
        });
        let entries = vec![QuotaAlteration { entity: entity.collect(), ops: operations.collect() }];
        for result in self.call(&AlterClientQuotasRequest { entries, validate_only: false })?.entries {
            check(result.error_code, "changing quotas", result.error_message.as_deref())?;
        }
        Ok(())
    }

    /// Returns all users that have a SCRAM credential.
    ///
    /// # Errors
    /// Fails if the request fails, or is rejected as a whole or for any user.
    pub fn scram_users(&mut self) -> Result<ScramUsers, ClientError> {
        let response = self.call(&DescribeUserScramCredentialsRequest { users: None })?;
        check(response.error_code, "listing users", response.error_message.as_deref())?;
        let mut users = ScramUsers::new();
        for result in response.results {
            check(result.error_code, &format!("user {}", result.user), result.error_message.as_deref())?;
            let known = result.credential_infos.iter().filter_map(|credential| {
                Some((ScramMechanism::from_code(credential.mechanism)?, credential.iterations))
            });
            users.insert(result.user, known.collect());
        }
        Ok(users)
    }

    /// Creates or replaces the credential of a user for one mechanism, with a new random salt.
    ///
    /// # Errors
    /// Fails if the request fails or is rejected, for example with `UNACCEPTABLE_CREDENTIAL` for too few iterations.
    pub fn set_scram_password(
        &mut self,
        user: &str,
        mechanism: ScramMechanism,
        password: &Secret,
        iterations: u32,
    ) -> Result<(), ClientError> {
        let salt: [u8; SALT_BYTES] = secure_random();
        let upsertion = ScramCredentialUpsertion {
            name: user.to_owned(),
            mechanism: mechanism as i8,
            iterations: i32::try_from(iterations).unwrap_or(i32::MAX),
            salt: Bytes::copy_from_slice(&salt),
            salted_password: salt_password(mechanism, password, &salt, iterations).into(),
        };
        self.alter_scram(&AlterUserScramCredentialsRequest { deletions: Vec::new(), upsertions: vec![upsertion] })
    }

    /// Deletes the credential of a user for one mechanism.
    ///
    /// # Errors
    /// Fails if the request fails or is rejected, with `RESOURCE_NOT_FOUND` if there is no such credential.
    pub fn delete_scram_password(&mut self, user: &str, mechanism: ScramMechanism) -> Result<(), ClientError> {
        let deletion = ScramCredentialDeletion { name: user.to_owned(), mechanism: mechanism as i8 };
        self.alter_scram(&AlterUserScramCredentialsRequest { deletions: vec![deletion], upsertions: Vec::new() })
    }

    /// Sends one change. Kafka rejects a request that changes a user twice, even for different mechanisms.
    fn alter_scram(&mut self, request: &AlterUserScramCredentialsRequest) -> Result<(), ClientError> {
        for result in self.call(request)?.results {
            check(result.error_code, &format!("user {}", result.user), result.error_message.as_deref())?;
        }
        Ok(())
    }
}
