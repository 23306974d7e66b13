//! Handles Sakia's DescribeMetrics, which returns the broker's metrics on a Kafka listener.
//!
//! A page can have many megabytes, so the blocking pool renders it. The series of topics that the sender may not
//! describe are merged into the `__other__` series, which hides the names and keeps the sums. With an authorizer, the
//! lag of groups is left out, because their offsets need a permission on each group.

use std::collections::BTreeSet;

use sakia_io::{maybe_yield, wall_clock_ms};
use sakia_metadata::acl::{AclOperation, ResourceType};
use sakia_metrics::{Format, NONE, OTHER, Registry, samples};
use sakia_network::connection::Request;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::messages::describe_metrics::{DescribeMetricsRequest, DescribeMetricsResponse};
use sakia_replica::coordinators::lag::LAG_METRICS_PREFIX;

use super::ApiContext;
use super::redacted_metrics::merge_series;

/// A larger page fails with MESSAGE_TOO_LARGE, because the sums over a truncated one would be wrong.
const PAGE_BYTES_MAX: usize = 32 << 20;

/// A request with more prefixes fails with INVALID_REQUEST.
const PREFIXES_MAX: usize = 256;

const TOPIC_LABEL: &str = "topic";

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
        let is_selected = |name: &str| {
            let is_restricted = has_authorizer && name.starts_with(LAG_METRICS_PREFIX);
            !is_restricted && prefixes.iter().any(|prefix| name.starts_with(prefix.as_str()))
        };
        let page = render(&metrics.registry, is_selected)?;
        let topics = if has_authorizer { topics_in(&page) } else { BTreeSet::new() };
        Ok::<_, ErrorCode>((page, topics))
    };
    let (mut page, topics) = request.run_blocking(read).await?;
    let timestamp_ms = wall_clock_ms();
    request.reserve_memory(2 * page.len()).await;
    let hidden = denied_topics(context, request, topics).await;
    if !hidden.is_empty() {
        page = request.run_blocking(move || hide_topics(&page, &hidden)).await;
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

fn topics_in(page: &str) -> BTreeSet<String> {
    let mut topics = BTreeSet::new();
    for sample in samples(page) {
        let topic = sample.label(TOPIC_LABEL);
        if !["", NONE, OTHER].contains(&topic) && !topics.contains(topic) {
            topics.insert(topic.to_owned());
        }
    }
    topics
}

/// Returns those of `topics` that the sender of `request` may not describe. As for any listing, no denial is logged.
async fn denied_topics(context: &ApiContext, request: &Request, topics: BTreeSet<String>) -> BTreeSet<String> {
    let mut denied = BTreeSet::new();
    for topic in topics {
        let is_allowed = context.replicas.with_image(|image| {
            let access = context.access_control.access(&image.acls, request);
            access.is_allowed(AclOperation::Describe, ResourceType::Topic, &topic)
        });
        if !is_allowed {
            denied.insert(topic);
        }
        maybe_yield().await;
    }
    denied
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
        assert_eq!(topics_in(&page), ["open".to_owned(), "secret".to_owned()].into());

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
