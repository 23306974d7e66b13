//! Tests that the data of early builds yields the state which those builds had, and that later logs are left alone.

use std::path::Path;
use std::time::Duration;

use openraft::EntryPayload;
use openraft::storage::RaftStateMachine;
use sakia_io::fs;
use sakia_io::sim::World;
use sakia_metadata::feature::FORMAT_LEVELS;
use sakia_metadata::relay::RELAY_ENABLE;
use sakia_protocol::binary::{Binary, Format, encode};
use sakia_protocol::ids::ControllerEpoch;

use super::*;
use crate::apply::decide_without_relays;
use crate::migration::{ACTIVATION, convert_configs};
use crate::raft_types::{Entry, LogId, Membership, ProposalBytes, Term};
use crate::snapshot::{self, SnapshotMeta};
use crate::state_machine::StateMachine;

type Rules = fn(&Image, MetadataIndex, &Command) -> Result<Decision, CommandError>;

/// A cluster that an older build runs, and the log that it writes.
struct History {
    rules: Rules,
    cluster: Cluster,
    log: Vec<Entry>,
}

impl History {
    /// Starts with a partition on three brokers, which uses relays.
    fn new(rules: Rules) -> Self {
        let mut history = Self { rules, cluster: Cluster { image: Image::default() }, log: Vec::new() };
        history.propose(activation());
        for broker in 1..=3 {
            history.propose(registration(broker, u8::try_from(broker).unwrap()));
            history.propose(UnfenceBroker { broker: id(broker), broker_epoch: history.cluster.epoch(broker) });
        }
        let configs = [(RELAY_ENABLE.to_owned(), "true".to_owned())].into();
        let assignments = vec![vec![id(1), id(2), id(3)]];
        history.propose(CreateTopic { topic_id: topic_id(1), name: "orders".to_owned(), configs, assignments });
        history
    }

    fn propose(&mut self, command: impl Into<Command>) {
        let image = &mut self.cluster.image;
        let command = command.into();
        let index = MetadataIndex::new(image.index.get() + 1);
        self.log.push(entry(index, image.controller_epoch, command.clone()));
        for event in (self.rules)(image, index, &command).unwrap().events {
            image.apply(index, &event);
        }
        image.advance(index);
    }

    fn set_isr(&mut self, isr: &[i32]) {
        self.propose(self.cluster.change(isr));
    }

    /// Returns a snapshot in the early layout, which lacks the byte before the partitions of the only topic.
    fn early_snapshot(&self) -> (Option<LogId>, Vec<u8>) {
        let last_log_id = self.log.last().map(|entry| entry.log_id);
        let current = self.cluster.image.encode();
        let partitions = encode(&self.cluster.image.topic(&topic_id(1)).unwrap().partitions);
        let before_flag = &current[6..current.len() - 4 - partitions.len() - 1];
        let frame = |magic, body: &[u8]| Format { name: "", magic, version: 1 }.encode(|out| out.extend(body));
        let mut meta = Vec::new();
        let snapshot_meta = SnapshotMeta { last_log_id, last_membership: Membership::default() };
        ciborium::into_writer(&snapshot_meta, &mut meta).unwrap();
        let mut body = Vec::new();
        meta.put(&mut body);
        body.extend(frame(b"SKIM", &[before_flag, &partitions].concat()));
        (last_log_id, frame(b"SKSN", &body))
    }

    /// Starts a controller of this build on the log and activates it. Returns its image and the marker that it has
    /// proposed, or uses `marker` from another controller.
    fn upgrade(
        &self,
        snapshot: Option<(Option<LogId>, Vec<u8>)>,
        marker: Option<ControllerEpoch>,
    ) -> (Cluster, ControllerEpoch) {
        let log = self.log.clone();
        let run = async move {
            let dir = Path::new("/controller");
            fs::create_dir_all(dir).await.unwrap();
            if let Some((last, bytes)) = snapshot {
                snapshot::save(dir, last, bytes).await.unwrap();
            }
            let mut machine = replay(dir, &log).await;
            let marker = marker.unwrap_or_else(|| machine.activation_epoch());
            let last = entry(MetadataIndex::new(machine.image().index.get() + 1), marker, activation().into());
            let may_snapshot = machine.try_create_snapshot_builder(false).await.is_some();
            let before = machine.image();
            machine.apply_entry(last.clone()).await.unwrap();
            assert!(!may_snapshot || marker != ACTIVATION || before.topics().eq(machine.image().topics()));
            assert_eq!(replay(dir, &[log, vec![last]].concat()).await.image(), machine.image(), "after a restart");
            (Cluster { image: Image::clone(&machine.image()) }, marker)
        };
        let world = World::new(1);
        world.block_on(&world.machine("controller"), Duration::from_secs(10), run).unwrap()
    }
}

async fn replay(dir: &Path, log: &[Entry]) -> StateMachine {
    let mut machine = StateMachine::open(dir, FORMAT_LEVELS).await.unwrap();
    let applied = machine.applied();
    for entry in log.iter().filter(|entry| Some(entry.log_id) > applied) {
        machine.apply_entry(entry.clone()).await.unwrap();
    }
    machine
}

fn activation() -> ActivateController {
    ActivateController { node: id(9), cluster_id: "abc".to_owned(), incarnation: Uuid::from_bytes([1; 16]) }
}

fn entry(index: MetadataIndex, controller_epoch: ControllerEpoch, command: Command) -> Entry {
    let proposal = Proposal { controller_epoch, wall_clock_ms: 0, command };
    let log_id = LogId::new(Term::new(1), index.get().unsigned_abs());
    Entry { log_id, payload: EntryPayload::Normal(ProposalBytes(proposal.encode())) }
}

fn unhex(digits: &str) -> Vec<u8> {
    (0..digits.len()).step_by(2).map(|at| u8::from_str_radix(&digits[at..at + 2], 16).unwrap()).collect()
}

#[test]
fn golden_bytes_of_the_early_layout_are_decoded() {
    let (cluster, events) = populated_cluster();
    assert_eq!(Image::decode(&unhex(include_str!("../../../testdata/image-1-early.hex").trim())), Ok(cluster.image));
    let lines = include_str!("../../../testdata/events-1-early.txt").lines();
    assert_eq!(lines.map(|line| Event::decode(&unhex(line)).unwrap()).collect::<Vec<_>>(), events);
}

#[test]
fn early_log_keeps_the_isr_and_the_leader_that_followed_a_change_of_relays() {
    let mut history = History::new(decide_without_relays);
    history.set_isr(&[1, 2]);
    history.set_isr(&[1, 3]);
    history.propose(FenceBroker { broker: id(1), broker_epoch: history.cluster.epoch(1) });
    let (upgraded, _) = history.upgrade(None, None);
    assert_eq!((upgraded.leader(), upgraded.isr()), (Some(3), vec![3]));
    assert!(upgraded.leader_epoch() >= history.cluster.leader_epoch());
}

#[test]
fn epochs_do_not_fall_if_the_later_changes_of_an_early_log_cancel_each_other_out() {
    let mut history = History::new(decide_without_relays);
    for _ in 0..3 {
        history.set_isr(&[1, 3]);
        history.set_isr(&[1, 2, 3]);
    }
    history.set_isr(&[1, 3]);
    let (upgraded, _) = history.upgrade(None, None);
    assert!(upgraded.partition().partition_epoch >= history.cluster.partition().partition_epoch);
}

#[test]
fn controllers_with_different_early_snapshots_or_none_agree() {
    let mut history = History::new(decide_without_relays);
    let first = history.early_snapshot();
    history.set_isr(&[3, 1]);
    history.set_isr(&[3, 2, 1]);
    let second = history.early_snapshot();
    let (leader, marker) = history.upgrade(Some(first), None);
    assert_eq!((leader.isr(), leader.leader_epoch()), (vec![1, 2, 3], history.cluster.leader_epoch()));
    for snapshot in [Some(second), None] {
        assert_eq!(history.upgrade(snapshot, Some(marker)).0.image, leader.image);
    }
}

#[test]
fn current_log_is_unchanged_even_if_it_has_a_stale_command() {
    for is_retried in [false, true] {
        let mut history = History::new(decide);
        let stale = history.cluster.change(&[1, 3]);
        history.propose(set_config(ConfigResource::Topic(topic_id(1)), RELAY_ENABLE, "false"));
        if is_retried {
            history.propose(stale);
            history.set_isr(&[1, 2]);
        }
        assert_eq!(history.upgrade(None, None).0.partition(), history.cluster.partition());
    }
}

#[test]
fn epochs_do_not_fall_if_a_current_log_ends_with_a_stale_command() {
    let mut history = History::new(decide);
    let stale = history.cluster.change(&[1, 3]);
    history.propose(set_config(ConfigResource::Topic(topic_id(1)), RELAY_ENABLE, "false"));
    history.propose(stale);
    assert_eq!(history.upgrade(None, None).0.leader_epoch(), history.cluster.leader_epoch());
}

#[test]
fn early_price_keys_become_overrides() {
    let mut cluster = Cluster::with_brokers(1);
    let broker = ConfigResource::Broker(id(1));
    for (resource, name, value) in [
        (ConfigResource::Cluster, "remote.wal.price.puts.1000", "0.5"),
        (ConfigResource::Cluster, "remote.wal.price.read.gib", "0"),
        (ConfigResource::Cluster, "remote.wal.price.list", "s3"),
        (ConfigResource::Cluster, "remote.log.price.source", "a contract"),
        (broker.clone(), "remote.wal.price.read.gib", "2"),
    ] {
        cluster.apply(set_config(resource, name, value)).unwrap();
    }
    // The controller may change after any command.
    while let Some(command) = convert_configs(&cluster.image).into_iter().next() {
        cluster.apply(command).unwrap();
    }
    let configs = |resource| -> Vec<String> {
        cluster.image.configs[resource].iter().map(|(name, value)| format!("{name}={value}")).collect()
    };
    let expected = ["remote.wal.price.list=s3", "remote.wal.price.overrides=puts.1000:0.5,read.gib:0"];
    assert_eq!(configs(&ConfigResource::Cluster), expected);
    assert_eq!(configs(&broker), ["remote.wal.price.overrides=puts.1000:0.5,read.gib:2"]);
}
