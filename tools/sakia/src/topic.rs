//! `sakia topic`: creates, lists, describes and deletes topics.

use clap::Subcommand;
use sakia_protocol::messages::create_topics::{CreatableTopic, CreatableTopicConfig, CreateTopicsRequest};
use sakia_protocol::messages::delete_topics::{DeleteTopicState, DeleteTopicsRequest};
use sakia_protocol::messages::describe_topic_partitions::{
    DescribeTopicPartitionsRequest, DescribeTopicPartitionsResponseTopic, TopicRequest,
};
use serde_json::{Value, json};

use crate::Asking;
use crate::client::{Client, check};
use crate::failure::Failure;
use crate::output::{list, print, row, table};
use crate::properties::key_value;

/// The timeout that the controller applies to a request. The client's own timeout is longer.
const TIMEOUT_MS: i32 = 10_000;

/// Subcommands of `sakia topic`.
#[derive(Subcommand)]
pub(crate) enum TopicCommand {
    /// Create a topic
    Create {
        /// Topic name
        name: String,
        /// Number of partitions; defaults to num.partitions
        #[arg(long)]
        partitions: Option<i32>,
        /// Number of replicas; defaults to default.replication.factor
        #[arg(long)]
        replication_factor: Option<i16>,
        /// Topic config to set; may be repeated
        #[arg(long = "config", value_name = "KEY=VALUE")]
        configs: Vec<String>,
        #[command(flatten)]
        asking: Asking,
    },
    /// List topics
    List {
        #[command(flatten)]
        asking: Asking,
    },
    /// Show partitions with their leaders and replicas
    Describe {
        /// Topic names; defaults to all topics
        names: Vec<String>,
        #[command(flatten)]
        asking: Asking,
    },
    /// Delete topics
    Delete {
        /// Topic names
        #[arg(required = true)]
        names: Vec<String>,
        #[command(flatten)]
        asking: Asking,
    },
}

pub(crate) fn run(command: TopicCommand) -> Result<(), Failure> {
    match command {
        TopicCommand::Create { name, partitions, replication_factor, configs, asking } => {
            let topic = CreatableTopic {
                name,
                num_partitions: partitions.unwrap_or(-1),
                replication_factor: replication_factor.unwrap_or(-1),
                configs: configs.iter().map(|text| config(text)).collect::<Result<_, _>>()?,
                ..Default::default()
            };
            create(topic, &asking)
        }
        TopicCommand::List { asking } => names(&asking),
        TopicCommand::Describe { names, asking } => describe(&names, &asking),
        TopicCommand::Delete { names, asking } => delete(&names, &asking),
    }
}

fn config(text: &str) -> Result<CreatableTopicConfig, Failure> {
    let (name, value) = key_value("--config", text)?;
    Ok(CreatableTopicConfig { name: name.to_owned(), value: Some(value.to_owned()) })
}

fn create(topic: CreatableTopic, asking: &Asking) -> Result<(), Failure> {
    let mut client = asking.connect()?;
    let request = CreateTopicsRequest { topics: vec![topic], timeout_ms: TIMEOUT_MS, ..Default::default() };
    let answer = client.ask(&request)?;
    for topic in &answer.topics {
        check(topic.error_code, &format!("topic {}", topic.name), topic.error_message.as_deref())?;
        let value = json!({
            "topic": topic.name,
            "topic_id": topic.topic_id.to_string(),
            "partitions": topic.num_partitions,
            "replication_factor": topic.replication_factor,
        });
        print(asking.shown.form(), &value, || {
            let (partitions, replicas) = (topic.num_partitions, topic.replication_factor);
            format!("created topic {}: {partitions} partitions, {replicas} replicas each\n", topic.name)
        })?;
    }
    Ok(())
}

fn names(asking: &Asking) -> Result<(), Failure> {
    let topics = asking.connect()?.metadata(None)?.topics;
    let mut names: Vec<String> = topics.into_iter().filter_map(|topic| topic.name).collect();
    names.sort_unstable();
    print(asking.shown.form(), &json!(names), || names.iter().map(|name| format!("{name}\n")).collect())
}

fn describe(names: &[String], asking: &Asking) -> Result<(), Failure> {
    let mut topics = described(&mut asking.connect()?, names)?;
    topics.sort_unstable_by(|a, b| a.name.cmp(&b.name));
    let mut failures = Vec::new();
    topics.retain(|topic| {
        let found = check(topic.error_code, &format!("topic {}", topic.name.as_deref().unwrap_or("?")), None);
        found.map_err(|failure| failures.push(failure)).is_ok()
    });
    if topics.is_empty() && !failures.is_empty() {
        return Failure::of_all(&failures);
    }
    let value: Vec<Value> = topics.iter().map(topic_value).collect();
    print(asking.shown.form(), &json!(value), || {
        let mut rows = vec![row([&"topic", &"partition", &"leader", &"epoch", &"replicas", &"in sync"])];
        for topic in &topics {
            let name = topic.name.as_deref().unwrap_or("?");
            rows.extend(topic.partitions.iter().map(|partition| {
                let leader = if partition.leader_id < 0 { "none".to_owned() } else { partition.leader_id.to_string() };
                let (replicas, isr) = (list(&partition.replica_nodes), list(&partition.isr_nodes));
                row([&name, &partition.partition_index, &leader, &partition.leader_epoch, &replicas, &isr])
            }));
        }
        table(&rows)
    })?;
    Failure::of_all(&failures)
}

/// Describes the given topics, or all topics if `names` is empty, and follows the pagination cursor.
fn described(client: &mut Client, names: &[String]) -> Result<Vec<DescribeTopicPartitionsResponseTopic>, Failure> {
    let topics = names.iter().map(|name| TopicRequest { name: name.clone() }).collect();
    let mut request = DescribeTopicPartitionsRequest { topics, ..Default::default() };
    let mut found: Vec<DescribeTopicPartitionsResponseTopic> = Vec::new();
    loop {
        let answer = client.ask(&request)?;
        for mut topic in answer.topics {
            match found.last_mut().filter(|last| last.name == topic.name) {
                Some(last) => last.partitions.append(&mut topic.partitions),
                None => found.push(topic),
            }
        }
        request.cursor = answer.next_cursor;
        if request.cursor.is_none() {
            return Ok(found);
        }
    }
}

fn topic_value(topic: &DescribeTopicPartitionsResponseTopic) -> Value {
    let partitions = topic.partitions.iter().map(|partition| {
        json!({
            "partition": partition.partition_index,
            "leader": (partition.leader_id >= 0).then_some(partition.leader_id),
            "leader_epoch": partition.leader_epoch,
            "replicas": partition.replica_nodes,
            "isr": partition.isr_nodes,
        })
    });
    json!({
        "topic": topic.name,
        "topic_id": topic.topic_id.to_string(),
        "internal": topic.is_internal,
        "partitions": partitions.collect::<Vec<_>>(),
    })
}

fn delete(names: &[String], asking: &Asking) -> Result<(), Failure> {
    let mut client = asking.connect()?;
    // Versions below 6 use `topic_names` and later versions use `topics`. The encoder writes only the field that
    // applies.
    let request = DeleteTopicsRequest {
        topics: names.iter().map(|name| DeleteTopicState { name: Some(name.clone()), ..Default::default() }).collect(),
        topic_names: names.to_vec(),
        timeout_ms: TIMEOUT_MS,
    };
    let (mut deleted, mut failures) = (Vec::new(), Vec::new());
    for topic in client.ask(&request)?.responses {
        let name = topic.name.unwrap_or_else(|| topic.topic_id.to_string());
        match check(topic.error_code, &format!("topic {name}"), topic.error_message.as_deref()) {
            Ok(()) => deleted.push(name),
            Err(failure) => failures.push(failure),
        }
    }
    if !deleted.is_empty() {
        print(asking.shown.form(), &json!({ "deleted": deleted }), || format!("deleted {}\n", deleted.join(", ")))?;
    }
    Failure::of_all(&failures)
}
