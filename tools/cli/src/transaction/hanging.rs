//! Finds and aborts hanging transactions, which are open in a partition but unknown to every coordinator (KIP-664).
//!
//! A coordinator knows a partition from before the transaction's first record until after its marker. A transaction
//! therefore hangs if it is open both before and after a moment at which no coordinator knows it. Aborting any other
//! could discard a part of a committed transaction, so the search fails unless every coordinator has responded.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use clap::Args;
use sakia_admin::format::{self, quantity};
use sakia_admin::health::affects_health;
use sakia_admin::parse;
use sakia_admin::transactions::OPEN_STATES;
use sakia_client::{ClusterClient, OpenTransaction, TopicPartition, check, partition_name, transactions};
use sakia_config::MIRROR_STATE;
use sakia_config::internal_topics::TRANSACTION_STATE_TOPIC;
use sakia_protocol::api::error::ErrorCode;
use serde_json::{Value, json};

use super::{age, connect, partitions_of, read_all};
use crate::ConnectionArgs;
use crate::error::CliError;
use crate::output::{print, row, table};
use crate::prompt::ConfirmArgs;
use crate::security::visibility::can_describe_all_transactional_ids;

#[derive(Args)]
pub struct HangingArgs {
    /// Select the transactions that are open in a partition but that no coordinator knows. The user needs Describe on
    /// the cluster and on all transactional IDs
    #[arg(long)]
    pub(super) hanging: bool,
    /// With --hanging, search only these topics [default: all]
    #[arg(short, long = "topic", value_name = "TOPIC,…", value_delimiter = ',', requires = "hanging")]
    topics: Vec<String>,
    /// With --hanging, skip the transactions whose last record has a more recent timestamp
    #[arg(long, value_name = "DURATION", default_value = "15m", value_parser = parse::duration, requires = "hanging")]
    older_than: Duration,
}

type Transactions = Vec<(TopicPartition, OpenTransaction)>;

pub(super) fn list(args: &HangingArgs, connection: &ConnectionArgs) -> Result<(), CliError> {
    let found = find(&mut connect(connection)?, args)?;
    print(connection.output.format(), &to_json(&found), || to_text(&found, args))
}

pub(super) fn abort(args: &HangingArgs, confirm: ConfirmArgs, connection: &ConnectionArgs) -> Result<(), CliError> {
    let mut cluster = connect(connection)?;
    let mut found = find(&mut cluster, args)?;
    if !found.is_empty() && !confirm.is_confirmed() {
        eprint!("{}", to_text(&found, args));
        confirm.confirm(&format!("Abort {}?", quantity(found.len(), "hanging transaction")))?;
        // While the user decided, a producer may have continued one of them in a new transaction.
        let current = find(&mut cluster, args)?;
        found.retain(|transaction| current.contains(transaction));
    }
    for (partition, open) in &found {
        let leader = cluster.leader(partition)?.address.clone();
        cluster.on_broker(&leader, |client| transactions::write_abort_markers(client, partition, &[*open]))?;
    }
    print(connection.output.format(), &json!({ "aborted": to_json(&found) }), || {
        format!("aborted {}\n", quantity(found.len(), "hanging transaction"))
    })
}

fn find(cluster: &mut ClusterClient, args: &HangingArgs) -> Result<Transactions, CliError> {
    if !cluster.on_any_broker(can_describe_all_transactional_ids)? {
        return Err(CliError::failed(
            "cannot tell which transactions hang; connect as a user who may describe all transactional IDs",
        ));
    }
    let mut topics = args.topics.clone();
    if topics.is_empty() {
        topics.extend(cluster.refresh(None)?.topics.into_iter().filter_map(|topic| topic.name));
    }
    // The coordinators of the transactions in a mirrored topic are in the source cluster.
    let names: Vec<&str> = topics.iter().map(String::as_str).collect();
    let configs = cluster.on_any_broker(|client| client.configs_of_topics(&names, None))?;
    topics.retain(|topic| affects_health(topic) && configs.get(topic).is_none_or(|it| !it.contains_key(MIRROR_STATE)));
    let partitions = cluster.partitions(&topics)?;
    let mut found = read_open(cluster, partitions)?;
    found.retain(|(_, open)| age(open.last_timestamp_ms) >= args.older_than);
    if found.is_empty() {
        return Ok(found);
    }

    let coordinators = read_coordinators(cluster)?;
    let (transactions, errors) = read_all(cluster, &OPEN_STATES)?;
    CliError::combine(&errors)?;
    if coordinators.iter().any(|(leader, _)| *leader < 0) || read_coordinators(cluster)? != coordinators {
        return Err(CliError::failed(format!(
            "cannot tell which transactions hang while a partition of {TRANSACTION_STATE_TOPIC} is offline or changes \
             its leader; check `sakia cluster health`, and try again"
        )));
    }
    let mut known = BTreeSet::new();
    for transaction in &transactions {
        known.extend(partitions_of(transaction).into_iter().map(|partition| (transaction.producer_id, partition)));
    }
    found.retain(|(partition, open)| !known.contains(&(open.abort_marker.producer.id.get(), partition.clone())));
    let still_open = read_open(cluster, found.iter().map(|(partition, _)| partition.clone()).collect())?;
    found.retain(|transaction| still_open.contains(transaction));
    Ok(found)
}

/// Returns the leader and the leader epoch of each partition of the transaction log.
fn read_coordinators(cluster: &mut ClusterClient) -> Result<Vec<(i32, i32)>, CliError> {
    let topic = cluster.refresh(Some(&[TRANSACTION_STATE_TOPIC.to_owned()]))?.topics.pop().unwrap_or_default();
    // The topic does not exist until a producer asks for a coordinator.
    if topic.error_code != ErrorCode::UnknownTopicOrPartition.code() {
        check(topic.error_code, &format!("topic {TRANSACTION_STATE_TOPIC}"), None)?;
    }
    let mut partitions = topic.partitions;
    partitions.sort_unstable_by_key(|partition| partition.partition_index);
    Ok(partitions.iter().map(|partition| (partition.leader_id, partition.leader_epoch)).collect())
}

fn read_open(cluster: &mut ClusterClient, partitions: BTreeSet<TopicPartition>) -> Result<Transactions, CliError> {
    let queries: BTreeMap<_, _> = partitions.into_iter().map(|partition| (partition, ())).collect();
    let results = cluster
        .on_leaders(&queries, |client, queries| transactions::open_in(client, queries.iter().map(|(it, _)| *it)));
    let mut found = Transactions::new();
    for (partition, transactions) in results.complete()? {
        found.extend(transactions.into_iter().map(|open| (partition.clone(), open)));
    }
    Ok(found)
}

fn to_json(found: &Transactions) -> Value {
    let values = found.iter().map(|((topic, partition), open)| {
        json!({
            "topic": topic,
            "partition": partition,
            "producer_id": open.abort_marker.producer.id.get(),
            "first_offset": open.first_offset,
            "last_timestamp_ms": open.last_timestamp_ms,
        })
    });
    values.collect()
}

fn to_text(found: &Transactions, args: &HangingArgs) -> String {
    if found.is_empty() {
        return format!("no hanging transaction is older than {}\n", format::duration(args.older_than));
    }
    let rows = found.iter().map(|(partition, open)| {
        let producer = open.abort_marker.producer.id.get();
        row([&partition_name(partition), &producer, &open.first_offset, &format::timestamp(open.last_timestamp_ms)])
    });
    table(&["partition", "producer id", "first offset", "last record"], rows)
}
