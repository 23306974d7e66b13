//! `sakia cluster elect`: moves leadership to the preferred replicas, or forces leaders for offline partitions.
//!
//! The command plans from the metadata, and sends only the partitions of the plan to the controller. An unclean
//! election therefore never reaches a partition that the user has not seen.

use std::collections::BTreeMap;
use std::thread;
use std::time::{Duration, Instant};

use clap::Args;
use sakia_admin::format::quantity;
use sakia_client::{Client, ElectionResults, ElectionType, TopicConfigs, check};
use sakia_metadata::leader_ranking::{PREFERRED_LEADER_RACKS, UNLISTED, rack_rank};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::messages::metadata::{MetadataResponse, MetadataResponsePartition};
use serde::Serialize;
use serde_json::json;

use crate::ConnectionArgs;
use crate::error::CliError;
use crate::internal::InternalArgs;
use crate::output::{or_none, print, row, table};
use crate::progress::{Progress, Unit};
use crate::prompt::ConfirmArgs;

/// The number of partitions per request. Producers find the new leaders of one batch while the next is elected.
const BATCH_PARTITIONS: usize = 1_000;

/// The number of rows that the text shows. The JSON has all of them.
const ROWS_MAX: usize = 50;

/// How long the command waits for the broker's metadata to show the new leaders.
const METADATA_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

const EXAMPLES: &str = "\
Examples:
  # After a restart, return leadership to the preferred replicas. This loses no records.
  sakia cluster elect
  # Show what would change in two partitions.
  sakia cluster elect orders --partition 0,3 --dry-run
  # Bring the offline partitions of a topic back, although their in-sync replicas are gone.
  sakia cluster elect orders --unclean";

#[derive(Args)]
#[command(after_help = EXAMPLES)]
pub struct ElectArgs {
    /// Topic name [default: all topics]
    topic: Option<String>,
    /// Partitions of the topic [default: all]
    #[arg(short, long = "partition", value_name = "N,…", value_delimiter = ',', requires = "topic")]
    partitions: Vec<i32>,
    /// Let replicas that are not in sync lead offline partitions. The records that they lack are lost
    #[arg(long)]
    unclean: bool,
    /// Print the plan and change nothing
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    internal: InternalArgs,
    #[command(flatten)]
    confirm: ConfirmArgs,
    #[command(flatten)]
    connection: ConnectionArgs,
}

#[derive(Serialize, PartialEq, Debug)]
struct Election {
    topic: String,
    partition: i32,
    old_leader: Option<i32>,
    /// `None` until it is known. The controller chooses the leader of an unclean election.
    new_leader: Option<i32>,
    /// Why the election has failed, or would fail.
    error: Option<String>,
}

impl Election {
    fn key(&self) -> (String, i32) {
        (self.topic.clone(), self.partition)
    }
}

pub(super) fn run(args: &ElectArgs) -> Result<(), CliError> {
    let mut client = args.connection.connect()?;
    let metadata = read_metadata(&mut client, args)?;
    let names: Vec<&str> = metadata.topics.iter().filter_map(|topic| topic.name.as_deref()).collect();
    // Only a preferred election depends on the configs.
    let racks =
        client.configs_of_topics(if args.unclean { &[] } else { names.as_slice() }, Some(&[PREFERRED_LEADER_RACKS]))?;
    let mut elections = plan(args, &metadata, &racks);
    let possible = elections.iter().filter(|election| election.error.is_none()).count();
    if !args.dry_run && possible > 0 {
        if args.unclean && !args.confirm.is_confirmed() {
            eprint!("{}", to_table(&elections, "would be elected"));
            let loss = "Acknowledged records that the new leaders lack will be lost.";
            args.confirm.confirm(&format!("{loss} Elect unclean leaders for {}?", quantity(possible, "partition")))?;
        }
        execute(args, &mut elections)?;
    }
    // A failure, and an election that can lose records, is shown for every topic.
    let total = elections.len();
    elections.retain(|it| args.topic.is_some() || args.unclean || it.error.is_some() || args.internal.shows(&it.topic));
    let failed = elections.iter().filter(|election| election.error.is_some()).count();
    let kind = if args.unclean { "unclean" } else { "preferred" };
    let value = json!({ "type": kind, "dry_run": args.dry_run, "elections": elections });
    print(args.connection.output.format(), &value, || {
        if elections.is_empty() && args.unclean {
            "no partition needs an unclean election\n".to_owned()
        } else if elections.is_empty() && total > 0 {
            let verb = if args.dry_run { "would get" } else { "got" };
            format!("only internal topics {verb} new leaders\n")
        } else if elections.is_empty() {
            "all partitions have their preferred leaders\n".to_owned()
        } else if args.dry_run {
            to_table(&elections, "would be elected") + "dry run; nothing was changed\n"
        } else if failed == elections.len() {
            to_table(&elections, "elected")
        } else {
            let elected = quantity(elections.len() - failed, "partition");
            format!("{}elected {kind} leaders for {elected}\n", to_table(&elections, "elected"))
        }
    })?;
    if failed == 0 || args.dry_run {
        return Ok(());
    }
    Err(CliError::failed(format!(
        "the election failed for {}; `sakia cluster health` may show why",
        quantity(failed, "partition")
    )))
}

/// Returns the metadata of the selected partitions. Fails if the topic or one of the partitions does not exist.
fn read_metadata(client: &mut Client, args: &ElectArgs) -> Result<MetadataResponse, CliError> {
    let mut metadata = client.metadata(args.topic.as_ref().map(std::slice::from_ref))?;
    let (Some(name), Some(topic)) = (&args.topic, metadata.topics.first_mut()) else { return Ok(metadata) };
    check(topic.error_code, &format!("topic {name}"), None)?;
    let exists = |index: i32| topic.partitions.iter().any(|partition| partition.partition_index == index);
    if let Some(index) = args.partitions.iter().find(|index| !exists(**index)) {
        let last = topic.partitions.len().saturating_sub(1);
        return Err(CliError::invalid(format!("topic {name} has no partition {index}; it has 0 to {last}")));
    }
    topic.partitions.retain(|it| args.partitions.is_empty() || args.partitions.contains(&it.partition_index));
    Ok(metadata)
}

/// Returns an election for each partition that needs one.
fn plan(args: &ElectArgs, metadata: &MetadataResponse, configs: &TopicConfigs) -> Vec<Election> {
    let live: BTreeMap<i32, Option<&str>> =
        metadata.brokers.iter().map(|it| (it.node_id, it.rack.as_deref())).collect();
    let mut elections = Vec::new();
    for topic in &metadata.topics {
        let name = topic.name.as_deref().unwrap_or_default();
        let racks = configs.get(name).and_then(|it| it.get(PREFERRED_LEADER_RACKS)).map_or("", String::as_str);
        for partition in &topic.partitions {
            let old_leader = Some(partition.leader_id).filter(|id| *id >= 0);
            let (new_leader, error) = if args.unclean {
                // A leader whose WAL recovery is stuck also takes an unclean election. One that is merely starting
                // would too, so the user has to name such a partition.
                if old_leader.is_some() && args.partitions.is_empty() {
                    continue;
                }
                let has_replica = partition.replica_nodes.iter().any(|id| live.contains_key(id));
                (None, (!has_replica).then(|| "all replicas are down".to_owned()))
            } else {
                let preferred = preferred_leader(partition, racks, &live);
                let Some(id) = preferred.filter(|id| Some(*id) != old_leader) else { continue };
                if live.contains_key(&id) && partition.isr_nodes.contains(&id) {
                    (Some(id), None)
                } else {
                    (None, Some(format!("the preferred leader {id} is down or not in sync")))
                }
            };
            let topic = name.to_owned();
            let partition = partition.partition_index;
            elections.push(Election { topic, partition, old_leader, new_leader, error });
        }
    }
    elections.sort_by(|one, other| (&one.topic, one.partition).cmp(&(&other.topic, other.partition)));
    elections
}

/// Returns the best live ISR member in one of the preferred racks, or else the first replica, as the controller does.
fn preferred_leader(
    partition: &MetadataResponsePartition,
    racks: &str,
    live: &BTreeMap<i32, Option<&str>>,
) -> Option<i32> {
    let rank = |id: &i32| live.get(id).map_or(UNLISTED, |rack| rack_rank(racks, *rack));
    let replicas = partition.replica_nodes.iter().copied();
    let listed = replicas.clone().filter(|id| rank(id) != UNLISTED && partition.isr_nodes.contains(id));
    listed.min_by_key(rank).or_else(|| replicas.clone().next())
}

/// Runs the possible elections, records their outcomes, and removes those that were no longer needed.
fn execute(args: &ElectArgs, elections: &mut Vec<Election>) -> Result<(), CliError> {
    // The first connection may have been closed while the user decided.
    let mut client = args.connection.connect()?;
    let kind = if args.unclean { ElectionType::Unclean } else { ElectionType::Preferred };
    let keys: Vec<_> = elections.iter().filter(|election| election.error.is_none()).map(Election::key).collect();
    let progress = Progress::new(args.connection.output.format(), "electing", Unit::Items, None);
    let mut results = ElectionResults::new();
    for (number, batch) in keys.chunks(BATCH_PARTITIONS).enumerate() {
        progress.set_items(number * BATCH_PARTITIONS, keys.len());
        results.extend(client.elect_leaders(kind, Some(batch))?);
    }
    elections.retain_mut(|election| {
        let Some(result) = results.get(&election.key()) else { return election.error.is_some() };
        election.new_leader = None;
        election.error = result.as_ref().err().map(|error| match error.code() {
            Some(ErrorCode::PreferredLeaderNotAvailable) => "the preferred leader cannot lead now".to_owned(),
            _ => error.to_string(),
        });
        true
    });

    // Fill in the new leaders, once the broker's metadata has them.
    let deadline = Instant::now() + METADATA_TIMEOUT;
    loop {
        let mut leaders = BTreeMap::new();
        for topic in client.metadata(args.topic.as_ref().map(std::slice::from_ref))?.topics {
            let name = topic.name.unwrap_or_default();
            leaders.extend(topic.partitions.iter().map(|it| ((name.clone(), it.partition_index), it.leader_id)));
        }
        let mut is_current = true;
        for election in elections.iter_mut().filter(|election| election.error.is_none()) {
            election.new_leader = leaders.get(&election.key()).copied().filter(|id| *id >= 0);
            is_current &= election.new_leader != election.old_leader;
        }
        if is_current || Instant::now() >= deadline {
            return Ok(());
        }
        thread::sleep(POLL_INTERVAL);
    }
}

/// Lists the elections, failures first.
fn to_table(elections: &[Election], success: &str) -> String {
    let (failed, others): (Vec<_>, Vec<_>) = elections.iter().partition(|election| election.error.is_some());
    let rows = failed.into_iter().chain(others).take(ROWS_MAX).map(|it| {
        let result = it.error.as_deref().unwrap_or(success);
        row([&it.topic, &it.partition, &or_none(it.old_leader), &or_none(it.new_leader), &result])
    });
    let mut text = table(&["topic", "partition", "old leader", "new leader", "result"], rows);
    if elections.len() > ROWS_MAX {
        text += &format!("and {} more; --json lists all\n", elections.len() - ROWS_MAX);
    }
    text
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use sakia_protocol::messages::metadata::{MetadataResponseBroker, MetadataResponseTopic};

    use super::*;

    /// Plans for one partition. Brokers 2 and 3 are live, in sync, and in the racks `r2` and `r3`. Returns the new
    /// leader, and whether the election is possible.
    fn plan_one(line: &str, leader_id: i32, replicas: &[i32], racks: &str) -> Option<(Option<i32>, bool)> {
        #[derive(Parser)]
        struct Line {
            #[command(flatten)]
            args: ElectArgs,
        }
        let broker = |id| MetadataResponseBroker { node_id: id, rack: Some(format!("r{id}")), ..Default::default() };
        let replica_nodes = replicas.to_vec();
        let isr_nodes = vec![2, 3];
        let partitions = vec![MetadataResponsePartition { leader_id, replica_nodes, isr_nodes, ..Default::default() }];
        let topics = vec![MetadataResponseTopic { name: Some("t".to_owned()), partitions, ..Default::default() }];
        let metadata = MetadataResponse { brokers: [2, 3].map(broker).into(), topics, ..Default::default() };
        let configs = [("t".to_owned(), BTreeMap::from([(PREFERRED_LEADER_RACKS.to_owned(), racks.to_owned())]))];
        let elections = plan(&Line::parse_from(line.split(' ')).args, &metadata, &configs.into());
        elections.first().map(|election| (election.new_leader, election.error.is_none()))
    }

    #[test]
    fn preferred_leader_is_the_first_replica_or_one_in_a_preferred_rack() {
        assert_eq!(plan_one("elect", 2, &[2, 3], ""), None);
        assert_eq!(plan_one("elect", 3, &[2, 3], ""), Some((Some(2), true)));
        assert_eq!(plan_one("elect", 2, &[2, 3], "r3"), Some((Some(3), true)));
        assert_eq!(plan_one("elect", 2, &[1, 2], ""), Some((None, false)));
    }

    #[test]
    fn unclean_election_includes_a_partition_with_a_leader_only_if_it_is_named() {
        assert_eq!(plan_one("elect --unclean", -1, &[1, 2], ""), Some((None, true)));
        assert_eq!(plan_one("elect --unclean", -1, &[1], ""), Some((None, false)));
        assert_eq!(plan_one("elect t --unclean", 2, &[1, 2], ""), None);
        assert_eq!(plan_one("elect t -p 0 --unclean", 2, &[1, 2], ""), Some((None, true)));
    }
}
