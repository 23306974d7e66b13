//! The open transactions, oldest first, each with the command that aborts it.

use sakia_admin::command::with_operand;
use sakia_admin::transactions::OPEN_STATES;
use sakia_io::wall_clock_ms;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::messages::describe_transactions::{DescribeTransactionsRequest, TransactionState};
use sakia_protocol::messages::list_transactions::ListTransactionsRequest;
use serde::Serialize;

use crate::list::COMMAND_PAGE_SIZE;
use crate::{Level, ListQuery, Page, PageContext, PageError, Pagination};

/// The number of transactions that a page has one broker describe.
const TRANSACTIONS_PER_BROKER_MAX: usize = 2_000;

/// The number of topic names that a row shows.
const TOPICS_PER_ROW: usize = 2;

#[derive(Serialize)]
struct View {
    rows: Vec<Row>,
    pagination: Pagination,
}

#[derive(Serialize)]
struct Row {
    id: String,
    state: String,
    producer_id: i64,
    age_ms: i64,
    timeout_ms: i32,
    first_topics: Vec<String>,
    topic_count: usize,
    abort: Option<String>,
}

pub(crate) async fn render(context: &PageContext) -> Result<Page, PageError> {
    let list = ListQuery::parse(context, &["-age", "id"])?.with_page_size(COMMAND_PAGE_SIZE);
    let mut transactions = open_transactions(context, &list).await;
    transactions.sort_by(|a, b| {
        list.order(match list.column() {
            "age" => b.transaction_start_time_ms.cmp(&a.transaction_start_time_ms),
            _ => a.transactional_id.cmp(&b.transactional_id),
        })
    });
    let (transactions, pagination) = list.paginate(transactions);
    let rows = transactions.into_iter().map(|transaction| Row {
        abort: with_operand(&["transaction", "abort"], &transaction.transactional_id),
        id: transaction.transactional_id,
        state: transaction.transaction_state,
        producer_id: transaction.producer_id,
        age_ms: wall_clock_ms().saturating_sub(transaction.transaction_start_time_ms).max(0),
        timeout_ms: transaction.transaction_timeout_ms,
        topic_count: transaction.topics.len(),
        first_topics: transaction.topics.into_iter().take(TOPICS_PER_ROW).map(|entry| entry.topic).collect(),
    });
    Ok(Page::new("transactions.html", "Transactions", View { rows: rows.collect(), pagination }))
}

/// Returns the open transactions that match the search and that the user may describe.
async fn open_transactions(context: &PageContext, list: &ListQuery) -> Vec<TransactionState> {
    let request =
        ListTransactionsRequest { state_filters: OPEN_STATES.map(str::to_owned).into(), ..Default::default() };
    let mut requests = Vec::new();
    for (broker, response) in context.call_all(&request).await {
        let error = ErrorCode::from_wire(response.error_code);
        if error != ErrorCode::None {
            context.notice(Level::Warning, format!("The transactions of broker {broker} are missing: {error}."));
        }
        let ids = response.transaction_states.into_iter().map(|listed| listed.transactional_id);
        let mut transactional_ids: Vec<String> = ids.filter(|id| list.matches(id)).collect();
        if transactional_ids.len() > TRANSACTIONS_PER_BROKER_MAX {
            context.notice(Level::Info, "There are too many open transactions to list all. Search for an ID.");
            transactional_ids.truncate(TRANSACTIONS_PER_BROKER_MAX);
        }
        if !transactional_ids.is_empty() {
            requests.push((broker, DescribeTransactionsRequest { transactional_ids }));
        }
    }
    let described = context.call_each(requests).await.into_iter().flat_map(|(_, response)| response.transaction_states);
    // A transaction may have ended between the two requests.
    described.filter(|transaction| OPEN_STATES.contains(&transaction.transaction_state.as_str())).collect()
}
