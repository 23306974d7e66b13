//! The SCRAM users. The response of a broker has their mechanisms and iterations, and no secret.

use sakia_admin::command::with_operand;
use sakia_metadata::scram::ScramMechanism;
use sakia_protocol::messages::describe_user_scram_credentials::{CredentialInfo, DescribeUserScramCredentialsRequest};
use serde::Serialize;

use crate::list::COMMAND_PAGE_SIZE;
use crate::{ListQuery, Page, PageContext, PageError, Pagination};

#[derive(Serialize)]
struct View {
    rows: Vec<Row>,
    pagination: Pagination,
}

#[derive(Serialize)]
struct Row {
    name: String,
    /// The name and the number of iterations of each mechanism.
    credentials: Vec<(&'static str, i32)>,
    change_password: Option<String>,
    delete: Option<String>,
}

pub(crate) async fn render(context: &PageContext) -> Result<Page, PageError> {
    context.require_describe_cluster()?;
    let list = ListQuery::parse(context, &["name"])?.with_page_size(COMMAND_PAGE_SIZE);
    let response = context.call_any(&DescribeUserScramCredentialsRequest::default()).await?;
    PageError::check(response.error_code)?;
    let mut users = response.results;
    users.retain(|user| list.matches(&user.user));
    users.sort_by(|a, b| list.order(a.user.cmp(&b.user)));
    let (users, pagination) = list.paginate(users);
    let describe = |info: &CredentialInfo| Some((ScramMechanism::from_code(info.mechanism)?.name(), info.iterations));
    let rows = users.into_iter().map(|user| Row {
        credentials: user.credential_infos.iter().filter_map(describe).collect(),
        change_password: with_operand(&["user", "create", "--replace"], &user.user),
        delete: with_operand(&["user", "delete"], &user.user),
        name: user.user,
    });
    Ok(Page::new("users.html", "Users", View { rows: rows.collect(), pagination }))
}
