//! Handles CreateAcls, DeleteAcls and DescribeAcls. The changes of one request are atomic.

use std::any::Any;
use std::collections::BTreeSet;

use sakia_io::{maybe_yield, yield_now};
use sakia_metadata::Image;
use sakia_metadata::acl::{AclBinding, AclOperation, Acls, CLUSTER_NAME, PatternType, Permission, ResourceType};
use sakia_network::connection::{Request, Response};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::messages::create_acls::{AclCreation, AclCreationResult, CreateAclsRequest, CreateAclsResponse};
use sakia_protocol::messages::delete_acls::{
    DeleteAclsFilter, DeleteAclsFilterResult, DeleteAclsMatchingAcl, DeleteAclsRequest, DeleteAclsResponse,
};
use sakia_protocol::messages::describe_acls::{
    AclDescription, DescribeAclsRequest, DescribeAclsResource, DescribeAclsResponse,
};
use sakia_security::authorizer::parse_host_range;
use sakia_security::config::SecurityConfig;

use super::acl_filter::{ANY, AclFilter, MATCH};
use super::{check_change_count, check_name_length};
use crate::command::AlterAcls;
use crate::limits::SECURITY_CHANGES_MAX;
use crate::server::{AdminContext, ApiError, ErrorResponse, invalid_request};

/// The maximum size of the ACLs in a DeleteAcls response. Many filters can match the same ACLs, and each lists them.
const MATCHED_BYTES_MAX: usize = 32 << 20;

/// An upper bound on the size of an ACL in a response, apart from its names.
const ACL_OVERHEAD_BYTES: usize = 32;

/// Checks that the decoded `body` is not an ACL request with the code 0 (`UNKNOWN`), which Kafka treats as malformed.
///
/// # Errors
/// Returns the response that closes the connection.
pub fn check_acl_codes(request: &Request, body: &dyn Any) -> Result<(), Response> {
    let in_filter = |it: AclFilter<'_>| [it.resource_type, it.pattern_type, it.operation, it.permission].contains(&0);
    let in_creation =
        |it: &AclCreation| [it.resource_type, it.resource_pattern_type, it.operation, it.permission_type].contains(&0);
    let has_unknown_code = if let Some(body) = body.downcast_ref::<CreateAclsRequest>() {
        body.creations.iter().any(in_creation)
    } else if let Some(body) = body.downcast_ref::<DeleteAclsRequest>() {
        body.filters.iter().any(|it| in_filter(deletion_filter(it)))
    } else {
        body.downcast_ref::<DescribeAclsRequest>().is_some_and(|body| in_filter(description_filter(body)))
    };
    if has_unknown_code {
        Err(Response::Close(format!("invalid {} request: a code is UNKNOWN", request.api_key.name())))
    } else {
        Ok(())
    }
}

pub fn describe_acls(body: DescribeAclsRequest, config: &SecurityConfig, image: &Image) -> DescribeAclsResponse {
    if config.authorizer.is_none() {
        let message = "No Authorizer is configured on the broker";
        return body.error_response(ErrorCode::SecurityDisabled.code(), Some(message));
    }
    let acls: Vec<_> = description_filter(&body).select(&image.acls).collect();
    let same_pattern = |first: &&AclBinding, second: &&AclBinding| {
        (first.resource_type, &first.resource_name, first.pattern_type)
            == (second.resource_type, &second.resource_name, second.pattern_type)
    };
    let entry = |acl: &&AclBinding| AclDescription {
        principal: acl.principal.clone(),
        host: acl.host.clone(),
        operation: acl.operation as i8,
        permission_type: acl.permission as i8,
    };
    let resource = |acls: &[&AclBinding]| DescribeAclsResource {
        resource_type: acls[0].resource_type as i8,
        resource_name: acls[0].resource_name.clone(),
        pattern_type: acls[0].pattern_type as i8,
        acls: acls.iter().map(entry).collect(),
    };
    let resources = acls.chunk_by(same_pattern).map(resource).collect();
    DescribeAclsResponse { error_message: Some(String::new()), resources, ..Default::default() }
}

pub(crate) async fn create(
    context: &AdminContext<'_>,
    body: &CreateAclsRequest,
) -> Result<CreateAclsResponse, ApiError> {
    check_acls_can_change(context).await?;
    let creations = &body.creations;
    let is_filter = |it: &AclCreation| {
        [it.resource_type, it.resource_pattern_type, it.operation, it.permission_type].contains(&ANY)
            || it.resource_pattern_type == MATCH
    };
    if creations.iter().any(is_filter) {
        // Kafka fails the whole request with this code.
        return Err(ErrorCode::UnknownServerError.into());
    }
    let mut created = BTreeSet::new();
    let mut results = Vec::with_capacity(creations.len());
    for creation in creations {
        maybe_yield().await;
        results.push(match parse_creation(creation) {
            Ok(acl) => {
                if !context.controller.image().acls.contains(&acl) {
                    created.insert(acl);
                }
                AclCreationResult { error_code: 0, error_message: Some(String::new()) }
            }
            Err(ApiError { code, message, .. }) => {
                AclCreationResult { error_code: code.code(), error_message: message }
            }
        });
        check_change_count(created.len())?;
    }
    alter_acls(context, AlterAcls { deleted: Vec::new(), created: created.into_iter().collect() }).await?;
    Ok(CreateAclsResponse { throttle_time_ms: 0, results })
}

pub(crate) async fn delete(
    context: &AdminContext<'_>,
    body: &DeleteAclsRequest,
) -> Result<DeleteAclsResponse, ApiError> {
    check_acls_can_change(context).await?;
    let acls = context.controller.image().acls.clone();
    let mut deletions = Deletions::default();
    let mut filter_results = Vec::with_capacity(body.filters.len());
    for filter in &body.filters {
        filter_results.push(deletions.add(deletion_filter(filter), &acls)?);
        // A filter can read all ACLs, and a large request must not delay broker heartbeats.
        yield_now().await;
    }
    drop(acls);
    let deleted = deletions.acls.into_iter().collect();
    alter_acls(context, AlterAcls { deleted, created: Vec::new() }).await?;
    Ok(DeleteAclsResponse { throttle_time_ms: 0, filter_results })
}

async fn check_acls_can_change(context: &AdminContext<'_>) -> Result<(), ApiError> {
    if !context.access_control.is_enabled() {
        return Err(ApiError::with_message(ErrorCode::SecurityDisabled, "No Authorizer is configured."));
    }
    Ok(context.controller.ensure_active().await?)
}

async fn alter_acls(context: &AdminContext<'_>, command: AlterAcls) -> Result<(), ApiError> {
    // Only a controller that still leads the quorum can know that nothing changes.
    if command.created.is_empty() && command.deleted.is_empty() {
        let is_leader = context.controller.verify_leadership().await;
        return if is_leader { Ok(()) } else { Err(ErrorCode::NotController.into()) };
    }
    let proposal = command.clone().into();
    context.controller.dry_run(&proposal)?;
    for (verb, acls) in [("created", &command.created), ("deleted", &command.deleted)] {
        for acl in acls {
            maybe_yield().await;
            let AclBinding { resource_type, resource_name, pattern_type, principal, host, operation, .. } = acl;
            context.audit(format_args!(
                "{verb} ACL: {:?} {operation:?} for {principal} from {host} on {pattern_type:?} \
                 {resource_type:?} {resource_name}",
                acl.permission
            ));
        }
    }
    context.controller.propose(proposal).await?;
    Ok(())
}

fn parse_creation(creation: &AclCreation) -> Result<AclBinding, ApiError> {
    let AclCreation { resource_name, principal, host, .. } = creation;
    if creation.resource_type == ResourceType::Cluster as i8 && resource_name != CLUSTER_NAME {
        return Err(invalid_request(format!("The only valid name for the CLUSTER resource is {CLUSTER_NAME}")));
    }
    if resource_name.is_empty() {
        return Err(invalid_request("Invalid empty resource name"));
    }
    let unknown = |field: &str| invalid_request(format!("Invalid {field} UNKNOWN"));
    let acl = AclBinding {
        resource_type: ResourceType::from_code(creation.resource_type).ok_or_else(|| unknown("resourceType"))?,
        resource_name: resource_name.clone(),
        pattern_type: PatternType::from_code(creation.resource_pattern_type).ok_or_else(|| unknown("patternType"))?,
        principal: principal.clone(),
        host: host.clone(),
        operation: AclOperation::from_code(creation.operation).ok_or_else(|| unknown("operation"))?,
        permission: Permission::from_code(creation.permission_type).ok_or_else(|| unknown("permissionType"))?,
    };
    [resource_name, principal, host].into_iter().try_for_each(|name| check_name_length(name))?;
    if !principal.contains(':') {
        let message =
            format!("Could not parse principal from `{principal}`. Use the form type:name, as in User:alice.");
        return Err(invalid_request(message));
    }
    if host.is_empty() || (host.contains('/') && parse_host_range(host).is_none()) {
        return Err(invalid_request(format!("Invalid host `{host}`. Use *, an address, or a range like 10.0.0.0/8.")));
    }
    Ok(acl)
}

/// The ACLs that the filters of a request have matched so far.
#[derive(Default)]
struct Deletions {
    acls: BTreeSet<AclBinding>,
    response_bytes: usize,
}

impl Deletions {
    /// Adds the matches of one filter. An error fails the whole request, so that a partial deletion is not overlooked.
    fn add(&mut self, filter: AclFilter<'_>, acls: &Acls) -> Result<DeleteAclsFilterResult, ApiError> {
        let mut result = DeleteAclsFilterResult { error_code: 0, error_message: None, matching_acls: Vec::new() };
        if !filter.has_known_pattern() || !filter.has_known_entry() {
            let message = if filter.has_known_pattern() { "Unknown entryFilter." } else { "Unknown patternFilter." };
            result.error_code = ErrorCode::InvalidRequest.code();
            result.error_message = Some(message.to_owned());
            return Ok(result);
        }
        for acl in filter.select(acls) {
            self.acls.insert(acl.clone());
            self.response_bytes += acl.resource_name.len() + acl.principal.len() + acl.host.len() + ACL_OVERHEAD_BYTES;
            if self.acls.len() > SECURITY_CHANGES_MAX || self.response_bytes > MATCHED_BYTES_MAX {
                let message =
                    format!("Cannot remove more than {SECURITY_CHANGES_MAX} acls in a single delete operation.");
                return Err(invalid_request(message));
            }
            result.matching_acls.push(DeleteAclsMatchingAcl {
                error_code: 0,
                error_message: None,
                resource_type: acl.resource_type as i8,
                resource_name: acl.resource_name.clone(),
                pattern_type: acl.pattern_type as i8,
                principal: acl.principal.clone(),
                host: acl.host.clone(),
                operation: acl.operation as i8,
                permission_type: acl.permission as i8,
            });
        }
        Ok(result)
    }
}

fn deletion_filter(filter: &DeleteAclsFilter) -> AclFilter<'_> {
    AclFilter {
        resource_type: filter.resource_type_filter,
        resource_name: filter.resource_name_filter.as_deref(),
        pattern_type: filter.pattern_type_filter,
        principal: filter.principal_filter.as_deref(),
        host: filter.host_filter.as_deref(),
        operation: filter.operation,
        permission: filter.permission_type,
    }
}

fn description_filter(filter: &DescribeAclsRequest) -> AclFilter<'_> {
    AclFilter {
        resource_type: filter.resource_type_filter,
        resource_name: filter.resource_name_filter.as_deref(),
        pattern_type: filter.pattern_type_filter,
        principal: filter.principal_filter.as_deref(),
        host: filter.host_filter.as_deref(),
        operation: filter.operation,
        permission: filter.permission_type,
    }
}
