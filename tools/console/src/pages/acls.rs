//! The ACLs, each with the command that deletes it.

use sakia_admin::command::delete_acl;
use sakia_metadata::acl::{AclBinding, PatternType, Permission, ResourceType};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::messages::describe_acls::DescribeAclsRequest;
use serde::Serialize;

use crate::list::COMMAND_PAGE_SIZE;
use crate::{ListQuery, Page, PageContext, PageError, Pagination};

/// The code with which a field of a filter matches everything.
const ANY: i8 = 1;

#[derive(Serialize)]
struct View {
    has_authorizer: bool,
    rows: Vec<Row>,
    pagination: Pagination,
}

#[derive(Serialize)]
struct Row {
    principal: String,
    host: String,
    is_denied: bool,
    operation: String,
    resource_type: String,
    /// `None` for the cluster.
    resource_name: Option<String>,
    is_prefixed: bool,
    delete: Option<String>,
}

pub(crate) async fn render(context: &PageContext) -> Result<Page, PageError> {
    context.require_describe_cluster()?;
    let list = ListQuery::parse(context, &["principal", "resource"])?.with_page_size(COMMAND_PAGE_SIZE);
    let request = DescribeAclsRequest {
        resource_type_filter: ANY,
        pattern_type_filter: ANY,
        operation: ANY,
        permission_type: ANY,
        ..Default::default()
    };
    let response = context.call_any(&request).await?;
    let has_authorizer = response.error_code != ErrorCode::SecurityDisabled.code();
    if has_authorizer {
        PageError::check(response.error_code)?;
    }
    let entries = response.resources.iter().flat_map(|resource| resource.acls.iter().map(move |acl| (resource, acl)));
    let entries =
        entries.filter(|(resource, acl)| list.matches(&resource.resource_name) || list.matches(&acl.principal));
    let mut acls: Vec<AclBinding> =
        entries.filter_map(|(resource, acl)| AclBinding::from_description(resource, acl)).collect();
    acls.sort_by(|a, b| {
        list.order(if list.column() == "principal" { (&a.principal, a).cmp(&(&b.principal, b)) } else { a.cmp(b) })
    });
    let (acls, pagination) = list.paginate(acls);
    let rows = acls.into_iter().map(|acl| Row {
        delete: delete_acl(&acl),
        principal: acl.principal,
        host: acl.host,
        is_denied: acl.permission == Permission::Deny,
        operation: format!("{:?}", acl.operation),
        resource_type: format!("{:?}", acl.resource_type),
        resource_name: (acl.resource_type != ResourceType::Cluster).then_some(acl.resource_name),
        is_prefixed: acl.pattern_type == PatternType::Prefixed,
    });
    Ok(Page::new("acls.html", "ACLs", View { has_authorizer, rows: rows.collect(), pagination }))
}
