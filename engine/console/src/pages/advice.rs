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
    Ok(Page::new("advice.html", "Advice", context! { advice => gather(context, bill.as_ref()).await? }))
}

/// Returns the advice that the user may see.
pub(super) async fn gather(context: &PageContext, bill: Option<&Bill>) -> Result<Vec<Advice>, PageError> {
    let mut metrics = None;
    if context.can_describe_cluster() {
        metrics = Some(context.metrics(None, &advice::metric_prefixes(), advice::LOAD_PERIOD).await);
    }
    let is_visible = |topic: &str| context.can_describe_topic(topic);
    let topic_defaults = &context.config().topic_defaults;
    let measured = metrics.as_ref().zip(bill);
    context.with_image(|image| advice::find(image, topic_defaults, is_visible, measured, wall_clock_ms()))
}
