//! The client quotas, each with the commands that change and delete it.

use sakia_admin::command::command;
use sakia_metadata::acl::AclOperation;
use sakia_metadata::client_quota::QuotaEntity;
use sakia_protocol::messages::describe_client_quotas::{DescribeClientQuotasRequest, DescribedEntity, QuotaValue};
use serde::Serialize;

use crate::list::COMMAND_PAGE_SIZE;
use crate::{ListQuery, Page, PageContext, PageError, Pagination};

#[derive(Serialize)]
struct View<'a> {
    rows: Vec<Row<'a>>,
    pagination: Pagination,
}

#[derive(Serialize)]
struct Row<'a> {
    /// The type and the name of each component. The name of a default is `None`.
    entity: Vec<(&'a str, Option<&'a str>)>,
    key: &'a str,
    value: f64,
    is_byte_rate: bool,
    change: Option<String>,
    delete: Option<String>,
}

pub(crate) async fn render(context: &PageContext) -> Result<Page, PageError> {
    context.require_on_cluster(AclOperation::DescribeConfigs)?;
    let list = ListQuery::parse(context, &[])?.with_page_size(COMMAND_PAGE_SIZE);
    let response = context.call_any(&DescribeClientQuotasRequest::default()).await?;
    PageError::check(response.error_code)?;
    let matches = |part: &DescribedEntity| list.matches(part.entity_name.as_deref().unwrap_or_default());
    let entries = response.entries.iter().flatten().filter(|entry| entry.entity.iter().any(matches));
    let quotas = entries.flat_map(|entry| entry.values.iter().map(|quota| (&entry.entity[..], quota)));
    let (quotas, pagination) = list.paginate(quotas.collect());
    let rows = quotas.into_iter().map(|(entity, quota)| to_row(entity, quota)).collect();
    Ok(Page::new("quotas.html", "Quotas", View { rows, pagination }))
}

fn to_row<'a>(entity: &'a [DescribedEntity], QuotaValue { key, value }: &'a QuotaValue) -> Row<'a> {
    let quota_command = |verb: &str, last: String| {
        let options = entity.iter().map(entity_option);
        command(["quota".to_owned(), verb.to_owned()].into_iter().chain(options).chain([last]))
    };
    Row {
        entity: entity.iter().map(|part| (part.entity_type.as_str(), part.entity_name.as_deref())).collect(),
        key,
        value: *value,
        is_byte_rate: key.ends_with("byte_rate"),
        change: quota_command("set", format!("--{}={value}", key.replace('_', "-"))),
        delete: quota_command("delete", key.clone()),
    }
}

fn entity_option(DescribedEntity { entity_type, entity_name }: &DescribedEntity) -> String {
    match entity_name {
        None => format!("--default-{entity_type}"),
        // The command removes this prefix once.
        Some(name) if entity_type == QuotaEntity::USER && name.starts_with("User:") => format!("--user=User:{name}"),
        Some(name) => format!("--{entity_type}={name}"),
    }
}
