//! `sakia transaction`: lists, describes and aborts transactions. It also works against Apache Kafka.

mod hanging;

use std::time::{Duration, SystemTime};

use clap::{ArgGroup, Args, Subcommand};
use sakia_admin::format;
use sakia_admin::transactions::{ONGOING, OPEN_STATES};
use sakia_client::{ClusterClient, TopicPartition, partition_name, transactions};
use sakia_protocol::messages::describe_transactions::TransactionState;
use serde_json::{Value, json};

use self::hanging::HangingArgs;
use crate::ConnectionArgs;
use crate::error::CliError;
use crate::output::{align_columns, or_none, print, printable, row, table};
use crate::position::timestamp_ms;
use crate::prompt::ConfirmArgs;

/// How long the commands wait for a coordinator, for partition leaders and for the markers of an abort.
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Subcommand)]
pub enum TransactionCommand {
    /// List the open transactions, or find hanging ones
    #[command(after_help = "\
Examples:
  # List the open transactions, oldest first.
  sakia transaction list
  # Find the transactions that no coordinator will ever end.
  sakia transaction list --hanging")]
    List {
        /// Also list the transactional IDs without an open transaction
        #[arg(long, conflicts_with = "HangingArgs")]
        all: bool,
        #[command(flatten)]
        hanging: HangingArgs,
        #[command(flatten)]
        connection: ConnectionArgs,
    },
    /// Show the state, the producer and the partitions of a transactional ID
    #[command(after_help = "\
Examples:
  # Show which partitions a transaction holds back.
  sakia transaction describe billing-1")]
    Describe {
        /// The producer's transactional.id
        id: String,
        #[command(flatten)]
        connection: ConnectionArgs,
    },
    /// Abort a transaction and fence its producer, or abort hanging transactions
    #[command(after_help = "\
Examples:
  # Release the consumers that wait for a stuck producer.
  sakia transaction abort billing-1
  # Abort the hanging transactions of one topic.
  sakia transaction abort --hanging --topic orders")]
    Abort(AbortArgs),
}

#[derive(Args)]
#[command(group(ArgGroup::new("target").required(true).args(["id", "hanging"])))]
pub struct AbortArgs {
    /// The producer's transactional.id
    #[arg(conflicts_with = "HangingArgs")]
    id: Option<String>,
    #[command(flatten)]
    hanging: HangingArgs,
    #[command(flatten)]
    confirm: ConfirmArgs,
    #[command(flatten)]
    connection: ConnectionArgs,
}

pub(crate) fn run(command: TransactionCommand) -> Result<(), CliError> {
    match command {
        TransactionCommand::List { hanging, connection, .. } if hanging.hanging => hanging::list(&hanging, &connection),
        TransactionCommand::List { all, connection, .. } => list(if all { &[] } else { &OPEN_STATES }, &connection),
        TransactionCommand::Describe { id, connection } => describe(&id, &connection),
        TransactionCommand::Abort(AbortArgs { id, hanging, confirm, connection }) => match id {
            Some(id) => abort(&id, confirm, &connection),
            None => hanging::abort(&hanging, confirm, &connection),
        },
    }
}

fn connect(connection: &ConnectionArgs) -> Result<ClusterClient, CliError> {
    Ok(ClusterClient::connect(connection.bootstrap()?, RETRY_TIMEOUT)?)
}

/// Returns the transactions of all coordinators that respond, and the errors of the others.
fn read_all(cluster: &mut ClusterClient, states: &[&str]) -> Result<(Vec<TransactionState>, Vec<CliError>), CliError> {
    let mut transactions = Vec::new();
    let mut errors = Vec::new();
    for (id, result) in cluster.on_each_broker(|_, client| transactions::list(client, states))? {
        match result {
            Ok(listed) => transactions.extend(listed),
            Err(error) => {
                errors.push(CliError::failed(format!("the transactions of broker {id} are missing: {error}")))
            }
        }
    }
    Ok((transactions, errors))
}

fn partitions_of(transaction: &TransactionState) -> Vec<TopicPartition> {
    let topics = transaction.topics.iter();
    topics.flat_map(|topic| topic.partitions.iter().map(|index| (topic.topic.clone(), *index))).collect()
}

/// Returns when the open transaction began. A coordinator also keeps the time of one that has ended.
fn start_time_ms(transaction: &TransactionState) -> Option<i64> {
    OPEN_STATES.contains(&transaction.transaction_state.as_str()).then_some(transaction.transaction_start_time_ms)
}

/// Returns the time since a timestamp, which is zero if that lies in the future.
fn age(since_ms: i64) -> Duration {
    Duration::from_millis(u64::try_from(timestamp_ms(SystemTime::now()).saturating_sub(since_ms)).unwrap_or(0))
}

fn to_json(transaction: &TransactionState) -> Value {
    let partition = |(topic, index): TopicPartition| json!({ "topic": topic, "partition": index });
    json!({
        "transactional_id": transaction.transactional_id,
        "state": transaction.transaction_state,
        "producer_id": transaction.producer_id,
        "producer_epoch": transaction.producer_epoch,
        "start_time_ms": start_time_ms(transaction),
        "timeout_ms": transaction.transaction_timeout_ms,
        "partitions": partitions_of(transaction).into_iter().map(partition).collect::<Value>(),
    })
}

const HEADER: [&str; 7] = ["transactional id", "state", "producer id", "epoch", "open for", "timeout", "partitions"];

fn to_row(transaction: &TransactionState, partitions: &dyn ToString) -> Vec<String> {
    row([
        &transaction.transactional_id,
        &transaction.transaction_state,
        &transaction.producer_id,
        &transaction.producer_epoch,
        &or_none(start_time_ms(transaction).map(age).map(format::duration)),
        &format::duration_seconds(f64::from(transaction.transaction_timeout_ms) / 1000.0),
        partitions,
    ])
}

fn list(states: &[&str], connection: &ConnectionArgs) -> Result<(), CliError> {
    let (mut transactions, errors) = read_all(&mut connect(connection)?, states)?;
    if !transactions.is_empty() || errors.is_empty() {
        transactions.sort_by_cached_key(|it| (start_time_ms(it).unwrap_or(i64::MAX), it.transactional_id.clone()));
        print(connection.output.format(), &transactions.iter().map(to_json).collect(), || {
            table(&HEADER, transactions.iter().map(|it| to_row(it, &partitions_of(it).len())))
        })?;
    }
    CliError::combine(&errors)
}

fn describe(id: &str, connection: &ConnectionArgs) -> Result<(), CliError> {
    let transaction = connect(connection)?.describe_transaction(id)?;
    print(connection.output.format(), &to_json(&transaction), || {
        let partitions: Vec<_> = partitions_of(&transaction).iter().map(partition_name).collect();
        let values = to_row(&transaction, &or_none((!partitions.is_empty()).then(|| partitions.join(", "))));
        align_columns(HEADER.iter().zip(&values).map(|(label, value)| row([label, value])), 0..0)
    })
}

fn abort(id: &str, confirm: ConfirmArgs, connection: &ConnectionArgs) -> Result<(), CliError> {
    let mut cluster = connect(connection)?;
    let transaction = cluster.describe_transaction(id)?;
    let state = &transaction.transaction_state;
    if state != ONGOING {
        return Err(CliError::failed(format!("{id} has no transaction that can be aborted; its state is {state}")));
    }
    let name = printable(id);
    confirm.confirm(&format!("Abort the transaction of {name}? Its producer is fenced, and has to be restarted."))?;
    cluster.fence_producer(&transaction)?;
    print(connection.output.format(), &json!({ "fenced": id }), || {
        format!("fenced the producer of {name}, and aborted what it had not committed\n")
    })
}
