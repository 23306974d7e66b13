//! Asks coordinators for the state and the members of groups.

use std::collections::BTreeMap;

use sakia_protocol::client::{CONSUMER, GroupDescription, SHARE, STREAMS};
use sakia_protocol::ids::BrokerId;
use sakia_protocol::messages::consumer_group_describe::ConsumerGroupDescribeRequest;
use sakia_protocol::messages::describe_groups::DescribeGroupsRequest;
use sakia_protocol::messages::share_group_describe::ShareGroupDescribeRequest;
use sakia_protocol::messages::streams_group_describe::StreamsGroupDescribeRequest;

use crate::{PageContext, join_all};

/// Describes groups, given the coordinator, the type and the ID of each. A wrong type yields `GROUP_ID_NOT_FOUND`.
pub(crate) async fn describe_groups<'a>(
    context: &PageContext,
    groups: impl IntoIterator<Item = (BrokerId, &'a str, &'a str)>,
) -> Vec<GroupDescription> {
    let mut requests: BTreeMap<(BrokerId, &str), Vec<String>> = BTreeMap::new();
    for (coordinator, group_type, id) in groups {
        requests.entry((coordinator, group_type)).or_default().push(id.to_owned());
    }
    let described = requests.into_iter().map(async |((coordinator, group_type), ids)| -> Vec<GroupDescription> {
        macro_rules! call {
            ($request:ident { $field:ident }) => {{
                let request = $request { $field: ids, ..Default::default() };
                let response = context.call_or_report(coordinator, &request).await;
                response.into_iter().flat_map(|(_, response)| response.groups).map(Into::into).collect()
            }};
        }
        match group_type {
            CONSUMER => call!(ConsumerGroupDescribeRequest { group_ids }),
            SHARE => call!(ShareGroupDescribeRequest { group_ids }),
            STREAMS => call!(StreamsGroupDescribeRequest { group_ids }),
            _ => call!(DescribeGroupsRequest { groups }),
        }
    });
    join_all(described).await.into_iter().flatten().collect()
}
