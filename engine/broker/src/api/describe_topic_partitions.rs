//! Handles DescribeTopicPartitions, which admin tools use to page through partition assignments.
//!
//! The response lists only assigned replicas. The `metadata` handler differs: it also lists read replicas, so that
//! consumers can fetch from them.

use std::collections::BTreeSet;

use sakia_config::internal_topics::is_marked_internal;
use sakia_metadata::Image;
use sakia_metadata::acl::ResourceType;
use sakia_metadata::image::PartitionImage;
use sakia_network::connection::Request;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::BrokerId;
use sakia_protocol::messages::describe_topic_partitions::{
    Cursor, DescribeTopicPartitionsRequest, DescribeTopicPartitionsResponse, DescribeTopicPartitionsResponsePartition,
    DescribeTopicPartitionsResponseTopic, TopicRequest,
};

use super::authorization::supported_operations;
use super::metadata::{is_reachable, isr_nodes, live_leader, offline_replicas};
use super::{ApiContext, ENTRY_BYTES, missing_topic_error};

pub(super) async fn handle(
    context: &ApiContext,
    request: &Request,
    mut body: DescribeTopicPartitionsRequest,
) -> DescribeTopicPartitionsResponse {
    let broker_limit = i32::try_from(context.config.max_partitions_per_page).unwrap_or(i32::MAX);
    body.response_partition_limit = body.response_partition_limit.min(broker_limit);
    let entries = context.replicas.with_image(|image| {
        let page = usize::try_from(body.response_partition_limit).unwrap_or(0).min(image.partition_count());
        if body.topics.is_empty() { page + image.topics().len() } else { page }
    });
    request.reserve_memory(entries * ENTRY_BYTES).await;
    let image = context.replicas.metadata().snapshot();
    let listener = request.listener.name.clone();
    request.run_sized(move || describe(&image, &body, &listener)).await
}

fn describe(image: &Image, body: &DescribeTopicPartitionsRequest, listener: &str) -> DescribeTopicPartitionsResponse {
    if !has_valid_cursor(body) {
        let entry = |topic: &TopicRequest| topic_entry(&topic.name, ErrorCode::InvalidRequest);
        let topics = body.topics.iter().map(entry).collect();
        return DescribeTopicPartitionsResponse { topics, ..Default::default() };
    }
    let mut response = build_page(image, body, listener);
    // The request has no flag for this field, so Kafka always fills it in.
    for topic in &mut response.topics {
        topic.topic_authorized_operations = supported_operations(true, ResourceType::Topic);
    }
    response
}

/// Returns whether the cursor, if there is one, points into the requested topics.
pub(super) fn has_valid_cursor(body: &DescribeTopicPartitionsRequest) -> bool {
    body.cursor.as_ref().is_none_or(|cursor| {
        cursor.partition_index >= 0
            && (body.topics.is_empty() || body.topics.iter().any(|topic| topic.name == cursor.topic_name))
    })
}

fn topic_entry(name: &str, error: ErrorCode) -> DescribeTopicPartitionsResponseTopic {
    DescribeTopicPartitionsResponseTopic {
        error_code: error.code(),
        name: Some(name.to_owned()),
        is_internal: is_marked_internal(name),
        ..DescribeTopicPartitionsResponseTopic::default()
    }
}

/// Builds the page that starts at the request's cursor and holds up to the requested number of partitions. Topics are
/// sorted by name, including those that do not exist.
fn build_page(image: &Image, body: &DescribeTopicPartitionsRequest, listener: &str) -> DescribeTopicPartitionsResponse {
    let mut remaining = usize::try_from(body.response_partition_limit).unwrap_or(0).max(1);
    let names: BTreeSet<&str> = if body.topics.is_empty() {
        image.topics_by_name().map(|topic| topic.name.as_str()).collect()
    } else {
        body.topics.iter().map(|topic| topic.name.as_str()).collect()
    };
    let (first_topic, first) = match &body.cursor {
        Some(cursor) => (cursor.topic_name.as_str(), usize::try_from(cursor.partition_index).unwrap_or(0)),
        None => ("", 0),
    };
    let mut response = DescribeTopicPartitionsResponse::default();
    for name in names.range(first_topic..) {
        let first = if *name == first_topic { first } else { 0 };
        if remaining == 0 {
            response.next_cursor = Some(cursor(name, first));
            break;
        }
        let Some(topic) = image.topic_named(name) else {
            response.topics.push(topic_entry(name, missing_topic_error(name)));
            continue;
        };
        let entries = topic.partitions.iter().zip(0..).skip(first).take(remaining);
        let partitions: Vec<_> =
            entries.map(|(partition, index)| describe_partition(image, partition, index, listener)).collect();
        let next = first + partitions.len();
        remaining -= partitions.len();
        response.topics.push(DescribeTopicPartitionsResponseTopic {
            topic_id: topic.id,
            partitions,
            ..topic_entry(name, ErrorCode::None)
        });
        if next < topic.partitions.len() {
            response.next_cursor = Some(cursor(name, next));
            break;
        }
    }
    response
}

fn cursor(topic: &str, partition: usize) -> Cursor {
    let partition_index = i32::try_from(partition).expect("a topic's partition count fits in i32");
    Cursor { topic_name: topic.to_owned(), partition_index }
}

fn describe_partition(
    image: &Image,
    partition: &PartitionImage,
    index: i32,
    listener: &str,
) -> DescribeTopicPartitionsResponsePartition {
    let leader = live_leader(image, partition);
    let isr_nodes = isr_nodes(partition);
    let eligible = partition.replicas.iter().filter(|id| partition.is_eligible(**id)).map(|id| id.get());
    let elr = eligible.filter(|id| !isr_nodes.contains(id)).collect();
    DescribeTopicPartitionsResponsePartition {
        error_code: ErrorCode::None.code(),
        partition_index: index,
        leader_id: BrokerId::to_wire(leader.filter(|leader| is_reachable(image, *leader, listener))),
        leader_epoch: partition.leader_epoch.get(),
        replica_nodes: partition.replicas.iter().map(|id| id.get()).collect(),
        isr_nodes,
        eligible_leader_replicas: Some(elr),
        last_known_elr: Some(partition.last_known_leader.iter().map(|id| id.get()).collect()),
        offline_replicas: offline_replicas(image, partition, listener),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use sakia_metadata::event::TopicCreated;
    use sakia_metadata::image::TopicImage;
    use sakia_protocol::ids::{MetadataIndex, Uuid};

    use super::*;

    fn image(topics: &[(&str, usize)]) -> Image {
        let mut image = Image::default();
        for ((name, partitions), number) in topics.iter().zip(1..) {
            let partition = PartitionImage::new(vec![BrokerId::new(1)]);
            let topic = TopicImage::new(Uuid::from_bytes([number; 16]), *name, vec![partition; *partitions]);
            image.apply(MetadataIndex::new(1), &TopicCreated { topic: Arc::new(topic) }.into());
        }
        image
    }

    /// Follows the cursor to the end and returns the topics and partition indexes of each page.
    fn pages(image: &Image, names: &[&str], limit: i32) -> Vec<Vec<(String, Vec<i32>)>> {
        let topics = names.iter().map(|name| TopicRequest { name: (*name).to_owned() }).collect();
        let mut request = DescribeTopicPartitionsRequest { topics, response_partition_limit: limit, cursor: None };
        let mut pages = Vec::new();
        loop {
            let response = build_page(image, &request, "PLAINTEXT");
            let entries = response.topics.iter().map(|topic| {
                let partitions = topic.partitions.iter().map(|entry| entry.partition_index).collect();
                (topic.name.clone().expect("every topic in the response has a name"), partitions)
            });
            pages.push(entries.collect());
            request.cursor = response.next_cursor;
            if request.cursor.is_none() {
                return pages;
            }
        }
    }

    #[test]
    fn cursor_must_point_into_the_requested_topics() {
        let is_valid = |names: &[&str], partition_index| {
            let topics = names.iter().map(|name| TopicRequest { name: (*name).to_owned() }).collect();
            let cursor = Some(Cursor { topic_name: "b".to_owned(), partition_index });
            has_valid_cursor(&DescribeTopicPartitionsRequest { topics, response_partition_limit: 1, cursor })
        };
        assert!(is_valid(&[], 0) && is_valid(&["a", "b"], 7));
        assert!(!is_valid(&[], -1) && !is_valid(&["a", "c"], 0));
    }

    #[test]
    fn every_partition_appears_on_exactly_one_page_for_any_page_size() {
        let image = image(&[("b", 3), ("a", 2), ("c", 1)]);
        let entry = |name: &str, partitions: &[i32]| (name.to_owned(), partitions.to_vec());
        assert_eq!(pages(&image, &[], 100), [[entry("a", &[0, 1]), entry("b", &[0, 1, 2]), entry("c", &[0])]]);
        let two = [vec![entry("a", &[0, 1])], vec![entry("b", &[0, 1])], vec![entry("b", &[2]), entry("c", &[0])]];
        assert_eq!(pages(&image, &[], 2), two);
        assert_eq!(pages(&image, &[], 0).len(), 6, "a limit of 0 returns one partition per page");
        assert_eq!(pages(&image, &["c", "no"], 1), [vec![entry("c", &[0])], vec![entry("no", &[])]]);
    }
}
