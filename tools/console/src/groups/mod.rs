//! Gathers groups from their coordinators.
//!
//! [`description`] presents groups of the classic and the consumer protocol (KIP-848) alike. [`lag`] measures how far
//! they are behind, and [`history`] keeps samples of that.

pub(crate) mod description;
pub(crate) mod history;
pub(crate) mod lag;

use sakia_admin::lag::Lag;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::BrokerId;
use sakia_protocol::messages::list_groups::{ListGroupsRequest, ListedGroup};
use serde::Serialize;

use crate::{Level, PageContext};

/// Returns the groups that the user may list, each with its coordinator and ordered by that.
pub(crate) async fn list_groups(context: &PageContext) -> Vec<(BrokerId, ListedGroup)> {
    let mut groups = Vec::new();
    for (coordinator, response) in context.call_all(&ListGroupsRequest::default()).await {
        let error = ErrorCode::from_wire(response.error_code);
        if error != ErrorCode::None {
            context.notice(Level::Warning, format!("The groups of broker {coordinator} are missing: {error}."));
        }
        groups.extend(response.groups.into_iter().map(|group| (coordinator, group)));
    }
    groups
}

/// A [`Lag`] as the templates show it. A field is `None` if it is unknown.
#[derive(Serialize)]
pub(crate) struct LagView {
    offsets: Option<String>,
    age: Option<String>,
    /// Whether partitions without a committed offset have records.
    has_uncommitted: bool,
}

impl From<Lag> for LagView {
    fn from(lag: Lag) -> Self {
        Self { offsets: lag.to_text(), age: lag.age_text(), has_uncommitted: lag.uncommitted.value > Some(0) }
    }
}
