//! `sakia broker maintenance`: sets and removes a broker's `maintenance.mode.enable`, and says whether it can stop.
//!
//! The controller moves the leaderships. The commands keep no state, so they can be interrupted and run again.

use std::collections::BTreeMap;
use std::thread;
use std::time::{Duration, Instant};

use clap::Subcommand;
use sakia_admin::health::{VOTER_LAG_MAX, affects_health, effective_min_isr, voter_lags};
use sakia_client::{Client, ClientError, ElectionType, TopicConfigs};
use sakia_config::MIN_INSYNC_REPLICAS;
use sakia_config::internal_topics::is_internal;
use sakia_metadata::image::WAL_ACK;
use sakia_metadata::impairment::MAINTENANCE_MODE;
use sakia_protocol::api::ApiKey;
use sakia_protocol::messages::describe_quorum::ReplicaState;
use sakia_protocol::messages::metadata::MetadataResponseTopic;
use serde::Serialize;
use serde_json::json;

use super::{BrokerArg, BrokerState, read_statuses};
use crate::ConnectionArgs;
use crate::cluster::quorum::Quorum;
use crate::cluster::survey::{Survey, TimeoutArgs, parse_timeout};
use crate::config::{Resource, parse_changes};
use crate::error::CliError;
use crate::output::{first_names, print};
use crate::progress::{Progress, Unit};
use crate::security::visibility::can_describe_all_topics;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Subcommand)]
pub enum MaintenanceCommand {
    /// Move leadership off a broker, and check that it is safe to stop
    #[command(after_help = "\
The mode lasts until you disable it, also across restarts.

Examples:
  # Stop broker 2 only if no partition depends on it.
  sakia broker maintenance enable 2 && sudo systemctl stop sakia")]
    Enable {
        #[command(flatten)]
        broker: BrokerArg,
        /// How long to wait for the leaderships to move
        #[arg(long, value_name = "DURATION", default_value = "2m", value_parser = parse_timeout)]
        timeout: Duration,
        #[command(flatten)]
        requests: TimeoutArgs,
        #[command(flatten)]
        connection: ConnectionArgs,
    },
    /// End the maintenance of a running or stopped broker, and return its leaderships
    #[command(after_help = "\
Examples:
  # Return the leaderships once the broker is in sync again.
  sakia cluster health --wait && sakia broker maintenance disable 2")]
    Disable {
        #[command(flatten)]
        broker: BrokerArg,
        #[command(flatten)]
        connection: ConnectionArgs,
    },
}

pub(super) fn run(command: MaintenanceCommand) -> Result<(), CliError> {
    match command {
        MaintenanceCommand::Enable { broker, timeout, requests, connection } => {
            enable(broker.id, timeout, requests.request_timeout, &connection)
        }
        MaintenanceCommand::Disable { broker, connection } => disable(broker.id, &connection),
    }
}

/// What would happen if a broker stopped now. The lists have the names of partitions.
#[derive(Default, PartialEq, Debug, Serialize)]
struct StopImpact {
    /// The partitions that it leads although another replica could.
    still_leading: Vec<String>,
    offline: Vec<String>,
    under_min_isr: Vec<String>,
    loses_quorum: bool,
}

impl StopImpact {
    /// `others` has the states of the other brokers that respond. A replica on any further broker does not count as in
    /// sync, because a dead broker stays in the ISR until it is fenced.
    fn new(
        id: i32,
        others: &BTreeMap<i32, BrokerState>,
        topics: &[MetadataResponseTopic],
        configs: &TopicConfigs,
        loses_quorum: bool,
    ) -> Self {
        let mut impact = Self { loses_quorum, ..Self::default() };
        let holds_replicas = |state: &&BrokerState| **state != BrokerState::ReadReplica;
        let has_stand_in = others.values().any(|state| holds_replicas(&state));
        for topic in topics {
            let Some(name) = topic.name.as_deref().filter(|name| affects_health(name)) else { continue };
            let config = |key: &str| configs.get(name).and_then(|configs| configs.get(key)).map(String::as_str);
            // With object acknowledgement, any broker can take over, and writes do not wait for followers.
            let needs_replicas = !(config(WAL_ACK) == Some("object") && has_stand_in);
            let min_isr = effective_min_isr(name, config(MIN_INSYNC_REPLICAS));
            for partition in topic.partitions.iter().filter(|partition| partition.isr_nodes.contains(&id)) {
                let label = || format!("{name}-{}", partition.partition_index);
                let in_sync = partition.isr_nodes.iter().filter_map(|other| others.get(other));
                let in_sync: Vec<_> = in_sync.filter(holds_replicas).collect();
                if partition.leader_id == id && in_sync.iter().any(|state| **state != BrokerState::Maintenance) {
                    impact.still_leading.push(label());
                }
                if needs_replicas && in_sync.is_empty() {
                    impact.offline.push(label());
                } else if needs_replicas && in_sync.len() < min_isr {
                    impact.under_min_isr.push(label());
                }
            }
        }
        impact
    }

    /// Returns why the broker must not stop, or nothing if it may.
    fn objections(&self) -> Vec<String> {
        let lists = [
            (&self.offline, "would go offline"),
            (&self.under_min_isr, "would fall below min.insync.replicas"),
            (&self.still_leading, "did not get another leader in time"),
        ];
        let lists = lists.into_iter().filter(|(names, _)| !names.is_empty());
        let mut objections: Vec<_> = lists.map(|(names, what)| format!("{} {what}", first_names(names))).collect();
        objections.extend(self.loses_quorum.then(|| "the controller quorum would lose its majority".to_owned()));
        objections
    }
}

/// Returns whether stopping node `id` would leave the controller quorum without a majority of voters that have been in
/// sync within `lag_max`. `down` lists the brokers that do not respond, which do not count whatever their lag.
fn loses_quorum(id: i32, voters: &[ReplicaState], down: &[i32], lag_max: Duration) -> bool {
    let running = voter_lags(voters).filter(|(voter, _)| voter.replica_id != id && !down.contains(&voter.replica_id));
    let remaining = running.filter(|(_, lag)| *lag <= lag_max).count();
    voters.iter().any(|voter| voter.replica_id == id) && remaining <= voters.len() / 2
}

/// Returns the impact of a stop at this moment, and warnings about the other brokers.
fn assess(id: i32, mut survey: Survey, voter_lag_max: Duration) -> Result<(StopImpact, Vec<String>), ClientError> {
    let (statuses, mut warnings) = read_statuses(&survey);
    let mut others: BTreeMap<_, _> = statuses.into_iter().map(|(other, status)| (other, status.state)).collect();
    let down: Vec<i32> = survey.brokers.iter().map(|it| it.broker_id).filter(|it| !others.contains_key(it)).collect();
    let is_read_replica = others.remove(&id) == Some(BrokerState::ReadReplica);
    for broker in &survey.brokers {
        let other = broker.broker_id;
        if broker.is_fenced {
            warnings.push(format!("broker {other} is down"));
        } else if others.get(&other) == Some(&BrokerState::Maintenance) {
            warnings
                .push(format!("broker {other} is also in maintenance mode; this check assumes that it keeps running"));
        }
    }
    // Metadata lists a read replica as in sync, but no partition depends on it.
    survey.topics.retain(|_| !is_read_replica);
    // A message names only the first few partitions, so internal topics come last.
    survey.topics.sort_by_cached_key(|topic| (topic.name.as_deref().is_some_and(is_internal), topic.name.clone()));
    survey.on_responding_broker(|client| {
        let names: Vec<&str> = survey.topics.iter().filter_map(|topic| topic.name.as_deref()).collect();
        let configs = client.configs_of_topics(&names, Some(&[MIN_INSYNC_REPLICAS, WAL_ACK]))?;
        let voters = Quorum::describe(client)?.state.current_voters;
        let loses_quorum = loses_quorum(id, &voters, &down, voter_lag_max);
        Ok((StopImpact::new(id, &others, &survey.topics, &configs, loses_quorum), warnings))
    })
}

fn enable(id: i32, timeout: Duration, request_timeout: Duration, connection: &ConnectionArgs) -> Result<(), CliError> {
    let resource = Resource::Broker(id);
    let mut client = resource.connect(connection)?;
    // Apache Kafka would store the unknown key without acting on it. Only Sakia always describes `shards`.
    if client.broker_configs(id, &["shards"])?.is_empty() {
        return Err(CliError::failed(format!("broker {id} has no maintenance mode, because it is not a Sakia broker")));
    }
    if !can_describe_all_topics(&mut client)? {
        return Err(CliError::failed(format!(
            "cannot tell whether broker {id} is safe to stop; connect as a user who may describe all topics"
        )));
    }
    let started = Instant::now();
    resource.alter(&mut client, parse_changes(&[format!("{MAINTENANCE_MODE}=true")], &[])?, false)?;

    let format = connection.output.format();
    let progress = Progress::new(format, "moving leaders", Unit::Items, None);
    let mut total = 0;
    let (impact, warnings) = loop {
        // A voter may have stopped just before the command, so only a later contact with it counts.
        let voter_lag_max = VOTER_LAG_MAX.min(started.elapsed());
        let (impact, warnings) = assess(id, Survey::start(connection.bootstrap()?, request_timeout)?, voter_lag_max)?;
        let remaining = impact.still_leading.len();
        let is_waiting_for_leaders = remaining > 0 && started.elapsed() < timeout;
        let is_waiting_for_voters = impact.loses_quorum && voter_lag_max < VOTER_LAG_MAX;
        if !is_waiting_for_leaders && !is_waiting_for_voters {
            break (impact, warnings);
        }
        total = remaining.max(total);
        progress.set_items(total - remaining, total);
        thread::sleep(POLL_INTERVAL);
    };
    drop(progress);

    warnings.iter().for_each(|warning| eprintln!("warning: {warning}"));
    let objections = impact.objections();
    let is_safe = objections.is_empty();
    let value = json!({ "broker": id, "maintenance": true, "safe_to_stop": is_safe, "impact": impact });
    print(format, &value, || {
        format!("broker {id} is in maintenance mode{}\n", if is_safe { ", and is safe to stop" } else { "" })
    })?;
    if is_safe {
        return Ok(());
    }
    Err(CliError::failed(format!(
        "broker {id} is not safe to stop: {}. Start the nodes that are down or add replicas, and run this command \
         again. `sakia broker maintenance disable {id}` ends the mode",
        objections.join("; ")
    )))
}

fn disable(id: i32, connection: &ConnectionArgs) -> Result<(), CliError> {
    let resource = Resource::Broker(id);
    let mut client = connection.connect()?;
    // Only a controller has no Metadata API.
    let is_controller = client.versions().highest(ApiKey::Metadata).is_none();
    let metadata = if is_controller { Default::default() } else { client.metadata(None)? };
    let is_running = metadata.brokers.iter().any(|broker| broker.node_id == id);
    // A broker accepts only its own configs, so those of a stopped one go directly to the controller.
    if is_running {
        client = resource.connect(connection)?;
    } else if !is_controller {
        client = Quorum::describe(&mut client)?.connect_to_leader(&client).map_err(|error| {
            CliError::failed(format!(
                "broker {id} is not running, so only the active controller can end its maintenance: {error}; pass the \
                 controller's address and credentials, or start the broker first"
            ))
        })?;
    }
    resource.alter(&mut client, parse_changes(&[], &[MAINTENANCE_MODE.to_owned()])?, false)?;
    let is_complete = is_running && elect_preferred_leaders(&mut client, id, &metadata.topics)?;
    let value = json!({ "broker": id, "maintenance": false, "leaders_returned": is_complete });
    print(connection.output.format(), &value, || {
        let next = if is_complete {
            "its partitions have their preferred leaders"
        } else {
            "once all replicas are in sync, `sakia cluster elect` returns its leaderships"
        };
        format!("broker {id} is not in maintenance mode; {next}\n")
    })
}

/// Holds preferred elections for the partitions that have a replica on the broker. Returns whether all succeeded.
fn elect_preferred_leaders(client: &mut Client, id: i32, topics: &[MetadataResponseTopic]) -> Result<bool, CliError> {
    let mut partitions = Vec::new();
    for topic in topics {
        let Some(name) = topic.name.as_deref().filter(|name| affects_health(name)) else { continue };
        let hosted = topic.partitions.iter().filter(|partition| partition.replica_nodes.contains(&id));
        partitions.extend(hosted.map(|partition| (name.to_owned(), partition.partition_index)));
    }
    Ok(client.elect_leaders(ElectionType::Preferred, Some(&partitions))?.values().all(Result::is_ok))
}

#[cfg(test)]
mod tests {
    use sakia_protocol::messages::metadata::MetadataResponsePartition;

    use super::*;

    /// Returns the objections to stopping broker 1. Broker 2 is active, 3 is in maintenance mode, 4 is a read replica
    /// and 5 does not respond. The first member of `isr` leads.
    fn objections(isr: &[i32], (key, value): (&str, &str)) -> String {
        let others = [(2, BrokerState::Active), (3, BrokerState::Maintenance), (4, BrokerState::ReadReplica)].into();
        let partition = MetadataResponsePartition { leader_id: isr[0], isr_nodes: isr.to_vec(), ..Default::default() };
        let topic =
            MetadataResponseTopic { name: Some("t".to_owned()), partitions: vec![partition], ..Default::default() };
        let configs = [("t".to_owned(), [(key.to_owned(), value.to_owned())].into())].into();
        StopImpact::new(1, &others, &[topic], &configs, false).objections().join("; ")
    }

    #[test]
    fn only_responding_replicas_that_can_lead_make_a_stop_safe() {
        let min_isr = |count| (MIN_INSYNC_REPLICAS, count);
        assert_eq!(objections(&[2, 1, 3], min_isr("2")), "");
        assert_eq!(objections(&[2, 1, 4, 5], min_isr("2")), "t-0 would fall below min.insync.replicas");
        assert_eq!(objections(&[1, 4, 5], min_isr("1")), "t-0 would go offline");
        assert_eq!(objections(&[2], min_isr("2")), "", "the broker is not in sync, so its stop changes nothing");
        assert_eq!(objections(&[1], (WAL_ACK, "object")), "");
    }

    #[test]
    fn leadership_is_awaited_unless_only_brokers_in_maintenance_could_take_it() {
        assert_eq!(objections(&[1, 2], ("", "")), "t-0 did not get another leader in time");
        assert_eq!(objections(&[1, 3], ("", "")), "");
    }

    #[test]
    fn voter_may_stop_only_if_a_majority_stays_in_sync() {
        let voters = |timestamps: &[i64]| {
            let voter = |(replica_id, &last_caught_up_timestamp)| ReplicaState {
                replica_id,
                last_caught_up_timestamp,
                ..Default::default()
            };
            Vec::from_iter((1..).zip(timestamps).map(voter))
        };
        let loses = |id, timestamps: &[i64]| loses_quorum(id, &voters(timestamps), &[], Duration::from_millis(100));
        assert!(!loses(1, &[60_000, 59_900, 60_000]));
        assert!(loses(1, &[60_000, 59_899, 60_000]));
        assert!(loses(1, &[60_000]));
        assert!(!loses(2, &[60_000, 1_000, 60_000]));
        assert!(!loses(7, &[60_000]));
        assert!(loses_quorum(1, &voters(&[60_000; 3]), &[2], VOTER_LAG_MAX));
    }
}
