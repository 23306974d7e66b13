//! A model-based test that applies random operations to a log and to a vector of batches, and compares them after each
//! step.

use bytes::Bytes;
use sakia_io::sim::Random;
use sakia_protocol::batch::crc::crc32c;
use sakia_protocol::ids::{LeaderEpoch, Offset};

use super::harness::{TestMachine, batch, closed, open, read_all, replicated, small_segments, wait_until_written};
use crate::retention::RetentionConfig;
use crate::{AtLeastOne, GapPolicy, Log, LogConfig, LogError, ReaderKind, RecoveryInfo};

#[derive(Default)]
struct Model {
    /// The base offset, next offset, leader epoch and bytes of each batch that has not been truncated.
    batches: Vec<(Offset, Offset, LeaderEpoch, Bytes)>,
    start: Start,
    leased: Vec<(Bytes, u32)>,
}

/// The log start offset, which defaults to 0.
#[derive(Clone, Copy, Default)]
struct Start(Offset);

impl Model {
    fn end(&self) -> Offset {
        self.batches.last().map_or(self.start.0, |(_, next, ..)| *next).max(self.start.0)
    }

    fn epoch(&self) -> LeaderEpoch {
        self.batches.last().map_or(LeaderEpoch::ZERO, |(_, _, epoch, _)| *epoch)
    }

    fn read(&self, from: Offset, below: Offset, bytes_max: usize, at_least_one: AtLeastOne) -> (Vec<u8>, Offset) {
        let mut bytes = Vec::new();
        let mut next = from;
        for (_, end, _, batch) in self.batches.iter().filter(|(_, end, ..)| *end > from) {
            let fits = bytes.len() + batch.len() <= bytes_max || (bytes.is_empty() && at_least_one == AtLeastOne::Yes);
            if *end > below || !fits {
                break;
            }
            bytes.extend_from_slice(batch);
            next = *end;
        }
        (bytes, next)
    }

    fn epoch_at(&self, offset: Offset) -> Option<LeaderEpoch> {
        let found = self.batches.iter().find(|(base, next, ..)| *base <= offset && offset < *next);
        found.map(|(_, _, epoch, _)| *epoch)
    }

    fn end_of_epoch(&self, requested: LeaderEpoch) -> Option<(LeaderEpoch, Offset)> {
        let reachable = || self.batches.iter().filter(|(_, next, ..)| *next > self.start.0);
        let latest = reachable().map(|(_, _, epoch, _)| *epoch).max()?;
        if requested > latest {
            return None;
        }
        let above = reachable().find(|(_, _, epoch, _)| *epoch > requested);
        let end = above.map_or(self.end(), |(base, ..)| (*base).max(self.start.0));
        let floor = reachable().map(|(_, _, epoch, _)| *epoch).filter(|epoch| *epoch <= requested).max();
        Some((floor.unwrap_or(requested), end))
    }
}

async fn step(log: &mut Log, model: &mut Model, random: &mut Random, config: LogConfig) {
    match random.below(20) {
        0..=5 => append_as_leader(log, model, random),
        6..=8 => append_as_follower(log, model, random),
        9..=11 => wait_until_written(log).await,
        12 => truncate(log, model, random).await,
        13 => {
            wait_until_written(log).await;
            let recovery_info = RecoveryInfo { log_start: Some(log.log_start_offset()), ..closed() };
            log.close().await.unwrap();
            *log = open(config, recovery_info).await;
        }
        14 => {
            log.flush().await.unwrap();
            assert!(log.recovery_point() == log.written_offset() && log.written_offset() == log.log_end_offset());
        }
        15 => {
            wait_until_written(log).await;
            super::harness::release(log).await;
            assert_eq!(log.writer().memory_start(), None);
        }
        16 => advance_start(log, model, random).await,
        17 => lease(log, model, random),
        _ => read(log, model, random).await,
    }
}

fn append_as_leader(log: &Log, model: &mut Model, random: &mut Random) {
    let records = 1 + random.below(5);
    let len = random.index(1500);
    let new = batch(i64::try_from(records).unwrap(), len, 1000 + i64::try_from(random.below(100_000)).unwrap());
    let epoch = if random.ratio(1, 4) { model.epoch().next() } else { model.epoch() };
    log.begin_epoch(epoch);
    let appended = log.append_as_leader(&new, epoch, 0).unwrap();
    assert_eq!(appended.base, model.end());
    model.batches.push((appended.base, appended.next, epoch, replicated(&new, appended.base, epoch)));
}

fn append_as_follower(log: &Log, model: &mut Model, random: &mut Random) {
    let mut bytes = Vec::new();
    for _ in 0..=random.below(3) {
        let new = batch(1 + i64::try_from(random.below(4)).unwrap(), random.index(3000), 5000);
        let epoch = if random.ratio(1, 4) { model.epoch().next() } else { model.epoch() };
        let placed = replicated(&new, model.end(), epoch);
        bytes.extend_from_slice(&placed);
        let base = model.end();
        let next = base.advance(new.offsets());
        model.batches.push((base, next, epoch, placed));
    }
    assert_eq!(log.append_as_follower(&bytes, GapPolicy::Contiguous).unwrap(), model.end());
}

async fn truncate(log: &Log, model: &mut Model, random: &mut Random) {
    let to = pick(random, model.start.0, model.end().next());
    let before = log.log_end_offset();
    log.truncate(to).await.unwrap();
    model.batches.retain(|(_, next, ..)| *next <= to);
    assert!(
        log.log_end_offset() <= to && (to == before || log.written_offset() == log.log_end_offset()),
        "the log must end at or below the truncation offset"
    );
    // Removing the batch that contains the log start offset also lowers that offset.
    model.start.0 = model.start.0.min(log.log_end_offset());
    assert_eq!(log.log_start_offset(), model.start.0);
}

async fn advance_start(log: &Log, model: &mut Model, random: &mut Random) {
    wait_until_written(log).await;
    let start = pick(random, model.start.0, model.end().next());
    log.advance_log_start_offset(start);
    model.start.0 = start;
    assert_eq!(log.apply_retention(0, log.written_offset()).await.unwrap(), start);
}

fn lease(log: &Log, model: &mut Model, random: &mut Random) {
    if model.batches.is_empty() {
        return;
    }
    let (base, _, epoch, _) = random.pick(&model.batches).clone();
    let Some(leased) = log.lease(base, random.index(10_000)) else {
        assert!(log.writer().memory_start().is_none_or(|start| base < start));
        return;
    };
    let (expected, _) = model.read(base, leased.next, usize::MAX, AtLeastOne::Yes);
    assert_eq!((leased.base, leased.leader_epoch), (base, epoch));
    let leased_crc = leased.crc32c();
    assert!(leased.bytes == expected && leased_crc == crc32c(&expected) && !expected.is_empty());
    assert_eq!(model.epoch_at(Offset::new(leased.next.get() - 1)), Some(epoch));
    model.leased.push((leased.bytes, leased_crc));
}

async fn read(log: &Log, model: &Model, random: &mut Random) {
    let from = pick(random, model.start.0, model.end().next());
    let below = pick(random, model.start.0, model.end().next());
    let bytes_max = random.index(20_000);
    let at_least_one = if random.ratio(1, 2) { AtLeastOne::Yes } else { AtLeastOne::No };
    let stored = log.written_offset();
    let read = log.read(from, below.min(stored), bytes_max, at_least_one).await.unwrap();
    let (bytes, next) = model.read(from, below.min(stored), bytes_max, at_least_one);
    assert!(read.bytes.concat() == bytes, "from {from} below {below} max {bytes_max}");
    assert_eq!(read.next, next);
    // The second cached read continues the first, and so starts at a cursor.
    for from in [from, next] {
        let read = log.read_cached(ReaderKind::Consumer, from, below.min(stored), bytes_max, at_least_one).await;
        let read = read.unwrap();
        assert!((read.bytes.concat(), read.next) == model.read(from, below.min(stored), bytes_max, at_least_one));
    }
}

fn pick(random: &mut Random, from: Offset, below: Offset) -> Offset {
    let from_plain = u64::try_from(from.get()).unwrap();
    let below = u64::try_from(below.get()).unwrap();
    Offset::new(i64::try_from(random.within(from_plain..below.max(from_plain + 1))).unwrap())
}

async fn compare(log: &Log, model: &Model) {
    assert_eq!(log.log_end_offset(), model.end());
    assert_eq!(log.log_start_offset(), model.start.0);
    for (bytes, crc) in &model.leased {
        assert_eq!(crc32c(bytes), *crc, "leased bytes must not change (R5)");
    }
    let above = log.log_end_offset().next();
    let result = log.read(above, above, 1, AtLeastOne::Yes).await;
    assert!(matches!(result, Err(LogError::OutOfRange { .. })), "{result:?}");
    for (base, ..) in &model.batches {
        if *base >= model.start.0 {
            assert_eq!(log.epoch_at(*base), model.epoch_at(*base), "epoch at {base}");
        }
    }
}

#[test]
fn log_matches_reference_model() {
    for seed in 0..60 {
        let site = TestMachine::new(seed);
        let mut random = site.world.random();
        site.run(async move {
            let config = LogConfig { retention: RetentionConfig::default(), ..small_segments() };
            let mut log = open(config, closed()).await;
            let mut model = Model::default();
            for _ in 0..200 {
                step(&mut log, &mut model, &mut random, config).await;
                compare(&log, &model).await;
            }
            wait_until_written(&log).await;
            let first = model.epoch_at(log.log_start_offset()).unwrap_or(LeaderEpoch::ZERO);
            for requested in first.get()..model.epoch().get() + 2 {
                let requested = LeaderEpoch::new(requested);
                // Skip an empty log, which retains its last epoch while the model does not.
                if model.start.0 < model.end() {
                    assert_eq!(log.end_offset_for_epoch(requested), model.end_of_epoch(requested), "epoch {requested}");
                }
            }
            let (all, _) = model.read(model.start.0, model.end(), usize::MAX, AtLeastOne::Yes);
            assert!(read_all(&log).await == all);
        });
    }
}
