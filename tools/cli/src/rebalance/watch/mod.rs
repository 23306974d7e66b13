//! `sakia cluster rebalance --watch`: observes the cluster, and carries out what the [`Watcher`] decides.
//!
//! The process may end between any two requests. The cluster completes a step by itself, the controller elects the new
//! preferred leaders, and the next process recognizes the throttles of its predecessor.

mod observation;
mod throttle;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::mpsc;
use std::time::{Duration, Instant, SystemTime};
use std::{process, thread};

use clap::Args;
use sakia_admin::planner::Move;
use sakia_admin::planner::watch::{Action, Decision, Immovable, LogDir, Observation, Throughput, Watcher};
use sakia_admin::{format, parse};
use sakia_client::{BrokerAddress, ClientError, NewReassignment, TopicPartition};
use sakia_config::internal_topics::WAL_METADATA_TOPIC;
use serde_json::json;

use super::PlanArgs;
use super::session::{Session, ignore_deleted};
use super::snapshot::Snapshot;
use crate::broker::BrokerState;
use crate::cluster::placement::alter_log_dir;
use crate::error::CliError;
use crate::output::{first_names, list, print_event, printable};
use crate::position::timestamp_ms;
use crate::stop;
use throttle::Transfer;

const DEFAULT_THROTTLE: u64 = 50_000_000;

/// A step copies about as much to a broker as the throttle allows in this time.
const STEP_SECONDS: u64 = 120;

/// A partition stays where it is for this time after a move of it has been rejected.
const REJECTION_BACKOFF: Duration = Duration::from_mins(5);

/// For this time, the brokers that such a move would have added get only replicas that have no other place. It is
/// longer than [`REJECTION_BACKOFF`], so that the partition's next move avoids them.
const TARGET_BACKOFF: Duration = Duration::from_mins(10);

const POLL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Args)]
pub(super) struct WatchArgs {
    /// Keep running, and move replicas in small steps when brokers die or join, disks fill or throughput is uneven. The
    /// default throttle is 50MB, and nothing asks for confirmation
    #[arg(long)]
    pub(super) watch: bool,
    /// With --watch, restore the replicas of a broker that has been down, or of a disk that has failed, for this long
    #[arg(long, value_name = "DURATION", default_value = "15m", value_parser = parse::duration, requires = "watch")]
    dead_after: Duration,
    /// With --watch, the time between checks. A change of throughput counts once it has lasted for 11 of them
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = parse_interval, requires = "watch")]
    interval: Duration,
}

fn parse_interval(text: &str) -> Result<Duration, String> {
    Some(parse::duration(text)?).filter(|it| *it >= POLL_INTERVAL).ok_or_else(|| "the minimum is 1s".to_owned())
}

/// Runs until SIGTERM or SIGINT arrives. Only invalid arguments and a failure to print end it earlier.
pub(super) fn run(args: &WatchArgs, plan: &PlanArgs) -> Result<(), CliError> {
    // The first process of a container ignores the signals for which it has no handler.
    let (sender, signals) = mpsc::channel();
    stop::on_signal(sender, || ()).map_err(CliError::failed)?;
    thread::spawn(move || signals.recv().map(|()| process::exit(0)));

    let throttle = plan.throttle.unwrap_or(DEFAULT_THROTTLE);
    let mut watch = Watch {
        session: Session::new(&plan.connection)?,
        watcher: Watcher::new(args.dead_after, throttle.saturating_mul(STEP_SECONDS)),
        throughput: Throughput::default(),
        sampled_at: None,
        started: BTreeSet::new(),
        rejected: BTreeMap::new(),
        rejected_targets: BTreeMap::new(),
        unalterable_topics: BTreeSet::new(),
        has_throttle_failed: false,
        states: BTreeMap::new(),
        last_report: String::new(),
        epoch: Instant::now(),
        interval: args.interval,
        throttle,
        plan,
    };
    loop {
        if let Err(error) = watch.check() {
            watch.report(&Snapshot::default(), &Decision::wait(format!("a request failed: {error}")))?;
            thread::sleep(args.interval);
        }
    }
}

struct Watch<'a> {
    plan: &'a PlanArgs,
    throttle: u64,
    interval: Duration,
    epoch: Instant,
    session: Session,
    watcher: Watcher,
    throughput: Throughput,
    sampled_at: Option<Instant>,
    /// The partitions that a watch loop is reassigning, until this process has elected their preferred leaders.
    started: BTreeSet<TopicPartition>,
    /// When the moves of these partitions were rejected.
    rejected: BTreeMap<TopicPartition, Instant>,
    /// When moves that would have added these brokers were rejected.
    rejected_targets: BTreeMap<i32, Instant>,
    /// The topics whose throttles cannot be changed. Each check renews them until none is left.
    unalterable_topics: BTreeSet<String>,
    /// Whether a change of the throttles has failed, so that the next check must look for such topics.
    has_throttle_failed: bool,
    /// The states of the brokers in the latest snapshot.
    states: BTreeMap<i32, BrokerState>,
    last_report: String,
}

impl Watch<'_> {
    /// Makes one decision, acts on it, and returns when the next one is due.
    fn check(&mut self) -> Result<(), CliError> {
        let (snapshot, observed) = self.observe().inspect_err(|_| self.watcher.restart_timers())?;
        let decision = self.watcher.decide(&observed, self.epoch.elapsed());
        if self.plan.dry_run {
            self.report(&snapshot, &decision)?;
            return Ok(self.wait(false)?);
        }
        let inherited = snapshot.ongoing.keys().filter(|&&at| throttle::is_own(&snapshot, at));
        self.started.extend(inherited.map(|&at| snapshot.key(at)));
        self.elect_leaders(&snapshot)?;
        // Another copy of this command, or an operator, may have been faster.
        if decision.action != Action::Wait && !snapshot.has_same_assignment(&self.read_snapshot()?) {
            return Ok(self.wait(false)?);
        }
        self.report(&snapshot, &decision)?;
        // The throttle of a step that another copy has started since the snapshot must stay.
        if decision.action != Action::Wait || !self.has_new_reassignments(&snapshot)? {
            self.update_throttles(&snapshot, &observed, &decision.action)?;
        }
        match &decision.action {
            Action::Wait => {}
            Action::Reassign(moves) => self.reassign(&snapshot, moves)?,
            Action::ChangeLogDir { partition, broker, path } => {
                let partition = snapshot.key(*partition);
                let result = self.session.run(|client| {
                    let brokers = client.metadata(Some(&[]))?.brokers;
                    let Some(found) = brokers.iter().find(|it| it.node_id == *broker) else { return Ok(()) };
                    let mut client = client.connect_to(&BrokerAddress::of(found)?)?;
                    ignore_deleted(alter_log_dir(&mut client, *broker, &partition, path))
                });
                result.inspect_err(|_| self.rejected.extend([(partition, Instant::now())]))?;
            }
        }
        // A broker needs some time to free the space of the replicas that have left it.
        Ok(self.wait(!self.started.is_empty() && !observed.log_dirs.iter().any(LogDir::is_filling))?)
    }

    fn read_snapshot(&mut self) -> Result<Snapshot, ClientError> {
        let snapshot = Snapshot::read_with(&mut self.session, None, |id, error| match self.states.get(&id) {
            _ if !error.is_connection_failure() => Err(error),
            // Metadata lists a read replica among the replicas, and only the broker itself says that it is one.
            Some(BrokerState::ReadReplica) => Ok(BrokerState::ReadReplica),
            _ => Ok(BrokerState::Unresponsive),
        })?;
        self.states.clone_from(&snapshot.states);
        Ok(snapshot)
    }

    fn observe(&mut self) -> Result<(Snapshot, Observation), ClientError> {
        if self.sampled_at.is_none_or(|at| at.elapsed() >= self.interval) {
            self.sampled_at = Some(Instant::now());
            // A sample that some broker fails to give is skipped and not retried, so that it delays no repair.
            if let Some(sample) = self.session.run(|client| Ok(observation::sample_topics(client).ok()))? {
                self.throughput.record(sample);
            }
        }
        let snapshot = self.read_snapshot()?;
        let mut observed = observation::observe(&snapshot, &self.throughput);
        for &id in observed.down.difference(&observed.unregistered) {
            if self.session.run(|client| observation::is_in_maintenance(client, id))? {
                observed.in_maintenance.insert(id);
            }
        }
        self.rejected_targets.retain(|_, at| at.elapsed() < TARGET_BACKOFF);
        observed.rejected_targets.extend(self.rejected_targets.keys());
        self.rejected.retain(|_, at| at.elapsed() < REJECTION_BACKOFF);
        if self.has_throttle_failed || !self.unalterable_topics.is_empty() {
            self.unalterable_topics = throttle::unalterable_topics(&mut self.session, &snapshot)?;
            self.has_throttle_failed = false;
        }
        for (at, partition) in snapshot.cluster.partitions.iter().enumerate() {
            if self.rejected.contains_key(&snapshot.key(at)) {
                observed.immovable.entry(at).or_insert(Immovable::Rejected);
            } else if self.unalterable_topics.contains(&partition.topic) {
                observed.immovable.entry(at).or_insert(Immovable::Unthrottled);
            }
        }
        Ok((snapshot, observed))
    }

    fn has_new_reassignments(&mut self, snapshot: &Snapshot) -> Result<bool, ClientError> {
        let known: BTreeSet<_> = snapshot.ongoing.keys().map(|&at| snapshot.key(at)).collect();
        let ongoing = self.session.run(|client| client.list_partition_reassignments())?;
        Ok(ongoing.into_iter().any(|it| it.topic != WAL_METADATA_TOPIC && !known.contains(&(it.topic, it.partition))))
    }

    /// Starts the moves that the cluster accepts, and returns the error of one that it rejects.
    fn reassign(&mut self, snapshot: &Snapshot, moves: &[Move]) -> Result<(), ClientError> {
        let mut requests = Vec::new();
        for Move { partition, replicas } in moves {
            let (topic, partition) = snapshot.key(*partition);
            self.started.insert((topic.clone(), partition));
            requests.push(NewReassignment { topic, partition, replicas: Some(replicas.clone()) });
        }
        // A broker's metadata may still list both the old and the new replicas of a completed reassignment. The
        // controller must not take such a list for a higher replication factor.
        let results = self.session.run(|client| client.move_replicas(&requests))?;
        let mut outcome = Ok(());
        for (planned, result) in moves.iter().zip(results) {
            if let Err(error) = ignore_deleted(result) {
                let now = Instant::now();
                self.rejected.insert(snapshot.key(planned.partition), now);
                self.rejected_targets.extend(Transfer::of(snapshot, planned).adding.into_iter().map(|id| (id, now)));
                outcome = Err(error);
            }
        }
        outcome
    }

    /// Elects the preferred leaders of the partitions whose reassignments have ended.
    fn elect_leaders(&mut self, snapshot: &Snapshot) -> Result<(), ClientError> {
        let ongoing: BTreeSet<_> = snapshot.ongoing.keys().map(|&at| snapshot.key(at)).collect();
        let done: Vec<_> = self.started.extract_if(.., |partition| !ongoing.contains(partition)).collect();
        if done.is_empty() { Ok(()) } else { self.session.elect_preferred_leaders(Some(&done)) }
    }

    /// Throttles `action` and the earlier steps that are still running, and nothing else.
    fn update_throttles(
        &mut self,
        snapshot: &Snapshot,
        observed: &Observation,
        action: &Action,
    ) -> Result<(), ClientError> {
        let mut transfers = Vec::new();
        for (&at, ongoing) in &snapshot.ongoing {
            if self.started.contains(&snapshot.key(at)) {
                transfers.push(Transfer { partition: at, adding: ongoing.adding.clone() });
            }
        }
        let mut changing_log_dir = BTreeSet::from_iter(observed.changing_log_dir.iter().map(|(at, _)| *at));
        match action {
            Action::Wait => {}
            Action::Reassign(moves) => transfers.extend(moves.iter().map(|it| Transfer::of(snapshot, it))),
            Action::ChangeLogDir { partition, .. } => changing_log_dir.extend([partition]),
        }
        transfers.retain(|transfer| !transfer.adding.is_empty());
        // The new records of all replicas count against a throttle. They come on top, or a move might never catch up.
        let reassigned = transfers.iter().map(|transfer| (transfer.partition, &transfer.adding[..]));
        let moving = reassigned.chain(changing_log_dir.into_iter().map(|at| (at, &[][..]))).map(|(at, adding)| {
            let partition = &snapshot.cluster.partitions[at];
            let brokers = snapshot.current_replicas(at).iter().chain(adding).copied().collect();
            (brokers, self.throughput.latest(&partition.topic, partition.index))
        });
        let rate = throttle::allowance(moving).map(|allowance| allowance.saturating_add(self.throttle));
        throttle::set_replicas(&mut self.session, snapshot, &transfers, &self.unalterable_topics)
            .inspect_err(|_| self.has_throttle_failed = true)?;
        // A move between log directories that no loop has set a rate for is an operator's.
        let is_own = !transfers.is_empty() || *action != Action::Wait;
        throttle::set_rate(&mut self.session, rate, is_own)
    }

    /// Waits until the next sample is due or, if `ends_with_step`, until the current step is complete.
    fn wait(&mut self, ends_with_step: bool) -> Result<(), ClientError> {
        loop {
            thread::sleep(POLL_INTERVAL);
            if self.sampled_at.is_none_or(|at| at.elapsed() >= self.interval) {
                return Ok(());
            }
            if ends_with_step {
                let ongoing = self.session.run(|client| client.list_partition_reassignments())?;
                if ongoing.into_iter().all(|it| !self.started.contains(&(it.topic, it.partition))) {
                    return Ok(());
                }
            }
        }
    }

    /// Prints a decision, unless it repeats the previous one and changes nothing.
    fn report(&mut self, snapshot: &Snapshot, Decision { action, reason }: &Decision) -> Result<(), CliError> {
        let mut moves = Vec::new();
        let mut details = Vec::new();
        let kind = match action {
            Action::Wait => "wait",
            Action::Reassign(planned) => {
                for Move { partition: at, replicas } in planned {
                    let (topic, partition) = snapshot.key(*at);
                    let from = &snapshot.cluster.partitions[*at].replicas;
                    details.push(format!("{topic}-{partition} from {} to {}", list(from), list(replicas)));
                    moves.push(json!({ "topic": topic, "partition": partition, "from": from, "to": replicas }));
                }
                "reassign"
            }
            Action::ChangeLogDir { partition, broker, path } => {
                let (topic, partition) = snapshot.key(*partition);
                details.push(format!("{topic}-{partition} to {path}"));
                moves.push(json!({ "topic": topic, "partition": partition, "broker": broker, "log_dir": path }));
                "change_log_dir"
            }
        };
        let details = first_names(&details);
        let subject = if moves.is_empty() { reason } else { &details };
        let is_repeated = std::mem::replace(&mut self.last_report, subject.clone()) == *subject;
        if is_repeated && (moves.is_empty() || self.plan.dry_run) {
            return Ok(());
        }
        let text = match action {
            Action::Wait => format!("waiting: {reason}"),
            _ if self.plan.dry_run => format!("dry run: {reason}: {details}"),
            _ => format!("{reason}: {details}"),
        };
        let now_ms = timestamp_ms(SystemTime::now());
        let dry_run = self.plan.dry_run;
        let value =
            json!({ "timestamp": now_ms, "action": kind, "reason": reason, "moves": moves, "dry_run": dry_run });
        let line = format!("{} {}\n", format::timestamp(now_ms), printable(&text));
        print_event(self.plan.connection.output.format(), &value, &line)
    }
}
