//! `sakia topic`: manages topics, and writes, reads and deletes their records.

mod alter;
mod consume;
mod describe;
mod produce;
mod record_format;
mod template;
mod trim;

use clap::Subcommand;
use sakia_admin::format::quantity;
use sakia_client::NewTopic;
use serde_json::json;

use crate::error::CliError;
use crate::internal::InternalArgs;
use crate::output::{print, print_deleted};
use crate::prompt::ConfirmArgs;
use crate::properties::key_value;
use crate::{ConnectionArgs, rebalance};

#[derive(Subcommand)]
pub enum TopicCommand {
    /// Create a topic
    #[command(after_help = "\
Examples:
  # Create a topic with the defaults of the cluster.
  sakia topic create orders

  # Create a compacted topic with six partitions and three replicas.
  sakia topic create users -p 6 -r 3 --config cleanup.policy=compact")]
    Create {
        /// Topic name
        name: String,
        /// Number of partitions; defaults to num.partitions
        #[arg(short, long)]
        partitions: Option<i32>,
        /// Number of replicas; defaults to default.replication.factor
        #[arg(short, long)]
        replication_factor: Option<i16>,
        /// Topic config to set; may be repeated
        #[arg(short, long = "config", alias = "set", value_name = "KEY=VALUE")]
        configs: Vec<String>,
        #[command(flatten)]
        connection: ConnectionArgs,
    },
    /// List topics with their numbers of partitions and replicas
    #[command(after_help = "\
Examples:
  # List the topics of applications.
  sakia topic list

  # Also list __consumer_offsets and the other internal topics.
  sakia topic list --internal")]
    List {
        #[command(flatten)]
        internal: InternalArgs,
        #[command(flatten)]
        connection: ConnectionArgs,
    },
    /// Show partitions with their replicas, offsets and sizes
    #[command(after_help = describe::EXAMPLES)]
    Describe(describe::DescribeArgs),
    /// Add partitions to a topic, or change its configs or its replication factor
    #[command(after_help = alter::EXAMPLES)]
    Alter(alter::AlterArgs),
    /// Move a partition to the brokers that you name
    Reassign(rebalance::ReassignArgs),
    /// Write records from standard input, one per line
    #[command(after_help = produce::EXAMPLES)]
    Produce(produce::ProduceArgs),
    /// Print records
    #[command(after_help = consume::EXAMPLES)]
    Consume(consume::ConsumeArgs),
    /// Delete the oldest records of a topic
    #[command(after_help = trim::EXAMPLES)]
    Trim(trim::TrimArgs),
    /// Delete topics
    #[command(after_help = "\
Examples:
  # Delete two topics after a confirmation.
  sakia topic delete orders users

  # Delete a topic from a script.
  sakia topic delete orders --yes")]
    Delete {
        /// Topic names
        #[arg(required = true)]
        names: Vec<String>,
        #[command(flatten)]
        confirm: ConfirmArgs,
        #[command(flatten)]
        connection: ConnectionArgs,
    },
}

pub(crate) fn run(command: TopicCommand) -> Result<(), CliError> {
    match command {
        TopicCommand::Create { name, partitions, replication_factor, configs, connection } => {
            let configs =
                configs.iter().map(|text| key_value("--config", text).map(|(key, value)| (key.into(), value.into())));
            let configs = configs.collect::<Result<_, _>>()?;
            create(&NewTopic { name, partitions, replication_factor, configs }, &connection)
        }
        TopicCommand::List { internal, connection } => describe::list(internal, &connection),
        TopicCommand::Describe(args) => describe::run(&args),
        TopicCommand::Alter(args) => alter::run(&args),
        TopicCommand::Reassign(args) => rebalance::reassign(&args),
        TopicCommand::Produce(args) => produce::run(&args),
        TopicCommand::Consume(args) => consume::run(&args),
        TopicCommand::Trim(args) => trim::run(&args),
        TopicCommand::Delete { names, confirm, connection } => delete(&names, confirm, &connection),
    }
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
        let each = if topic.num_partitions == 1 { "" } else { " each" };
        let partitions = quantity(topic.num_partitions, "partition");
        let replicas = quantity(topic.replication_factor, "replica");
        format!("created topic {}: {partitions}, {replicas}{each}\n", topic.name)
    })
}

fn delete(names: &[String], confirm: ConfirmArgs, connection: &ConnectionArgs) -> Result<(), CliError> {
    let mut client = connection.connect()?;
    let (noun, pronoun) = if names.len() == 1 { ("topic", "its") } else { ("topics", "their") };
    confirm.confirm(&format!("Delete {noun} {} and all {pronoun} records?", names.join(", ")))?;
    let results = client.delete_each_topic(names)?.into_iter().map(|result| result.map_err(CliError::from));
    print_deleted(connection.output.format(), results)
}
