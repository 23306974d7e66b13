//! What a controller shows: whether it is active, and how the cluster is.

use std::time::Duration;

use sakia_metadata::Image;
use sakia_metrics::{Counter, Description, Gauge, Gauges, Histogram, LATENCY_MICROS, Registry, Unit};
use sakia_protocol::ids::BrokerId;

use crate::{Commits, Controller, Elections};

/// Between looks when nothing is applied.
const LOOK: Duration = Duration::from_secs(1);

/// Shortest time between two looks.
const PAUSE: Duration = Duration::from_millis(200);

/// Gauges of a controller process.
pub(super) struct ControllerGauges {
    active: Gauge,
    raft: RaftGauges,
    active_brokers: Gauge,
    fenced_brokers: Gauge,
    topics: Gauge,
    partitions: Gauge,
    offline_partitions: Gauge,
    imbalance: Gauge,
    applied_index: Gauge,
    unclean_elections: Counter,
    election_micros: Histogram,
}

impl ControllerGauges {
    pub(super) fn new(registry: &Registry) -> Self {
        let gauge = |name: &'static str, kafka: &'static str, help: &'static str| {
            registry.gauges(Description::new(name, help).kafka(kafka)).with(&[])
        };
        let elections = Description::new(
            "kafka_controller_controllerstats_leaderelectionrateandtimems",
            "Time from the proposal of another leader of a partition until it led, in milliseconds",
        );
        let elections = elections.kafka("kafka.controller:type=ControllerStats,name=LeaderElectionRateAndTimeMs");
        Self {
            election_micros: registry.quantiles(elections.unit(Unit::Thousandth), LATENCY_MICROS).with(&[]),
            active: gauge(
                "kafka_controller_kafkacontroller_activecontrollercount",
                "kafka.controller:type=KafkaController,name=ActiveControllerCount",
                "1 on the active controller",
            ),
            raft: RaftGauges::new(registry),
            active_brokers: gauge(
                "kafka_controller_kafkacontroller_activebrokercount",
                "kafka.controller:type=KafkaController,name=ActiveBrokerCount",
                "Brokers that serve",
            ),
            fenced_brokers: gauge(
                "kafka_controller_kafkacontroller_fencedbrokercount",
                "kafka.controller:type=KafkaController,name=FencedBrokerCount",
                "Registered brokers that do not serve",
            ),
            topics: gauge(
                "kafka_controller_kafkacontroller_globaltopiccount",
                "kafka.controller:type=KafkaController,name=GlobalTopicCount",
                "Topics of the cluster",
            ),
            partitions: gauge(
                "kafka_controller_kafkacontroller_globalpartitioncount",
                "kafka.controller:type=KafkaController,name=GlobalPartitionCount",
                "Partitions of the cluster",
            ),
            offline_partitions: gauge(
                "kafka_controller_kafkacontroller_offlinepartitionscount",
                "kafka.controller:type=KafkaController,name=OfflinePartitionsCount",
                "Partitions that have no leader, or whose leader has not yet recovered its log from the remote WAL",
            ),
            imbalance: gauge(
                "kafka_controller_kafkacontroller_preferredreplicaimbalancecount",
                "kafka.controller:type=KafkaController,name=PreferredReplicaImbalanceCount",
                "Partitions that another replica leads than the preferred one, or none",
            ),
            applied_index: gauge(
                "kafka_controller_kafkacontroller_lastappliedrecordoffset",
                "kafka.controller:type=KafkaController,name=LastAppliedRecordOffset",
                "Index of the last applied entry of the controller log",
            ),
            unclean_elections: registry
                .counters(
                    Description::new(
                        "kafka_controller_controllerstats_uncleanleaderelections_total",
                        "Elections of a replica that may lack acknowledged records",
                    )
                    .kafka("kafka.controller:type=ControllerStats,name=UncleanLeaderElectionsPerSec"),
                )
                .with(&[]),
        }
    }

    /// Follows the controller, for ever.
    pub(super) async fn follow(mut self, controller: Controller, node: BrokerId) {
        let mut told = Elections::default();
        loop {
            let elections = controller.elections();
            self.tell(told, elections);
            told = elections;
            let image = controller.image();
            self.set(&image);
            self.active.set(i64::from(controller.is_active()));
            self.raft.show(&controller, node);
            sakia_io::sleep(PAUSE).await;
            controller.wait_past(image.index, LOOK).await;
        }
    }

    /// Those since the last look have their mean time: most are of one proposal.
    fn tell(&self, before: Elections, now: Elections) {
        self.unclean_elections.add(now.unclean - before.unclean);
        let count = now.count - before.count;
        if let Some(mean) = mean_micros(now.took - before.took, count) {
            (0..count).for_each(|_| self.election_micros.record(mean));
        }
    }

    fn set(&self, image: &Image) {
        let number = |count: usize| i64::try_from(count).expect("bounded by the limits of the metadata");
        let fenced = image.brokers.values().filter(|broker| broker.is_fenced()).count();
        self.active_brokers.set(number(image.brokers.len() - fenced));
        self.fenced_brokers.set(number(fenced));
        self.topics.set(number(image.topics().len()));
        let (mut partitions, mut offline, mut imbalance) = (0, 0, 0);
        for (_, partition) in image.partitions() {
            partitions += 1;
            offline += usize::from(partition.is_offline());
            imbalance += usize::from(partition.leader != partition.replicas.first().copied());
        }
        self.partitions.set(number(partitions));
        self.offline_partitions.set(number(offline));
        self.imbalance.set(number(imbalance));
        self.applied_index.set(image.index.get());
    }
}

/// `None`: there was nothing.
fn mean_micros(took: Duration, count: u64) -> Option<u64> {
    took.as_micros().checked_div(u128::from(count)).map(|mean| u64::try_from(mean).unwrap_or(u64::MAX))
}

/// One gauge under the names that the exporter gives it by Strimzi's rules, and by Confluent's.
struct Twice([Gauge; 2]);

impl Twice {
    fn set(&self, value: i64) {
        self.0.iter().for_each(|gauge| gauge.set(value));
    }
}

/// The log of the controllers.
struct RaftGauges {
    leader: Twice,
    term: Twice,
    high_watermark: Twice,
    log_end: Twice,
    commit_micros: Twice,
    state: Gauges,
    shown_state: &'static str,
    shown_commits: Commits,
}

const LEADER: &str = "leader";

impl RaftGauges {
    fn new(registry: &Registry) -> Self {
        let twice = |names: [&'static str; 2], unit, kafka, help| {
            Twice(names.map(|name| registry.gauges(Description::new(name, help).unit(unit).kafka(kafka)).with(&[])))
        };
        let state = Description::new(
            "kafka_server_raftmetrics_current_state",
            "1 for what this controller is: `leader`, `follower`, or `unattached` while it knows of no leader",
        );
        let state = state.labels(&["current_state"]).kafka("kafka.server:type=raft-metrics,name=current-state");
        Self {
            leader: twice(
                ["kafka_server_raftmetrics_current_leader", "kafka_server_raft_metrics_current_leader"],
                Unit::One,
                "kafka.server:type=raft-metrics,name=current-leader",
                "node.id of the controller that leads, as this one knows it; -1 if there is none",
            ),
            term: twice(
                ["kafka_server_raftmetrics_current_epoch", "kafka_server_raft_metrics_current_epoch"],
                Unit::One,
                "kafka.server:type=raft-metrics,name=current-epoch",
                "Term of the controllers' log",
            ),
            high_watermark: twice(
                ["kafka_server_raftmetrics_high_watermark", "kafka_server_raft_metrics_high_watermark"],
                Unit::One,
                "kafka.server:type=raft-metrics,name=high-watermark",
                "Index behind the last entry of the controllers' log that is committed and applied here",
            ),
            log_end: twice(
                ["kafka_server_raftmetrics_log_end_offset", "kafka_server_raft_metrics_log_end_offset"],
                Unit::One,
                "kafka.server:type=raft-metrics,name=log-end-offset",
                "Index behind the last entry of the controllers' log here",
            ),
            commit_micros: twice(
                ["kafka_server_raftmetrics_commit_latency_avg", "kafka_server_raft_metrics_commit_latency_avg"],
                Unit::Thousandth,
                "kafka.server:type=raft-metrics,name=commit-latency-avg",
                "Milliseconds until the latest entries of this controller were committed, on average; 0 while it does not lead",
            ),
            state: registry.gauges(state),
            shown_state: "",
            shown_commits: Commits::default(),
        }
    }

    fn show(&mut self, controller: &Controller, node: BrokerId) {
        let leadership = controller.leadership();
        self.leader.set(i64::from(BrokerId::to_wire(leadership.leader)));
        self.term.set(i64::try_from(leadership.term).expect("terms stay below 2^63"));
        self.high_watermark.set(controller.commit_index().get() + 1);
        // Of others a leader knows no more than it has itself.
        let last = controller.voters().into_iter().filter_map(|(_, last)| last).max();
        self.log_end.set(last.map_or(0, |last| last.get() + 1));
        self.show_state(match leadership.leader {
            Some(leader) if leader == node => LEADER,
            Some(_) => "follower",
            None => "unattached",
        });
        self.show_commits(controller.commits());
    }

    fn show_state(&mut self, state: &'static str) {
        if state != self.shown_state {
            self.state.remove(&[self.shown_state]);
            self.state.with(&[state]).set(1);
            self.shown_state = state;
        }
    }

    fn show_commits(&mut self, commits: Commits) {
        let Commits { count, took } = std::mem::replace(&mut self.shown_commits, commits);
        match mean_micros(commits.took - took, commits.count - count) {
            _ if self.shown_state != LEADER => self.commit_micros.set(0),
            Some(mean) => self.commit_micros.set(i64::try_from(mean).unwrap_or(i64::MAX)),
            None => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_controller_is_in_one_state_and_tells_how_long_its_latest_commits_took() {
        let registry = Registry::new();
        let mut raft = RaftGauges::new(&registry);
        let commits = |count, took| Commits { count, took: Duration::from_millis(took) };
        let mut shown = |state, commits| {
            raft.show_state(state);
            raft.show_commits(commits);
            let mut page = String::new();
            registry.render(&mut page);
            let states = page.lines().filter(|line| line.contains("current_state=")).map(ToOwned::to_owned);
            let took = page.lines().find_map(|line| line.strip_prefix("kafka_server_raftmetrics_commit_latency_avg "));
            (states.collect::<Vec<_>>(), took.map(ToOwned::to_owned))
        };
        let of = |state: &str, took: &str| {
            (
                vec![format!("kafka_server_raftmetrics_current_state{{current_state=\"{state}\"}} 1")],
                Some(took.to_owned()),
            )
        };
        assert_eq!(shown("unattached", commits(0, 0)), of("unattached", "0"));
        assert_eq!(shown(LEADER, commits(2, 3)), of(LEADER, "1.5"));
        assert_eq!(shown(LEADER, commits(2, 3)), of(LEADER, "1.5"), "nothing came since");
        assert_eq!(shown("follower", commits(3, 9)), of("follower", "0"));
    }
}
