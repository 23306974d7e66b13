//! `sakia topic`: creates, lists, describes and deletes topics.

use clap::Subcommand;
use sakia_client::{Client, NewTopic, check};
use sakia_protocol::messages::describe_topic_partitions::{
    DescribeTopicPartitionsRequest, DescribeTopicPartitionsResponseTopic, TopicRequest,
};
use serde_json::{Value, json};

use crate::ConnectionArgs;
use crate::error::CliError;
use crate::output::{list, print, row, table};
use crate::properties::key_value;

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
        connection: ConnectionArgs,
    },
    /// List topics
    List {
        #[command(flatten)]
        connection: ConnectionArgs,
    },
    /// Show partitions with their leaders and replicas
    Describe {
        /// Topic names; defaults to all topics
        names: Vec<String>,
        #[command(flatten)]
        connection: ConnectionArgs,
    },
    /// Delete topics
    Delete {
        /// Topic names
        #[arg(required = true)]
        names: Vec<String>,
        #[command(flatten)]
        connection: ConnectionArgs,
    },
}

pub(crate) fn run(command: TopicCommand) -> Result<(), CliError> {
    match command {
        TopicCommand::Create { name, partitions, replication_factor, configs, connection } => {
            let configs = configs.iter().map(|text| config(text)).collect::<Result<_, _>>()?;
            create(&NewTopic { name, partitions, replication_factor, configs }, &connection)
        }
        TopicCommand::List { connection } => names(&connection),
        TopicCommand::Describe { names, connection } => describe(&names, &connection),
        TopicCommand::Delete { names, connection } => delete(&names, &connection),
    }
}

fn config(text: &str) -> Result<(String, String), CliError> {
    let (name, value) = key_value("--config", text)?;
    Ok((name.to_owned(), value.to_owned()))
}

fn create(topic: &NewTopic, connection: &ConnectionArgs) -> Result<(), CliError> {
    let topic = connection.connect()?.create_topic(topic)?;
    let value = json!({
        "topic": topic.name,
        "topic_id": topic.topic_id.to_string(),
        "partitions": topic.num_partitions,
        "replication_factor": topic.replication_factor,
    });
    print(connection.output.format(), &value, || {
        let (partitions, replicas) = (topic.num_partitions, topic.replication_factor);
        let replicas = if replicas == 1 { "1 replica".to_owned() } else { format!("{replicas} replicas") };
        match partitions {
            1 => format!("created topic {}: 1 partition, {replicas}\n", topic.name),
            _ => format!("created topic {}: {partitions} partitions, {replicas} each\n", topic.name),
        }
    })
}

fn names(connection: &ConnectionArgs) -> Result<(), CliError> {
    let topics = connection.connect()?.metadata(None)?.topics;
    let mut names: Vec<String> = topics.into_iter().filter_map(|topic| topic.name).collect();
    names.sort_unstable();
    print(connection.output.format(), &json!(names), || names.iter().map(|name| format!("{name}\n")).collect())
}

fn describe(names: &[String], connection: &ConnectionArgs) -> Result<(), CliError> {
    let mut topics = describe_all(&mut connection.connect()?, names)?;
    topics.sort_unstable_by(|a, b| a.name.cmp(&b.name));
    let mut errors = Vec::new();
    topics.retain(|topic| {
        let found = check(topic.error_code, &format!("topic {}", topic.name.as_deref().unwrap_or("?")), None);
        found.map_err(|error| errors.push(error.into())).is_ok()
    });
    if topics.is_empty() && !errors.is_empty() {
        return CliError::combine(&errors);
    }
    let value: Vec<Value> = topics.iter().map(topic_to_json).collect();
    print(connection.output.format(), &json!(value), || {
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
    CliError::combine(&errors)
}

/// Describes the given topics, or all topics if `names` is empty, and follows the pagination cursor.
fn describe_all(client: &mut Client, names: &[String]) -> Result<Vec<DescribeTopicPartitionsResponseTopic>, CliError> {
    let topics = names.iter().map(|name| TopicRequest { name: name.clone() }).collect();
    let mut request = DescribeTopicPartitionsRequest { topics, ..Default::default() };
    let mut found: Vec<DescribeTopicPartitionsResponseTopic> = Vec::new();
    loop {
        let response = client.call(&request)?;
        for mut topic in response.topics {
            match found.last_mut().filter(|last| last.name == topic.name) {
                Some(last) => last.partitions.append(&mut topic.partitions),
                None => found.push(topic),
            }
        }
        request.cursor = response.next_cursor;
        if request.cursor.is_none() {
            return Ok(found);
        }
    }
}

fn topic_to_json(topic: &DescribeTopicPartitionsResponseTopic) -> Value {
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

fn delete(names: &[String], connection: &ConnectionArgs) -> Result<(), CliError> {
    let (mut deleted, mut errors) = (Vec::new(), Vec::new());
    for result in connection.connect()?.delete_each_topic(names)? {
        match result {
            Ok(name) => deleted.push(name),
            Err(error) => errors.push(error.into()),
        }
    }
    if !deleted.is_empty() {
        print(connection.output.format(), &json!({ "deleted": deleted }), || {
            format!("deleted {}\n", deleted.join(", "))
        })?;
    }
    CliError::combine(&errors)
}
