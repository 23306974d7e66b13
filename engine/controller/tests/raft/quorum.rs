//! Simulation tests for a three-node quorum: elections, fault tolerance and replaced metadata directories.
//!
//! Each node runs on its own machine and creates topics while it is active. The tests continuously check that all nodes
//! apply the same events at each index and that each controller epoch has one node. At the end they check that every
//! acknowledged topic exists.
#![expect(clippy::unwrap_used, reason = "a panic fails the test")]

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use sakia_controller::command::{CreateTopic, RegisterBroker, UnfenceBroker};
use sakia_controller::{
    Controller, ControllerConfig, Endpoint, OpenError, PeerError, PeerMessage, PeerResponseFuture, Peers, ProposeError,
};
use sakia_io::sim::{Client, Crash, Machine, World, run_seeds, sample_seeds};
use sakia_io::{Listener, Stream, TaskPriority, fs, sleep, spawn, timeout};
use sakia_metadata::Event;
use sakia_metadata::image::Configs;
use sakia_protocol::ids::{BrokerId, ControllerEpoch, MetadataIndex, Uuid};

const SECOND: Duration = Duration::from_secs(1);
const PORT: u16 = 9093;
const METADATA_DIR: &str = "/data/meta";

const MESSAGES: [PeerMessage; 7] = [
    PeerMessage::Announce,
    PeerMessage::AppendEntries,
    PeerMessage::Heartbeat,
    PeerMessage::Vote,
    PeerMessage::PreVote,
    PeerMessage::InstallSnapshot,
    PeerMessage::TransferLeader,
];

/// A transport with one connection per message. A request is a type, a length and a body, and a response omits the
/// type.
struct TestPeers;

impl Peers for TestPeers {
    fn send(&self, to: &Endpoint, message: PeerMessage, body: Bytes, limit: Duration) -> PeerResponseFuture {
        let host = to.host.clone();
        let request = async move {
            let stream = Stream::connect(&host, PORT).await.ok()?;
            let kind = MESSAGES.iter().position(|known| *known == message)?;
            stream.send_all(vec![head(kind), head(body.len()), body]).await.ok()?;
            read(&stream, &mut BytesMut::new()).await
        };
        Box::pin(async move {
            let response = timeout(limit, request).await.ok().flatten();
            response.ok_or_else(|| PeerError { reason: "no response".to_owned() })
        })
    }
}

fn head(number: usize) -> Bytes {
    Bytes::copy_from_slice(&u32::try_from(number).unwrap().to_be_bytes())
}

async fn number(stream: &Stream, buffer: &mut BytesMut) -> Option<usize> {
    let bytes = read_exact(stream, buffer, 4).await?;
    usize::try_from(u32::from_be_bytes(bytes.as_ref().try_into().unwrap())).ok()
}

async fn read_exact(stream: &Stream, buffer: &mut BytesMut, len: usize) -> Option<Bytes> {
    while buffer.len() < len {
        buffer.reserve(64 * 1024);
        let (received, filled) = stream.recv(std::mem::take(buffer)).await;
        *buffer = filled;
        received.ok().filter(|count| *count > 0)?;
    }
    Some(buffer.split_to(len).freeze())
}

async fn read(stream: &Stream, buffer: &mut BytesMut) -> Option<Bytes> {
    let len = number(stream, buffer).await?;
    read_exact(stream, buffer, len).await
}

async fn serve(controller: Controller) {
    let listener = Listener::bind(([0, 0, 0, 0], PORT).into()).unwrap();
    while let Ok((stream, _)) = listener.accept().await {
        let controller = controller.clone();
        let handler = async move {
            let mut buffer = BytesMut::new();
            let kind = number(&stream, &mut buffer).await?;
            let body = read(&stream, &mut buffer).await?;
            let response = controller.handle_peer_message(MESSAGES[kind], &body).await.ok()?;
            let mut framed = BytesMut::from(head(response.len()).as_ref());
            framed.put(response);
            stream.send_all(vec![framed.freeze()]).await.ok()
        };
        spawn(TaskPriority::Foreground, handler).detach();
    }
}

fn name(node: i32) -> String {
    format!("controller-{node}")
}

/// The combined observations of all nodes.
#[derive(Default)]
struct History {
    /// The numbers of the topics whose creation was acknowledged.
    acknowledged: RefCell<Vec<u64>>,
    next: Cell<u64>,
    events: RefCell<BTreeMap<MetadataIndex, Vec<Event>>>,
    epochs: RefCell<BTreeMap<ControllerEpoch, BrokerId>>,
    /// The controller epoch of each node that considers itself active.
    active: RefCell<BTreeMap<i32, ControllerEpoch>>,
    images: RefCell<BTreeMap<i32, (MetadataIndex, usize)>>,
    is_over: Cell<bool>,
}

impl History {
    fn record(&self, events: Vec<(MetadataIndex, Event)>) {
        let mut by_index: BTreeMap<MetadataIndex, Vec<Event>> = BTreeMap::new();
        for (index, event) in events {
            if let Event::ControllerActivated(activated) = &event {
                let epoch = activated.controller_epoch;
                let node = activated.controller;
                let first = *self.epochs.borrow_mut().entry(epoch).or_insert(node);
                assert_eq!(first, node, "two controllers in epoch {epoch}");
            }
            by_index.entry(index).or_default().push(event);
        }
        let mut known = self.events.borrow_mut();
        for (index, events) in by_index {
            let first = known.entry(index).or_insert_with(|| events.clone());
            assert_eq!(*first, events, "nodes applied different events at {index}");
        }
    }
}

fn topic_id(number: u64) -> Uuid {
    let mut bytes = [1; 16];
    bytes[..8].copy_from_slice(&number.to_be_bytes());
    Uuid::from_bytes(bytes)
}

/// Registers and unfences one broker, so that topics can be created.
async fn register(controller: &Controller) -> Result<(), ProposeError> {
    let broker = BrokerId::new(1);
    if let Some(known) = controller.image().brokers.get(&broker) {
        // The controller that registered the broker may have crashed before unfencing it.
        return if known.is_active() {
            Ok(())
        } else {
            controller.propose(UnfenceBroker { broker, broker_epoch: known.epoch }).await.map(drop)
        };
    }
    let command = RegisterBroker {
        broker,
        incarnation: Uuid::from_bytes([7; 16]),
        previous_broker_epoch: None,
        boot_id: Uuid::ZERO,
        log_dirs: Vec::new(),
        rack: None,
        listeners: Vec::new(),
        features: BTreeMap::new(),
    };
    let broker_epoch = controller.register(command).await?;
    controller.propose(UnfenceBroker { broker, broker_epoch }).await.map(drop)
}

async fn load(controller: Controller, node: i32, history: Rc<History>) {
    loop {
        match controller.active_epoch() {
            Some(epoch) => history.active.borrow_mut().insert(node, epoch),
            None => history.active.borrow_mut().remove(&node),
        };
        if controller.is_active() && !history.is_over.get() && register(&controller).await.is_ok() {
            let number = history.next.replace(history.next.get() + 1);
            let topic = CreateTopic {
                topic_id: topic_id(number),
                name: format!("topic-{number}"),
                configs: Configs::new(),
                assignments: vec![vec![BrokerId::new(1)]],
            };
            if controller.propose(topic).await.is_ok() {
                history.acknowledged.borrow_mut().push(number);
            }
        }
        sleep(Duration::from_millis(10)).await;
    }
}

async fn watch(controller: Controller, node: i32, history: Rc<History>) {
    let mut seen = MetadataIndex::ZERO;
    loop {
        controller.wait_for_entry_after(seen, SECOND).await;
        let image = controller.image();
        history.record(controller.events_after(seen).unwrap_or_default());
        seen = image.index;
        let known = history.acknowledged.borrow();
        let present = known.iter().filter(|number| image.topic(&topic_id(**number)).is_some());
        history.images.borrow_mut().insert(node, (seen, present.count()));
    }
}

struct Quorum {
    world: World,
    machines: BTreeMap<i32, Machine>,
    running: BTreeMap<i32, Client<()>>,
    history: Rc<History>,
}

fn config(node: i32) -> ControllerConfig {
    let endpoint = |node| Endpoint { listener: "CONTROLLER".to_owned(), host: name(node), port: PORT };
    ControllerConfig {
        initial_voters: [3, 4, 5].map(|node| (BrokerId::new(node), endpoint(node))).into(),
        endpoint: endpoint(node),
        session_timeout: Duration::from_secs(3600),
        segment_bytes: 256 * 1024,
        entries_per_snapshot: 100,
        retained_entries: 20,
        propose_timeout: SECOND,
        ..ControllerConfig::new(BrokerId::new(node), PathBuf::from(METADATA_DIR))
    }
}

impl Quorum {
    fn started(seed: u64) -> Self {
        let world = World::new(seed);
        let machines = (3..6).map(|node| (node, world.machine(&name(node)))).collect();
        let mut quorum = Self { world, machines, running: BTreeMap::new(), history: Rc::default() };
        quorum.start_missing();
        quorum
    }

    fn start(&mut self, node: i32) {
        let machine = &self.machines[&node];
        let history = self.history.clone();
        if !machine.is_up() {
            machine.power_on();
        }
        let running = self.world.spawn_client(machine, async move {
            let controller = Controller::open(config(node), Rc::new(TestPeers)).await.unwrap();
            spawn(TaskPriority::Foreground, serve(controller.clone())).detach();
            spawn(TaskPriority::Foreground, watch(controller.clone(), node, history.clone())).detach();
            load(controller, node, history).await;
        });
        self.running.insert(node, running);
    }

    fn start_missing(&mut self) {
        for node in 3..6 {
            if !self.running.contains_key(&node) {
                self.start(node);
            }
        }
    }

    fn crash(&mut self, node: i32, crash: Crash) {
        if self.running.remove(&node).is_some() {
            self.machines[&node].crash(crash);
            self.history.active.borrow_mut().remove(&node);
        }
    }

    /// Waits up to `limit` for an active controller, and returns the one with the highest epoch.
    fn active(&self, limit: Duration) -> Option<i32> {
        let found = || {
            let active = self.history.active.borrow();
            active.iter().max_by_key(|(_, epoch)| **epoch).map(|(node, _)| *node)
        };
        self.world.run_until(limit, |_| found().is_some()).ok()?;
        found()
    }

    /// Runs the simulation until `topics` more topics are acknowledged.
    fn progress(&self, topics: usize, limit: Duration) {
        let before = self.history.acknowledged.borrow().len();
        let more = |_: &World| self.history.acknowledged.borrow().len() >= before + topics;
        self.world.run_until(limit, more).unwrap();
    }

    /// Heals all faults, stops the load and waits until every node has every acknowledged topic.
    fn finish(mut self) -> u64 {
        self.world.network().heal_all();
        self.start_missing();
        self.active(20 * SECOND).expect("a healed quorum has a leader");
        self.progress(1, 20 * SECOND);
        self.history.is_over.set(true);
        let has_converged = |_: &World| {
            let images = self.history.images.borrow();
            let expected = self.history.acknowledged.borrow().len();
            let last = images.values().map(|(index, _)| *index).max();
            images.len() == 3 && images.values().all(|(index, present)| Some(*index) == last && *present == expected)
        };
        if self.world.run_until(30 * SECOND, has_converged).is_err() {
            let expected = self.history.acknowledged.borrow().len();
            panic!("expected {expected} topics, but the nodes have {:?}", self.history.images.borrow());
        }
        self.world.trace_hash()
    }
}

#[test]
fn three_controllers_elect_one_leader_and_converge() {
    let quorum = Quorum::started(1);
    quorum.active(3 * SECOND).expect("a leader is elected");
    quorum.progress(50, 5 * SECOND);
    assert_eq!(quorum.history.epochs.borrow().len(), 1, "one election is enough");
    quorum.finish();
}

#[test]
fn failover_completes_within_seconds() {
    for seed in 0..5 {
        let mut quorum = Quorum::started(seed);
        quorum.progress(20, 5 * SECOND);
        for _ in 0..3 {
            let active = quorum.active(SECOND).unwrap();
            quorum.crash(active, Crash::Kill);
            quorum.progress(5, 3 * SECOND);
            quorum.start(active);
            quorum.progress(5, 3 * SECOND);
        }
        quorum.finish();
    }
}

#[test]
fn partitioned_controller_deactivates_and_rejoins_as_follower() {
    let quorum = Quorum::started(3);
    quorum.progress(20, 5 * SECOND);
    let isolated = quorum.active(SECOND).unwrap();
    quorum.world.network().isolate(&quorum.machines[&isolated]);
    let is_passive = |_: &World| !quorum.history.active.borrow().contains_key(&isolated);
    quorum.world.run_until(2 * SECOND, is_passive).unwrap();
    quorum.progress(20, 3 * SECOND);
    let epochs = quorum.history.epochs.borrow().len();
    quorum.world.network().heal_all();
    quorum.world.run_for(5 * SECOND);
    assert_eq!(quorum.history.epochs.borrow().len(), epochs, "a rejoining node must not depose the leader");
    quorum.finish();
}

#[test]
fn lagging_controller_receives_snapshot() {
    let mut quorum = Quorum::started(4);
    quorum.progress(20, 5 * SECOND);
    let away = (3..6).find(|node| Some(*node) != quorum.active(SECOND)).unwrap();
    quorum.crash(away, Crash::Kill);
    quorum.progress(400, 30 * SECOND);
    quorum.finish();
}

#[test]
fn idle_leader_stays_active_if_a_round_trip_exceeds_the_heartbeat_interval() {
    let quorum = Quorum::started(7);
    // The transport connects for each message, which therefore takes four times this latency.
    let latency = Duration::from_millis(45)..Duration::from_millis(46);
    for (one, other) in [(3, 4), (3, 5), (4, 5)] {
        quorum.world.network().delay(&quorum.machines[&one], &quorum.machines[&other], latency.clone());
    }
    quorum.progress(3, 30 * SECOND);
    quorum.history.is_over.set(true);
    let is_inactive = |_: &World| quorum.history.active.borrow().is_empty();
    assert!(quorum.world.run_until(10 * SECOND, is_inactive).is_err(), "the leader has lost its lease");
}

/// Loses a request and a response in every three snapshot chunks.
#[derive(Default)]
struct LossyPeers {
    chunks: Cell<usize>,
}

impl Peers for LossyPeers {
    fn send(&self, to: &Endpoint, message: PeerMessage, body: Bytes, limit: Duration) -> PeerResponseFuture {
        let exchange = TestPeers.send(to, message, body, limit);
        if message != PeerMessage::InstallSnapshot {
            return exchange;
        }
        let number = self.chunks.replace(self.chunks.get() + 1);
        Box::pin(async move {
            match number % 3 {
                0 => drop(exchange),
                1 => drop(exchange.await),
                _ => return exchange.await,
            }
            Err(PeerError { reason: "lost".to_owned() })
        })
    }
}

#[test]
fn snapshot_transfer_resumes_after_lost_requests_and_responses() {
    // The snapshot has four chunks.
    const TOPICS: u64 = 36;
    let world = World::new(6);
    let open = |node| async move {
        let config = ControllerConfig { entries_per_snapshot: TOPICS, retained_entries: 0, ..config(node) };
        let controller = Controller::open(config, Rc::new(LossyPeers::default())).await.unwrap();
        spawn(TaskPriority::Foreground, serve(controller.clone())).detach();
        controller
    };
    let is_filled = Rc::new(Cell::new(false));
    let machines: Vec<Machine> = (3..6).map(|node| world.machine(&name(node))).collect();
    for (machine, node) in machines.iter().zip(3..) {
        let is_filled = is_filled.clone();
        world.spawn_client(machine, async move {
            let controller = open(node).await;
            sleep(10 * SECOND).await;
            controller.wait_active().await;
            register(&controller).await.unwrap();
            for number in 0..TOPICS {
                let topic = CreateTopic {
                    topic_id: topic_id(number),
                    name: format!("topic-{number}"),
                    configs: (0..4).map(|key| (key.to_string(), "x".repeat(28_000))).collect(),
                    assignments: vec![vec![BrokerId::new(1)]],
                };
                controller.propose(topic).await.unwrap();
            }
            is_filled.set(true);
            std::future::pending::<()>().await;
        });
    }
    world.run_for(5 * SECOND);
    machines[2].crash(Crash::Kill);
    world.run_until(30 * SECOND, |_| is_filled.get()).unwrap();
    world.run_for(5 * SECOND);
    machines[2].power_on();
    let catch_up = async move {
        let controller = open(5).await;
        while controller.image().topic(&topic_id(TOPICS - 1)).is_none() {
            sleep(SECOND / 10).await;
        }
        assert_eq!(controller.events_after(MetadataIndex::ZERO), None, "the log was sent instead of a snapshot");
    };
    world.block_on(&machines[2], 30 * SECOND, catch_up).unwrap();
}

#[test]
fn shutdown_transfers_leadership_immediately() {
    let world = World::new(5);
    let machines: Vec<Machine> = (3..6).map(|node| world.machine(&name(node))).collect();
    let active: Rc<RefCell<Vec<i32>>> = Rc::default();
    let stop = Rc::new(Cell::new(false));
    for (machine, node) in machines.iter().zip(3..) {
        let active = active.clone();
        let stop = stop.clone();
        world.spawn_client(machine, async move {
            let controller = Controller::open(config(node), Rc::new(TestPeers)).await.unwrap();
            let serving = spawn(TaskPriority::Foreground, serve(controller.clone()));
            controller.wait_active().await;
            active.borrow_mut().push(node);
            while !stop.get() {
                sleep(Duration::from_millis(5)).await;
            }
            controller.shutdown().await;
            drop(serving);
        });
    }
    world.run_until(5 * SECOND, |_| active.borrow().len() == 1).unwrap();
    world.run_for(SECOND);
    stop.set(true);
    // The limit is shorter than the election timeout.
    world.run_until(Duration::from_millis(250), |_| active.borrow().len() == 2).unwrap();
}

/// Deletes the metadata directory of a stopped node.
fn wipe(quorum: &Quorum, node: i32) {
    let machine = &quorum.machines[&node];
    machine.power_on();
    quorum.world.block_on(machine, SECOND, async { fs::remove_dir_all(METADATA_DIR.as_ref()).await }).unwrap().unwrap();
}

#[test]
fn wiped_controller_rejoins_when_all_others_are_up() {
    let mut quorum = Quorum::started(6);
    quorum.progress(20, 5 * SECOND);
    let lost = (3..6).find(|node| Some(*node) != quorum.active(SECOND)).unwrap();
    quorum.crash(lost, Crash::PowerLoss);
    wipe(&quorum, lost);
    quorum.start(lost);
    quorum.world.run_for(5 * SECOND);
    // The wiped node votes again, so it forms a majority with the other follower.
    let active = quorum.active(SECOND).unwrap();
    quorum.crash(active, Crash::Kill);
    quorum.progress(20, 3 * SECOND);
    quorum.finish();
}

#[test]
fn controller_that_is_wiped_right_after_founding_is_replaced() {
    let mut quorum = Quorum::started(9);
    let active = quorum.active(5 * SECOND).unwrap();
    let lost = (3..6).find(|node| *node != active).unwrap();
    quorum.crash(lost, Crash::PowerLoss);
    wipe(&quorum, lost);
    quorum.start(lost);
    quorum.world.run_for(5 * SECOND);
    quorum.crash(active, Crash::Kill);
    quorum.progress(20, 3 * SECOND);
    quorum.finish();
}

#[test]
fn wiped_controller_cannot_elect_node_missing_committed_entries() {
    let mut quorum = Quorum::started(7);
    quorum.progress(20, 5 * SECOND);
    let active = quorum.active(SECOND).unwrap();
    let others: Vec<i32> = (3..6).filter(|node| *node != active).collect();
    // One follower misses the entries that the other acknowledges.
    quorum.crash(others[0], Crash::Kill);
    quorum.progress(20, 5 * SECOND);
    quorum.crash(active, Crash::Kill);
    quorum.crash(others[1], Crash::PowerLoss);
    wipe(&quorum, others[1]);
    quorum.start(others[0]);
    quorum.start(others[1]);
    quorum.world.run_for(10 * SECOND);
    assert!(quorum.history.active.borrow().is_empty(), "a node without the latest topics was elected");
    quorum.finish();
}

#[test]
fn changed_voter_list_is_rejected_before_the_quorum_has_formed() {
    let world = World::new(8);
    let machine = world.machine(&name(3));
    let opened = world.block_on(&machine, 10 * SECOND, async {
        let alone = ControllerConfig { initial_voters: [(BrokerId::new(3), config(3).endpoint)].into(), ..config(3) };
        let controller = Controller::open(alone, Rc::new(TestPeers)).await.unwrap();
        while !controller.is_voter() {
            sleep(Duration::from_micros(10)).await;
        }
        controller.shutdown().await;
        drop(controller);
        Controller::open(config(3), Rc::new(TestPeers)).await.err()
    });
    assert!(matches!(opened.unwrap(), Some(OpenError::Voters { .. })));
}

/// Runs a simulation with random crashes, power losses and network partitions, which can hit all nodes at once.
fn fault_run(seed: u64) -> u64 {
    let mut quorum = Quorum::started(seed);
    let mut random = quorum.world.random();
    for _ in 0..10 {
        quorum.world.run_for(random.duration(&(Duration::from_millis(50)..Duration::from_millis(1500))));
        let node = 3 + i32::try_from(random.index(3)).unwrap();
        let other = 3 + i32::try_from(random.index(3)).unwrap();
        match random.index(8) {
            0 | 1 => quorum.crash(node, Crash::Kill),
            2 => quorum.crash(node, Crash::PowerLoss),
            3 => (3..6).for_each(|node| quorum.crash(node, Crash::PowerLoss)),
            4 => quorum.world.network().isolate(&quorum.machines[&node]),
            5 if node != other => {
                quorum.world.network().partition_one_way(&quorum.machines[&node], &quorum.machines[&other]);
            }
            6 => quorum.world.network().heal_all(),
            _ => quorum.start_missing(),
        }
    }
    quorum.finish()
}

#[test]
fn random_faults_lose_no_acknowledged_command() {
    run_seeds(sample_seeds(1..=20), |seed| {
        fault_run(seed);
    });
}

#[test]
fn leader_does_not_overwrite_entries_lost_in_power_failure() {
    // With this seed, the leader once resumed its term and two nodes applied different entries at the same index.
    fault_run(1133);
}

#[test]
fn three_simulated_controllers_replay_from_their_seed() {
    assert_eq!(fault_run(100), fault_run(100));
}
