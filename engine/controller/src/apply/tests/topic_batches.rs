//! Tests batches of topic commands, and the indexes of the image on which their checks rely.

use super::*;

fn creation(number: u8, name: &str, partitions: usize) -> Command {
    let assignments = vec![vec![id(1)]; partitions];
    CreateTopic { topic_id: topic_id(number), name: name.to_owned(), configs: Configs::new(), assignments }.into()
}

fn rejections(cluster: &mut Cluster, commands: Vec<Command>) -> Vec<(usize, ErrorCode)> {
    let proposal =
        Proposal { controller_epoch: Default::default(), wall_clock_ms: 0, command: TopicBatch { commands }.into() };
    let decision = cluster.apply(Proposal::decode(&proposal.encode()).unwrap().command).unwrap();
    decision.rejected.iter().map(|(position, error)| (*position, error.code())).collect()
}

#[test]
fn commands_that_depend_on_each_other_are_rejected() {
    let mut cluster = Cluster::with_brokers(1);
    cluster.create(&[&[1]]);
    let commands = vec![
        DeleteTopic { topic_id: topic_id(1) }.into(),
        set_config(ConfigResource::Topic(topic_id(1)), "retention.ms", "1").into(),
        creation(2, "a.b", 1),
        creation(3, "a_b", 1),
        creation(2, "c", 1),
        set_config(ConfigResource::Cluster, "log.retention.ms", "1").into(),
        TopicBatch { commands: vec![creation(4, "d", 1)] }.into(),
    ];
    let invalid = ErrorCode::InvalidRequest;
    let expected = [(1, invalid), (3, ErrorCode::InvalidTopicException), (4, invalid), (5, invalid), (6, invalid)];
    assert_eq!(rejections(&mut cluster, commands), expected);
    assert_eq!(cluster.image.topics().map(|topic| topic.name.as_str()).collect::<Vec<_>>(), ["a.b"]);
}

#[test]
fn partition_limit_in_the_log_covers_the_whole_batch() {
    let mut cluster = Cluster::with_brokers(1);
    cluster.apply(set_config(ConfigResource::Cluster, ClusterLimit::Partitions.key(), "5")).unwrap();
    let commands = vec![creation(1, "a", 3), creation(2, "b", 3), creation(3, "c", 2)];
    assert_eq!(rejections(&mut cluster, commands), [(1, ErrorCode::PolicyViolation)]);

    cluster.apply(set_config(ConfigResource::Cluster, ClusterLimit::Partitions.key(), "1")).unwrap();
    assert_eq!(rejections(&mut cluster, vec![DeleteTopic { topic_id: topic_id(1) }.into()]), []);
}

#[test]
fn indexes_follow_repeated_events_and_survive_a_snapshot() {
    let mut cluster = Cluster::with_brokers(1);
    let extension =
        CreatePartitions { topic_id: topic_id(1), first: PartitionIndex::new(2), assignments: vec![vec![id(1)]] };
    let deletion = DeleteTopic { topic_id: topic_id(2) };
    for command in [creation(1, "a.b_c", 2), creation(2, "d.e", 4), extension.into(), deletion.into()] {
        for event in cluster.apply(command).unwrap().events {
            cluster.image.apply(cluster.image.index, &event);
        }
    }
    let image = &cluster.image;
    assert_eq!(Image::decode(&image.encode()).unwrap(), *image);
    assert_eq!(image.partition_count(), 3);
    assert_eq!(
        ["a_b.c", "a_b_c", "a.b", "d_e"].map(|name| image.has_colliding_topic(name)),
        [true, true, false, false]
    );
}
