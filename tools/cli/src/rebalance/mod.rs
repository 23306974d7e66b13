//! The commands that move partitions between brokers, such as `cluster rebalance` and `topic reassign`.
//!
//! All read a `snapshot` of the cluster, have the `planner` compute moves, print a `report`, and pass the moves to the
//! `executor`. They use only Kafka's admin requests and keep no state, so they can be interrupted and run again.
//! `watch` repeats a smaller version of this for as long as it runs.

mod executor;
mod ongoing;
mod reassign;
mod report;
mod session;
mod snapshot;
mod throttle;
mod watch;

use std::io::{self, IsTerminal};

use clap::Args;
use sakia_admin::parse;
use sakia_admin::planner::{self, Move, Role, TooFewBrokers};
use sakia_metadata::cordon::CORDONED_LOG_DIRS;
use serde_json::json;

use crate::ConnectionArgs;
use crate::broker::BrokerState;
use crate::error::CliError;
use crate::internal::InternalArgs;
use crate::output::{OutputFormat, print, write};
use crate::prompt::ConfirmArgs;
pub(crate) use ongoing::{ReassignmentsArgs, reassignment_json, reassignments};
pub(crate) use reassign::{ReassignArgs, change_replication_factor, reassign};
use report::Report;
use session::Session;
use snapshot::Snapshot;
use watch::WatchArgs;

/// How often a decommission moves partitions before it fails. Later rounds move those that were created meanwhile.
const DRAIN_ROUNDS_MAX: usize = 3;

const DRY_RUN: &str = "dry run; nothing was changed";

/// The arguments of every command that carries out a plan.
#[derive(Args)]
pub(crate) struct PlanArgs {
    /// Print the plan and change nothing
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Limit the bytes per second that each broker sends and receives for the moves, such as 50MB
    #[arg(long, value_name = "RATE", value_parser = parse::byte_rate)]
    throttle: Option<u64>,
    #[command(flatten)]
    pub(crate) confirm: ConfirmArgs,
    #[command(flatten)]
    pub(crate) connection: ConnectionArgs,
}

/// Arguments of `sakia cluster rebalance` and `sakia broker decommission`.
#[derive(Args)]
pub struct RebalanceArgs {
    #[command(flatten)]
    internal: InternalArgs,
    #[command(flatten)]
    plan: PlanArgs,
}

#[derive(Args)]
pub struct ClusterRebalanceArgs {
    #[command(flatten)]
    watch: WatchArgs,
    #[command(flatten)]
    common: RebalanceArgs,
}

pub(crate) fn rebalance(ClusterRebalanceArgs { watch, common }: &ClusterRebalanceArgs) -> Result<(), CliError> {
    let RebalanceArgs { internal, plan: args } = common;
    if watch.watch {
        return watch::run(watch, args);
    }
    let mut session = Session::connect(&args.connection)?;
    let snapshot = Snapshot::read(&mut session, None)?;
    let moves = planner::rebalance(&snapshot.cluster);
    let tasks = executor::tasks(&snapshot, &moves);
    let report = Report::new(&snapshot, &moves, &tasks, |topic| internal.shows(topic));
    args.print_plan(&report)?;
    if args.dry_run {
        return args.print_outcome(&report, DRY_RUN);
    }
    if !moves.is_empty() {
        args.confirm.confirm("Reassign these partitions?")?;
    }
    executor::execute(&mut session, &snapshot, &tasks, args.throttle, args.connection.output.format())?;
    session.elect_preferred_leaders(None)?;
    args.print_outcome(&report, "the rebalance is complete")
}

pub(crate) fn decommission(id: i32, RebalanceArgs { internal, plan: args }: &RebalanceArgs) -> Result<(), CliError> {
    let mut session = Session::connect(&args.connection)?;
    let mut snapshot = Snapshot::read(&mut session, Some(id))?;
    if !snapshot.states.contains_key(&id) {
        let message =
            format!("broker {id} is not registered and has no replicas; `sakia broker list` shows the brokers");
        return Err(CliError::failed(message));
    }
    let mut moves = plan_drain(&snapshot, id)?;
    let report = Report::new(&snapshot, &moves, &executor::tasks(&snapshot, &moves), |topic| internal.shows(topic));
    args.print_plan(&report)?;
    if args.dry_run {
        return args.print_outcome(&report, DRY_RUN);
    }
    args.confirm.confirm(&format!("Move these partitions and unregister broker {id}?"))?;
    for _ in 0..DRAIN_ROUNDS_MAX {
        // A broker that is down cannot be cordoned, so this is repeated in case it has returned.
        session.alter_brokers(|broker| broker == id, &[(CORDONED_LOG_DIRS, Some("*".to_owned()))])?;
        let tasks = executor::tasks(&snapshot, &moves);
        executor::execute(&mut session, &snapshot, &tasks, args.throttle, args.connection.output.format())?;
        session.elect_preferred_leaders(None)?;
        snapshot = Snapshot::read(&mut session, Some(id))?;
        if snapshot.partitions_on(id).iter().all(|partition| partition.is_pinned) {
            break;
        }
        moves = plan_drain(&snapshot, id)?;
    }
    check_drained(&snapshot, id)?;
    session.run(|client| client.unregister_broker(id))?;
    let next = match snapshot.states.get(&id) {
        Some(BrokerState::Fenced | BrokerState::Unregistered) | None => "do not start it again",
        Some(_) => "stop its process now",
    };
    args.print_outcome(&report, &format!("broker {id} is unregistered; {next}, because a restart registers it again"))
}

fn plan_drain(snapshot: &Snapshot, id: i32) -> Result<Vec<Move>, CliError> {
    planner::drain(&snapshot.cluster).map_err(|TooFewBrokers { partition }| {
        let partition = &snapshot.cluster.partitions[partition];
        let targets = snapshot.cluster.brokers.iter().filter(|broker| broker.role == Role::Target).count();
        CliError::failed(format!(
            "cannot decommission broker {id}: {}-{} has replication factor {}, and only {targets} other brokers are \
             active and not cordoned; add a broker, or lower the replication factor with `sakia topic alter`",
            partition.topic,
            partition.index,
            partition.replicas.len()
        ))
    })
}

/// Fails if the broker still has replicas, which may be the only ones with all records.
fn check_drained(snapshot: &Snapshot, id: i32) -> Result<(), CliError> {
    let remaining = snapshot.partitions_on(id);
    let Some(first) = remaining.first() else { return Ok(()) };
    let remedy = if first.is_pinned {
        "it is waiting for a broker that is down. Start that broker, or decommission it first if this one stands in \
         for it. Otherwise cancel the reassignment, elect an unclean leader or delete the topic. Then run this command \
         again"
    } else {
        "run this command again"
    };
    Err(CliError::failed(format!(
        "broker {id} was not unregistered, because it still has {} replicas, such as {}-{}; {remedy}",
        remaining.len(),
        first.topic,
        first.index
    )))
}

impl PlanArgs {
    /// Prints the plan as text. With `--json`, standard output is reserved for the one document at the end.
    fn print_plan(&self, report: &Report) -> Result<(), CliError> {
        let will_ask = !self.confirm.is_confirmed() && !self.dry_run && io::stdin().is_terminal();
        match self.connection.output.format() {
            OutputFormat::Text => write(&report.text())?,
            OutputFormat::Json if will_ask => eprint!("{}", report.text()),
            OutputFormat::Json => {}
        }
        Ok(())
    }

    fn print_outcome(&self, report: &Report, message: &str) -> Result<(), CliError> {
        let mut value = json!(report);
        value["dry_run"] = json!(self.dry_run);
        print(self.connection.output.format(), &value, || format!("{message}\n"))
    }
}
