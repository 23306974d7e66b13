//! The page that lists all advice.

use minijinja::context;
use sakia_admin::advice::{self, Advice};
use sakia_admin::bill::Bill;
use sakia_io::wall_clock_ms;

use super::cost;
use crate::{Level, Page, PageContext, PageError};

pub(crate) async fn render(context: &PageContext) -> Result<Page, PageError> {
    if !context.can_describe_cluster() {
        let text =
            "This page covers only your topics. Advice about producers and brokers needs Describe on the cluster.";
        context.notice(Level::Info, text);
    }
    let bill = cost::read_bill(context).await.map(|(bill, _)| bill);
    Ok(Page::new("advice.html", "Advice", context! { advice => gather(context, bill.as_ref()).await }))
}

/// Returns the advice that the user may see.
pub(super) async fn gather(context: &PageContext, bill: Option<&Bill>) -> Vec<Advice> {
    let mut metrics = None;
    if context.can_describe_cluster() {
        metrics = Some(context.metrics(None, &advice::metric_prefixes(), advice::LOAD_PERIOD).await);
    }
    let measured = metrics.as_ref().zip(bill);
    advice::find(context.metadata(), measured, wall_clock_ms())
}
