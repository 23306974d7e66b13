//! The pages, and the table that maps paths to them.

mod acls;
mod advice;
mod broker;
mod brokers;
mod clients;
mod cost;
mod group;
mod groups;
mod mirrors;
mod overview;
mod quotas;
mod reassignments;
mod records;
mod topic;
mod topics;
mod transactions;
mod users;
mod wal;

use std::pin::Pin;

use crate::{Page, PageContext, PageError};

/// All pages. The sections appear in the navigation in this order.
pub(crate) const ROUTES: &[Route] = &[
    Route::section("/", "Overview", |context| Box::pin(overview::render(context))),
    Route::section("/brokers", "Brokers", |context| Box::pin(brokers::render(context))),
    Route::detail("/broker", "/brokers", |context| Box::pin(broker::render(context))),
    Route::section("/topics", "Topics", |context| Box::pin(topics::render(context))),
    Route::detail("/topic", "/topics", |context| Box::pin(topic::render(context))),
    Route::detail("/records", "/topics", |context| Box::pin(records::render(context))),
    Route::section("/groups", "Groups", |context| Box::pin(groups::render(context))),
    Route::detail("/group", "/groups", |context| Box::pin(group::render(context))),
    Route::section("/clients", "Clients", |context| Box::pin(clients::render(context))),
    Route::section("/transactions", "Transactions", |context| Box::pin(transactions::render(context))),
    Route::section("/users", "Users", |context| Box::pin(users::render(context))),
    Route::section("/acls", "ACLs", |context| Box::pin(acls::render(context))),
    Route::section("/quotas", "Quotas", |context| Box::pin(quotas::render(context))),
    Route::section("/reassignments", "Reassignments", |context| Box::pin(reassignments::render(context))),
    Route::section("/mirrors", "Mirrors", |context| Box::pin(mirrors::render(context))),
    Route::section("/wal", "Remote WAL", |context| Box::pin(wal::render(context))),
    Route::section("/cost", "Cost", |context| Box::pin(cost::render(context))),
    Route::section("/advice", "Advice", |context| Box::pin(advice::render(context))),
];

type Render = for<'a> fn(&'a PageContext) -> Pin<Box<dyn Future<Output = Result<Page, PageError>> + 'a>>;

pub(crate) struct Route {
    pub(crate) path: &'static str,
    /// The path of the section that the navigation highlights.
    pub(crate) section: &'static str,
    /// The name in the navigation, which only sections have.
    pub(crate) name: Option<&'static str>,
    pub(crate) render: Render,
}

impl Route {
    const fn section(path: &'static str, name: &'static str, render: Render) -> Self {
        Self { path, section: path, name: Some(name), render }
    }

    const fn detail(path: &'static str, section: &'static str, render: Render) -> Self {
        Self { path, section, name: None, render }
    }
}
