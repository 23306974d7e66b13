//! Handles Sakia's DescribeMetrics, which returns the broker's metrics on a Kafka listener.
//!
//! A page can have many megabytes, so the blocking pool renders it. The series of topics that the sender may not
//! describe are merged into the `__other__` series, which hides the names and keeps the sums. The series of a group are
//! left out unless the sender may describe both the group and the topic, as for its offsets.

use std::collections::BTreeSet;

use sakia_io::{maybe_yield, wall_clock_ms};
use sakia_metadata::acl::{AclOperation, ResourceType};
use sakia_metrics::{Format, NONE, OTHER, Registry, is_verbatim_label, samples};
use sakia_network::connection::Request;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::messages::describe_metrics::{DescribeMetricsRequest, DescribeMetricsResponse};

use super::ApiContext;
use super::redacted_metrics::merge_series;

/// A larger page fails with MESSAGE_TOO_LARGE, because the sums over a truncated one would be wrong. The number of
/// series in each family is bounded.
const PAGE_BYTES_MAX: usize = 32 << 20;

/// A request with more prefixes fails with INVALID_REQUEST. Sakia's tools select only a few families.
const PREFIXES_MAX: usize = 256;

const TOPIC_LABEL: &str = "topic";
const GROUP_LABEL: &str = "group";

pub(super) async fn handle(
    context: &ApiContext,
    request: &Request,
    body: DescribeMetricsRequest,
) -> DescribeMetricsResponse {
    describe(context, request, body)
        .await
        .unwrap_or_else(|error| DescribeMetricsResponse { error_code: error.code(), ..Default::default() })
}

async fn describe(
    context: &ApiContext,
    request: &Request,
    body: DescribeMetricsRequest,
) -> Result<DescribeMetricsResponse, ErrorCode> {
    let prefixes = body.name_prefixes.unwrap_or_else(|| vec![String::new()]);
    if prefixes.len() > PREFIXES_MAX {
        return Err(ErrorCode::InvalidRequest);
    }
    request.reserve_for_listing().await;
    let metrics = context.metrics.clone();
    let has_authorizer = context.access_control.is_enabled();
    let read = move || {
        let page = render(&metrics.registry, |name| prefixes.iter().any(|prefix| name.starts_with(prefix.as_str())))?;
        let names = if has_authorizer { names_in(&page) } else { Names::default() };
        Ok::<_, ErrorCode>((page, names))
    };
    let (mut page, names) = request.run_blocking(read).await?;
    let timestamp_ms = wall_clock_ms();
    request.reserve_memory(2 * page.len()).await;
    let hidden = Names {
        topics: denied(context, request, ResourceType::Topic, names.topics).await,
        groups: denied(context, request, ResourceType::Group, names.groups).await,
    };
    if !(hidden.topics.is_empty() && hidden.groups.is_empty()) {
        page = request.run_blocking(move || hide_topics(&without_groups(&page, &hidden), &hidden.topics)).await;
    }
    Ok(DescribeMetricsResponse { error_code: ErrorCode::None.code(), timestamp_ms, page: page.into() })
}

fn render(registry: &Registry, is_selected: impl Fn(&str) -> bool) -> Result<String, ErrorCode> {
    let mut scrape = registry.scrape_selected(Format::Prometheus, is_selected);
    let mut page = String::new();
    while scrape.write(&mut page) {
        if page.len() > PAGE_BYTES_MAX {
            return Err(ErrorCode::MessageTooLarge);
        }
    }
    Ok(page)
}

/// Values of the labels that name resources.
#[derive(Default)]
struct Names {
    topics: BTreeSet<String>,
    groups: BTreeSet<String>,
}

fn names_in(page: &str) -> Names {
    let mut names = Names::default();
    for sample in samples(page) {
        let topic = sample.label(TOPIC_LABEL);
        if !["", NONE, OTHER].contains(&topic) && !names.topics.contains(topic) {
            names.topics.insert(topic.to_owned());
        }
        let group = sample.label(GROUP_LABEL);
        if !group.is_empty() && !names.groups.contains(group) {
            names.groups.insert(group.to_owned());
        }
    }
    names
}

/// Returns those of `names` that the sender of `request` may not describe. As for any listing, no denial is logged.
async fn denied(
    context: &ApiContext,
    request: &Request,
    resource_type: ResourceType,
    names: BTreeSet<String>,
) -> BTreeSet<String> {
    let mut denied = BTreeSet::new();
    for name in names {
        let is_allowed = context.replicas.with_image(|image| {
            let access = context.access_control.access(&image.acls, request);
            access.is_allowed(AclOperation::Describe, resource_type, &name)
        });
        // A label that was shortened or escaped may not be the group's ID, so the group's ACLs cannot be checked.
        if !(is_allowed && is_verbatim_label(&name)) {
            denied.insert(name);
        }
        maybe_yield().await;
    }
    denied
}

/// Removes the series of the hidden groups, and those of any group in a hidden topic.
fn without_groups(page: &str, hidden: &Names) -> String {
    let is_hidden = |line: &str| {
        samples(line).any(|sample| {
            let group = sample.label(GROUP_LABEL);
            !group.is_empty() && (hidden.groups.contains(group) || hidden.topics.contains(sample.label(TOPIC_LABEL)))
        })
    };
    page.split_inclusive('\n').filter(|line| !is_hidden(line)).collect()
}

/// Merges the series of the `hidden` topics into the series of the topic `__other__`.
fn hide_topics(page: &str, hidden: &BTreeSet<String>) -> String {
    merge_series(page, &[TOPIC_LABEL, "partition"], |sample| {
        sample.label(TOPIC_LABEL) == OTHER || hidden.contains(sample.label(TOPIC_LABEL))
    })
}

#[cfg(test)]
mod tests {
    use sakia_metrics::Description;

    use super::*;

    #[test]
    fn hidden_topics_keep_their_sums_and_lose_their_names() {
        let registry = Registry::new();
        let bytes = registry.counters(Description::new("bytes_total", "Bytes.").labels(&["topic", "partition"]));
        for values in [["open", "0"], ["secret", "0"], ["secret", "1"], [OTHER, OTHER]] {
            bytes.with(&values).add(2);
        }
        let wait =
            registry.histograms(Description::new("wait", "Wait.").labels(&["client", "topic"]).buckets(&[5, 10]));
        registry.summaries(Description::new("wait_recent", "Wait.").summary_of("wait"));
        wait.with(&["a\"b", "secret"]).record(7);
        let page = render(&registry, |_| true).expect("the page is small");
        assert_eq!(names_in(&page).topics, ["open".to_owned(), "secret".to_owned()].into());

        let page = hide_topics(&page, &["secret".to_owned()].into());
        let expected = [
            r#"bytes_total{topic="open",partition="0"} 2"#,
            r#"bytes_total{topic="__other__",partition="__other__"} 6"#,
            r#"wait_bucket{client="a\"b",topic="__other__",le="5.0"} 0"#,
            r#"wait_bucket{client="a\"b",topic="__other__",le="10.0"} 1"#,
            r#"wait_bucket{client="a\"b",topic="__other__",le="+Inf"} 1"#,
            r#"wait_sum{client="a\"b",topic="__other__"} 7"#,
            r#"wait_count{client="a\"b",topic="__other__"} 1"#,
            r#"wait_recent_sum{client="a\"b",topic="__other__"} 7"#,
            r#"wait_recent_count{client="a\"b",topic="__other__"} 1"#,
        ];
        assert_eq!(page.lines().filter(|line| !line.starts_with('#')).collect::<Vec<_>>(), expected);
    }
}
