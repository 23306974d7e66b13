//! Reassigns the partitions of one topic: to the brokers that the user names, or to another replication factor.

use std::collections::BTreeSet;
use std::slice;

use clap::Args;
use sakia_admin::health::effective_min_isr;
use sakia_admin::planner::{self, Move, Partition, Role};
use sakia_client::check;
use sakia_config::MIN_INSYNC_REPLICAS;
use sakia_config::internal_topics::is_internal;
use sakia_metadata::image::WAL_ACK;

use super::report::Report;
use super::session::Session;
use super::snapshot::Snapshot;
use super::{DRY_RUN, PlanArgs, executor};
use crate::broker::BrokerState;
use crate::error::CliError;

#[derive(Args)]
#[command(after_help = "\
Examples:
  # Move a partition to the brokers 3, 4 and 5, with 3 as its preferred leader.
  sakia topic reassign orders --partition 0 --replicas 3,4,5 --throttle 50MB")]
pub struct ReassignArgs {
    /// Topic name
    topic: String,
    /// Partition number
    #[arg(short, long, value_name = "N")]
    partition: i32,
    /// The brokers that are to have the partition, with the preferred leader first
    #[arg(short, long, value_name = "ID,…", value_delimiter = ',', required = true)]
    replicas: Vec<i32>,
    #[command(flatten)]
    plan: PlanArgs,
}

pub(crate) fn reassign(args: &ReassignArgs) -> Result<(), CliError> {
    let ReassignArgs { topic, partition: index, replicas, plan } = args;
    if BTreeSet::from_iter(replicas).len() < replicas.len() {
        return Err(CliError::invalid("--replicas names a broker twice"));
    }
    let (session, snapshot) = read_cluster(topic, plan)?;
    let partitions = &snapshot.cluster.partitions;
    let Some(at) = partitions.iter().position(|it| it.topic == *topic && it.index == *index) else {
        return Err(CliError::invalid(format!(
            "topic {topic} has no partition {index}; `sakia topic describe {topic}` shows its partitions"
        )));
    };
    for id in replicas.iter().filter(|id| !partitions[at].replicas.contains(id)) {
        let state = snapshot.states.get(id).copied().unwrap_or(BrokerState::Unregistered);
        if matches!(state, BrokerState::ReadReplica | BrokerState::Fenced | BrokerState::Unregistered) {
            let remedy = "`sakia broker list` shows the brokers";
            return Err(CliError::failed(format!("broker {id} cannot take a replica in the state {state}; {remedy}")));
        }
    }
    let is_down = |id| matches!(snapshot.states.get(id), None | Some(BrokerState::Fenced | BrokerState::Unregistered));
    if replicas.iter().all(is_down) {
        return Err(CliError::failed("no broker in --replicas is running; `sakia broker list` shows the brokers"));
    }
    // A reassignment that waits for a broker can be replaced, but a partition without a leader cannot be copied.
    if partitions[at].is_pinned && !snapshot.ongoing.contains_key(&at) {
        return Err(cannot_move(&partitions[at]));
    }
    let moves = (*replicas != partitions[at].replicas).then(|| Move { partition: at, replicas: replicas.clone() });
    carry_out(session, &snapshot, topic, moves.as_slice(), plan)
}

pub(crate) fn change_replication_factor(topic: &str, factor: usize, plan: &PlanArgs) -> Result<(), CliError> {
    let (session, snapshot) = read_cluster(topic, plan)?;
    if let Some(pinned) = snapshot.cluster.partitions.iter().find(|it| it.topic == topic && it.is_pinned) {
        return Err(cannot_move(pinned));
    }
    let moves = planner::resize(&snapshot.cluster, topic, factor).map_err(|_| {
        let targets = snapshot.cluster.brokers.iter().filter(|broker| broker.role == Role::Target).count();
        CliError::failed(format!(
            "topic {topic} cannot have {factor} replicas with {targets} active brokers; see `sakia broker list`"
        ))
    })?;
    carry_out(session, &snapshot, topic, &moves, plan)
}

/// Fails unless the topic exists and can be reassigned.
fn read_cluster(topic: &str, plan: &PlanArgs) -> Result<(Session, Snapshot), CliError> {
    let mut session = Session::connect(&plan.connection)?;
    for found in session.run(|client| client.metadata(Some(slice::from_ref(&topic.to_owned()))))?.topics {
        check(found.error_code, &format!("topic {topic}"), None)?;
    }
    let snapshot = Snapshot::read(&mut session, None)?;
    if !snapshot.cluster.partitions.iter().any(|partition| partition.topic == topic) {
        return Err(CliError::failed(format!("topic {topic} cannot be reassigned, because the controller places it")));
    }
    Ok((session, snapshot))
}

fn cannot_move(Partition { topic, index, .. }: &Partition) -> CliError {
    CliError::failed(format!(
        "{topic}-{index} cannot move, because it has no leader or waits for a broker that is down; start that broker, \
         or see `sakia cluster reassignments`"
    ))
}

fn carry_out(
    mut session: Session,
    snapshot: &Snapshot,
    topic: &str,
    moves: &[Move],
    plan: &PlanArgs,
) -> Result<(), CliError> {
    let configs = session.run(|client| client.topic_configs(topic, &[MIN_INSYNC_REPLICAS, WAL_ACK]))?;
    let min_isr = effective_min_isr(topic, configs.get(MIN_INSYNC_REPLICAS).map(String::as_str));
    let falls_below =
        |it: &Move| it.replicas.len() < min_isr.min(snapshot.cluster.partitions[it.partition].replicas.len());
    if configs.get(WAL_ACK).is_none_or(|ack| ack != "object") && moves.iter().any(falls_below) {
        return Err(CliError::failed(format!(
            "topic {topic} would have fewer replicas than its {MIN_INSYNC_REPLICAS} of {min_isr}; lower that first"
        )));
    }
    let tasks = executor::tasks(snapshot, moves);
    let report = Report::new(snapshot, moves, &tasks, |name| name == topic || !is_internal(name));
    plan.print_plan(&report)?;
    if plan.dry_run {
        return plan.print_outcome(&report, DRY_RUN);
    }
    if !moves.is_empty() {
        plan.confirm.confirm("Reassign these partitions?")?;
    }
    executor::execute(&mut session, snapshot, &tasks, plan.throttle, plan.connection.output.format())?;
    let reassigned: Vec<_> = tasks.iter().map(|task| (task.topic.clone(), task.partition)).collect();
    session.elect_preferred_leaders(Some(&reassigned))?;
    plan.print_outcome(&report, "the reassignment is complete")
}
