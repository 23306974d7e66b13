//! Tests the log with openraft's storage suite, against a model under crashes, and with corrupted files.

use std::cell::RefCell;
use std::fmt::Debug;
use std::io;
use std::ops::RangeBounds;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use openraft::async_runtime::Oneshot;
use openraft::impls::leader_id_std::LeaderId;
use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use openraft::testing::log::{StoreBuilder, Suite};
use openraft::{EntryPayload, OptionalSend, RaftLogReader, StorageError};
use sakia_io::sim::{Crash, DiskFault, World, run_seeds, sample_seeds};
use sakia_io::{ShardSpec, Spawner, Task, TaskPriority, ThreadSpawner, fs, now, sleep, spawn};
use usize_cast::{FromUsize, IntoUsize};

use super::record::{Record, encode_record};
use super::replay::{BLOCK, LogContents, ReplayError, SegmentPosition, read_segment};
use super::{LogStore, OpenLogError};
use crate::raft_types::{Entry, LogId, ProposalBytes, Quorum, Term, Vote};
use crate::runtime::Oneshots;
use crate::state_machine::StateMachine;

const HOUR: Duration = Duration::from_secs(3600);
const SEGMENT: usize = 16 * BLOCK;

fn id(term: u64, index: u64) -> LogId {
    LogId { leader_id: Term::new(term), index }
}

fn entry(term: u64, index: u64, len: usize) -> Entry {
    Entry { log_id: id(term, index), payload: EntryPayload::Normal(ProposalBytes(vec![7; len])) }
}

fn vote(term: u64) -> Vote {
    Vote { leader_id: LeaderId { term, voted_for: 1 }, committed: false }
}

/// Opens each store in a separate directory.
struct Builder {
    root: PathBuf,
    next: AtomicU64,
}

impl Builder {
    fn new(root: impl Into<PathBuf>) -> Self {
        Self { root: root.into(), next: AtomicU64::new(0) }
    }

    async fn dir(&self) -> PathBuf {
        let dir = self.root.join(self.next.fetch_add(1, Ordering::Relaxed).to_string());
        fs::create_dir_all(&dir).await.unwrap();
        dir
    }
}

impl StoreBuilder<Quorum, LogStore, StateMachine> for Builder {
    async fn build(&self) -> Result<((), LogStore, StateMachine), StorageError<Quorum>> {
        let dir = self.dir().await;
        let (store, writing) = LogStore::open(&dir, 0, SEGMENT).await.unwrap();
        writing.detach();
        Ok(((), store, StateMachine::open(&dir, sakia_metadata::feature::FORMAT_LEVELS).await.unwrap()))
    }
}

type Open = (LogStore, Task<()>);

/// Closes and reopens the log before each call.
#[derive(Clone)]
struct Reopened {
    open: Rc<RefCell<Option<Open>>>,
    dir: PathBuf,
}

impl Reopened {
    async fn store(&self) -> LogStore {
        let open = self.open.borrow_mut().take();
        if let Some((store, writing)) = open {
            drop(store);
            writing.await;
        }
        let (store, writing) = LogStore::open(&self.dir, 0, SEGMENT).await.unwrap();
        *self.open.borrow_mut() = Some((store.clone(), writing));
        store
    }
}

struct ReopeningBuilder(Builder);

impl StoreBuilder<Quorum, Reopened, StateMachine> for ReopeningBuilder {
    async fn build(&self) -> Result<((), Reopened, StateMachine), StorageError<Quorum>> {
        let dir = self.0.dir().await;
        let machine = StateMachine::open(&dir, sakia_metadata::feature::FORMAT_LEVELS).await.unwrap();
        Ok(((), Reopened { open: Rc::default(), dir }, machine))
    }
}

impl RaftLogReader<Quorum> for Reopened {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<Entry>> {
        self.store().await.try_get_log_entries(range).await
    }
    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        self.store().await.read_vote().await
    }
}

impl RaftLogStorage<Quorum> for Reopened {
    type LogReader = Self;
    async fn get_log_state(&mut self) -> io::Result<LogState<Quorum>> {
        self.store().await.get_log_state().await
    }
    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }
    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        self.store().await.save_vote(vote).await
    }
    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        self.store().await.save_committed(committed).await
    }
    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        self.store().await.read_committed().await
    }
    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Quorum>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        self.store().await.append(entries, callback).await
    }
    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        self.store().await.truncate_after(last).await
    }
    async fn purge(&mut self, id: LogId) -> io::Result<()> {
        self.store().await.purge(id).await
    }
}

#[test]
fn openraft_storage_suite_passes() {
    let world = World::new(1);
    let suite = Suite::test_all(Builder::new("/suite"));
    world.block_on(&world.machine("controller"), HOUR, suite).unwrap().unwrap();
}

#[test]
fn openraft_storage_suite_passes_with_reopen_before_each_call() {
    let world = World::new(2);
    let suite = Suite::test_all(ReopeningBuilder(Builder::new("/suite")));
    world.block_on(&world.machine("controller"), HOUR, suite).unwrap().unwrap();
}

#[test]
fn openraft_storage_suite_passes_on_real_disk() {
    let root = std::env::temp_dir().join(format!("sakia-controller-suite-{}", std::process::id()));
    let dir = root.clone();
    let shard = ThreadSpawner.start(
        ShardSpec { name: "suite".to_owned(), cpu: None },
        Box::new(move || {
            Box::pin(async move {
                Suite::test_all(Builder::new(dir.clone())).await.unwrap();
                fs::remove_dir_all(&dir).await.unwrap();
            })
        }),
    );
    shard.unwrap().join();
    assert!(!root.exists(), "the suite did not finish");
}

/// A model of the log: its state after each queued record, and the number of acknowledged records.
#[derive(Clone, Default)]
struct History {
    states: Vec<LogContents>,
    acknowledged: usize,
}

impl History {
    fn apply(&mut self, record: Record) {
        let mut next = self.states.last().cloned().unwrap_or_default();
        next.apply(record).unwrap();
        self.states.push(next);
    }

    fn last(&self) -> LogContents {
        self.states.last().cloned().unwrap_or_default()
    }
}

/// Performs random log operations forever, and records each operation and acknowledgement in `history`.
async fn load(mut store: LogStore, history: Rc<RefCell<History>>, mut random: sakia_io::sim::Random) {
    let term = history.borrow().last().summary.vote.map_or(1, |vote| vote.leader_id.term + 1);
    loop {
        let last = history.borrow().last();
        let next = last.last().map_or(0, |id| id.index + 1);
        match random.below(12) {
            0 => {
                history.borrow_mut().apply(Record::Vote(vote(term)));
                let through = history.borrow().states.len();
                store.save_vote(&vote(term)).await.unwrap();
                acknowledge(&history, through);
            }
            1 if last.entries.len() > 2 => {
                let from = next - random.within(1..3);
                history.borrow_mut().apply(Record::Truncate { from });
                let through = history.borrow().states.len();
                let keep = last.entries.get(&(from - 1)).map(|entry| entry.log_id);
                store.truncate_after(keep).await.unwrap();
                acknowledge(&history, through);
            }
            2 if last.entries.len() > 8 => {
                let upto = *last.entries.first_key_value().unwrap().0 + random.within(0..8);
                let upto = last.entries[&upto].log_id;
                history.borrow_mut().apply(Record::Purge(upto));
                let through = history.borrow().states.len();
                store.purge(upto).await.unwrap();
                acknowledge(&history, through);
            }
            3 if next > 0 => {
                let committed = last.last().unwrap();
                history.borrow_mut().apply(Record::Committed(committed));
                store.save_committed(Some(committed)).await.unwrap();
            }
            _ => {
                let len = random.below(6000).into_usize();
                let entries: Vec<Entry> = (0..random.within(1..5)).map(|step| entry(term, next + step, len)).collect();
                for entry in &entries {
                    history.borrow_mut().apply(Record::Entry(entry.clone()));
                }
                let through = history.borrow().states.len();
                let (sender, receiver) = Oneshots::channel();
                store.append(entries, IOFlushed::signal(sender)).await.unwrap();
                let history = Rc::clone(&history);
                spawn(TaskPriority::Foreground, async move {
                    receiver.await.unwrap().unwrap();
                    acknowledge(&history, through);
                })
                .detach();
            }
        }
        if random.ratio(1, 3) {
            sleep(random.duration(&(Duration::ZERO..Duration::from_millis(2)))).await;
        }
    }
}

fn acknowledge(history: &RefCell<History>, through: usize) {
    let mut history = history.borrow_mut();
    history.acknowledged = history.acknowledged.max(through);
}

#[test]
fn crash_recovery_yields_prefix_with_all_acknowledged_records() {
    run_seeds(sample_seeds(1..=40), |seed| {
        let world = World::new(seed);
        let machine = world.machine("controller");
        let mut random = world.random();
        let history = Rc::new(RefCell::new(History::default()));
        for round in 0..6 {
            let shared = Rc::clone(&history);
            let load_random = world.random();
            let client = world.spawn_client(&machine, async move {
                let dir = Path::new("/meta");
                fs::create_dir_all(dir).await.unwrap();
                fs::sync_dir(Path::new("/")).await.unwrap();
                let (store, writing) = LogStore::open(dir, 1, SEGMENT).await.unwrap();
                {
                    let found = store.contents.borrow().clone();
                    let mut history = shared.borrow_mut();
                    let empty = (history.acknowledged == 0).then(LogContents::default);
                    let possible = history.states.iter().skip(history.acknowledged.saturating_sub(1));
                    assert!(
                        possible.chain(&empty).any(|state| *state == found),
                        "seed {seed} round {round}: {} of {} records were confirmed, found {:?}, last {:?}",
                        history.acknowledged,
                        history.states.len(),
                        found.summary,
                        found.last()
                    );
                    *history = History { states: vec![found], acknowledged: 1 };
                }
                load(store, shared, load_random).await;
                writing.await;
            });
            world.run_for(random.duration(&(Duration::from_micros(100)..Duration::from_millis(60))));
            assert!(!client.is_done());
            machine.crash(*random.pick(&[Crash::Kill, Crash::PowerLoss]));
            machine.power_on();
        }
    });
}

#[test]
fn purged_segments_are_removed_and_the_vote_survives_them() {
    let world = World::new(3);
    let machine = world.machine("controller");
    let run = async {
        let dir = Path::new("/meta");
        fs::create_dir_all(dir).await.unwrap();
        let (mut store, writing) = LogStore::open(dir, 1, SEGMENT).await.unwrap();
        store.save_vote(&vote(9)).await.unwrap();
        for index in 0..100 {
            let (sender, receiver) = Oneshots::channel();
            store.append([entry(9, index, 3000)], IOFlushed::signal(sender)).await.unwrap();
            receiver.await.unwrap().unwrap();
        }
        store.purge(id(9, 98)).await.unwrap();
        drop(store);
        writing.await;
        let segments = fs::list_dir(dir).await.unwrap().len();
        let (mut store, _writing) = LogStore::open(dir, 1, SEGMENT).await.unwrap();
        let state = store.get_log_state().await.unwrap();
        (segments, store.read_vote().await.unwrap(), state)
    };
    let (segments, found, state) = world.block_on(&machine, HOUR, run).unwrap();
    assert!(segments <= 2, "{segments} segments are left");
    assert_eq!(found, Some(vote(9)));
    assert_eq!((state.last_purged_log_id, state.last_log_id), (Some(id(9, 98)), Some(id(9, 99))));
}

#[test]
fn failed_sync_fails_all_later_writes() {
    let world = World::new(4);
    let machine = world.machine("controller");
    let disk = machine.disk();
    let run = async move {
        let dir = Path::new("/meta");
        fs::create_dir_all(dir).await.unwrap();
        let (mut store, _writing) = LogStore::open(dir, 1, SEGMENT).await.unwrap();
        disk.fail_syncs(DiskFault::next());
        let first = store.save_vote(&vote(1)).await;
        let second = store.save_vote(&vote(2)).await;
        (first.is_err(), second.is_err())
    };
    assert_eq!(world.block_on(&machine, HOUR, run).unwrap(), (true, true));
}

async fn append_and_sync(store: &mut LogStore, entry: Entry) {
    let (sender, receiver) = Oneshots::channel();
    store.append([entry], IOFlushed::signal(sender)).await.unwrap();
    receiver.await.unwrap().unwrap();
}

/// Writes a vote and three committed entries, then kills the process so that the segment has no end record.
///
/// Returns the simulated world, the machine and the segment's bytes.
fn killed_log(seed: u64) -> (World, sakia_io::sim::Machine, Vec<u8>) {
    let world = World::new(seed);
    let machine = world.machine("controller");
    let write = async {
        let dir = Path::new("/meta");
        fs::create_dir_all(dir).await.unwrap();
        fs::sync_dir(Path::new("/")).await.unwrap();
        let (mut store, _writing) = LogStore::open(dir, 1, SEGMENT).await.unwrap();
        store.save_vote(&vote(1)).await.unwrap();
        for (index, len) in [10, 5000, 300].into_iter().enumerate() {
            let index = u64::from_usize(index);
            append_and_sync(&mut store, entry(1, index, len)).await;
            store.save_committed(Some(id(1, index))).await.unwrap();
        }
        sleep(Duration::from_millis(10)).await;
        fs::read_file(Path::new(FIRST_SEGMENT)).await.unwrap()
    };
    let bytes = world.block_on(&machine, HOUR, write).unwrap();
    machine.crash(Crash::Kill);
    machine.power_on();
    (world, machine, bytes)
}

const FIRST_SEGMENT: &str = "/meta/00000000000000000001.log";

#[test]
#[ignore = "slow"]
fn flipped_byte_never_silently_drops_acknowledged_entry() {
    let (_, _, bytes) = killed_log(5);
    let read = |bytes: &[u8]| {
        let mut contents = LogContents::default();
        read_segment(&mut contents, 1, 1, SegmentPosition::Last, bytes).map(|_| contents)
    };
    let whole = read(&bytes).unwrap();
    assert_eq!((whole.summary.vote, whole.last()), (Some(vote(1)), Some(id(1, 2))));
    let used = bytes.iter().rposition(|&byte| byte != 0).unwrap() + 1;
    let mut rejected = 0;
    for position in 0..used {
        let mut corrupt = bytes.clone();
        corrupt[position] ^= 0x10;
        match read(&corrupt) {
            Ok(found) => {
                assert_eq!((found.summary.vote, &found.entries), (Some(vote(1)), &whole.entries), "{position}")
            }
            Err(error) => {
                assert!(matches!(error, ReplayError::Corrupt { .. } | ReplayError::Unreadable { .. }), "{error}");
                rejected += 1;
            }
        }
    }
    assert!(rejected > 5300, "{rejected} of {used}: corruption must be detected in all records but the last");
}

#[test]
fn zeroed_sector_in_acknowledged_entries_is_detected() {
    let (_, _, bytes) = killed_log(6);
    let used = bytes.iter().rposition(|&byte| byte != 0).unwrap() + 1;
    for sector in (0..used - BLOCK).step_by(512) {
        let mut corrupt = bytes.clone();
        corrupt[sector..sector + 512].fill(0);
        if corrupt == bytes {
            continue;
        }
        let found = read_segment(&mut LogContents::default(), 1, 1, SegmentPosition::Last, &corrupt);
        assert!(matches!(found, Err(ReplayError::Corrupt { segment: 1, .. })), "{sector}: {found:?}");
    }
}

#[test]
fn corrupt_log_fails_to_open_and_is_not_modified() {
    let (world, machine, bytes) = killed_log(7);
    let last_entry = bytes.windows(20).rposition(|window| window == [7; 20]).unwrap();
    machine.disk().corrupt(FIRST_SEGMENT, u64::from_usize(last_entry), &[0xff]).unwrap();
    let open = async { LogStore::open(Path::new("/meta"), 1, SEGMENT).await.map(|_| ()) };
    let rejected = world.block_on(&machine, HOUR, open).unwrap().unwrap_err();
    let text = rejected.to_string();
    assert!(text.contains("/meta") && text.contains("00000000000000000001.log") && text.contains("byte"), "{text}");
    assert_eq!(machine.disk().list_dir("/meta").unwrap().len(), 1);
    let read = async { fs::read_file(Path::new(FIRST_SEGMENT)).await.unwrap() };
    let left = world.block_on(&machine, HOUR, read).unwrap();
    assert_eq!(left.iter().zip(&bytes).filter(|(now, before)| now != before).count(), 1);
}

#[test]
fn torn_write_is_discarded_and_log_stays_writable() {
    let (world, machine, bytes) = killed_log(8);
    let last_record_byte = bytes.iter().rposition(|&byte| byte != 0).unwrap();
    machine.disk().corrupt(FIRST_SEGMENT, u64::from_usize(last_record_byte), &[0xff]).unwrap();
    let run = async {
        let (mut store, writing) = LogStore::open(Path::new("/meta"), 1, SEGMENT).await.unwrap();
        append_and_sync(&mut store, entry(1, 3, 10)).await;
        drop(store);
        writing.await;
        let (store, _) = LogStore::open(Path::new("/meta"), 1, SEGMENT).await.unwrap();
        let contents = store.contents.borrow();
        (contents.last(), contents.summary.committed)
    };
    assert_eq!(world.block_on(&machine, HOUR, run).unwrap(), (Some(id(1, 3)), Some(id(1, 1))));
}

#[test]
fn corruption_of_last_write_is_detected_after_clean_shutdown() {
    let world = World::new(9);
    let machine = world.machine("controller");
    let write = async {
        let dir = Path::new("/meta");
        fs::create_dir_all(dir).await.unwrap();
        let (mut store, writing) = LogStore::open(dir, 1, SEGMENT).await.unwrap();
        store.save_vote(&vote(1)).await.unwrap();
        drop(store);
        writing.await;
        fs::read_file(Path::new(FIRST_SEGMENT)).await.unwrap()
    };
    let bytes = world.block_on(&machine, HOUR, write).unwrap();
    let of_vote = BLOCK..BLOCK + 60;
    for position in of_vote.filter(|&position| bytes[position] != 0) {
        let mut corrupt = bytes.clone();
        corrupt[position] ^= 1;
        let found = read_segment(&mut LogContents::default(), 1, 1, SegmentPosition::Last, &corrupt);
        assert!(matches!(found, Err(ReplayError::Corrupt { .. })), "{position}: {found:?}");
    }
}

#[test]
fn log_of_another_node_is_rejected() {
    let world = World::new(6);
    let run = async {
        let dir = Path::new("/meta");
        fs::create_dir_all(dir).await.unwrap();
        drop(LogStore::open(dir, 1, SEGMENT).await.unwrap());
        LogStore::open(dir, 2, SEGMENT).await.map(|_| ())
    };
    let rejected = world.block_on(&world.machine("controller"), HOUR, run).unwrap();
    assert!(matches!(
        rejected,
        Err(OpenLogError::Replay { source: ReplayError::OtherNode { found: 1, expected: 2 }, .. })
    ));
}

#[test]
#[ignore = "slow"]
fn last_segment_truncated_at_any_byte_yields_prefix() {
    let mut bytes = Vec::new();
    let mut states = vec![(0, LogContents::default())];
    let mut contents = LogContents::default();
    let records = [
        Record::Segment { number: 1, node: 1 },
        Record::Vote(vote(1)),
        Record::Entry(entry(1, 0, 10)),
        Record::Entry(entry(1, 1, 5000)),
        Record::Truncate { from: 1 },
        Record::Entry(entry(2, 1, 20)),
        Record::Purge(id(1, 0)),
        Record::Committed(id(2, 1)),
    ];
    for (number, record) in records.into_iter().enumerate() {
        encode_record(&record, &mut bytes);
        contents.apply(record).unwrap();
        states.push((bytes.len(), contents.clone()));
        if number % 2 == 1 {
            bytes.resize(bytes.len().next_multiple_of(BLOCK), 0);
        }
    }
    for truncated_len in 0..bytes.len() {
        let mut torn = bytes[..truncated_len].to_vec();
        torn.resize(4 * bytes.len(), 0);
        let mut found = LogContents::default();
        read_segment(&mut found, 1, 1, SegmentPosition::Last, &torn).unwrap();
        let expected = states.iter().rev().find(|(end, _)| *end <= truncated_len).unwrap();
        // The truncated bytes may have been zeros, in which case the next record is intact.
        let later = states.iter().find(|(end, _)| *end > truncated_len);
        assert!(found == expected.1 || later.is_some_and(|(_, state)| found == *state), "truncated at {truncated_len}");
    }
}

#[test]
fn a_simulated_log_replays_from_its_seed() {
    let run = |seed| {
        let world = World::new(seed);
        let machine = world.machine("controller");
        let history = Rc::default();
        let random = world.random();
        let _client = world.spawn_client(&machine, async move {
            fs::create_dir_all(Path::new("/meta")).await.unwrap();
            let (store, _writing) = LogStore::open(Path::new("/meta"), 1, SEGMENT).await.unwrap();
            load(store, history, random).await;
            now()
        });
        world.run_for(Duration::from_millis(200));
        world.trace_hash()
    };
    assert_eq!(run(7), run(7));
    assert_ne!(run(7), run(8));
}
