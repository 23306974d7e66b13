//! Members fetch and acknowledge at random, while commands are delayed or fail and leaders change.
//!
//! The checks use only what members and the dead-letter queue see.

use std::collections::BTreeSet;

use super::*;
use crate::group::tests::Random;

const MEMBERS: u64 = 5;
const PARTITIONS: i32 = 2;

/// A partition index and an offset.
type Record = (i32, i64);

#[derive(Default)]
struct Member {
    /// The request in flight, and the records that it accepts.
    request: Option<(Ticket, Vec<Record>)>,
    /// The records that the member has received, and when it sent the fetch, before which their locks cannot have
    /// begun.
    held: BTreeMap<Record, Duration>,
    sent_at: Duration,
}

struct Workload {
    harness: Harness,
    config: DeliveryConfig,
    random: Random,
    members: BTreeMap<u64, Member>,
    /// The records that a member has accepted, whether or not that was confirmed.
    accepted: BTreeSet<Record>,
    confirmed: BTreeSet<Record>,
    aborted: BTreeSet<Record>,
    /// Writes that have timed out or whose leader is gone, and that may still arrive.
    late_writes: Vec<(i32, StateOperation)>,
    redeliveries: usize,
}

impl Workload {
    fn new(seed: u64) -> Self {
        let mut random = Random::new(seed);
        let max_locks = [5, 40, 2000][random.below(3)];
        let config = DeliveryConfig { max_locks, has_dead_letter_queue: true, ..CONFIG };
        let mut harness = Harness::new(config, PARTITIONS);
        harness.read_limit = 1 + random.below(8);
        Self {
            harness,
            config,
            random,
            members: (0..MEMBERS).map(|member| (member, Member::default())).collect(),
            accepted: BTreeSet::new(),
            confirmed: BTreeSet::new(),
            aborted: BTreeSet::new(),
            late_writes: Vec::new(),
            redeliveries: 0,
        }
    }

    fn below<T: TryFrom<usize, Error: std::fmt::Debug>>(&mut self, bound: usize) -> T {
        self.random.below(bound).try_into().unwrap()
    }

    fn produce(&mut self) {
        let index: i32 = self.below(2);
        let records = 1 + self.below::<i64>(9);
        let kind = self.random.below(8);
        let log = &mut self.harness.logs[partition(index).partition.index()];
        if kind == 0 {
            self.aborted.extend((log.end..log.end + records).map(|offset| (index, offset)));
        }
        if kind < 2 {
            log.append_transaction(records, kind == 0)
        } else {
            log.append(records)
        }
        self.harness.leader.on_log_changed(partition(index));
    }

    /// Sends a member's next fetch. It acknowledges some of the member's records or, if `is_draining`, accepts all.
    fn fetch(&mut self, id: u64, is_draining: bool) {
        let member = self.members.get_mut(&id).unwrap();
        if member.request.is_some() {
            return;
        }
        let mut batches: BTreeMap<i32, Vec<(i64, [i8; 1])>> = BTreeMap::new();
        let mut accepted = Vec::new();
        for (index, offset) in member.held.keys().copied().collect::<Vec<_>>() {
            let kind = match if is_draining { 0 } else { self.random.below(12) } {
                0..=7 => ACCEPT,
                8 => RELEASE,
                9 => REJECT,
                _ => continue,
            };
            member.held.remove(&(index, offset));
            accepted.extend((kind == ACCEPT).then_some((index, offset)));
            batches.entry(index).or_default().push((offset, [kind]));
        }
        self.accepted.extend(&accepted);
        let fetch = FetchParams {
            added: (0..PARTITIONS).map(partition).collect(),
            forgotten: Vec::new(),
            budget: FetchBudget {
                records: 1 + self.random.below(20),
                bytes: [500, 100_000][self.random.below(2)],
                is_record_limit: self.random.below(2) == 0,
                range_records: 1 + self.random.below(20),
            },
            min_bytes: [1, 1, 3000][self.random.below(3)],
            max_wait: Duration::from_secs(u64::try_from(self.random.below(3)).unwrap()),
        };
        let mut request = self.harness.request(id, &[], Some(fetch));
        for (index, batches) in &batches {
            let batches = batches.iter().map(|(offset, kind)| (*offset, *offset, &kind[..]));
            request.acknowledgements.insert(partition(*index), parse_acknowledgements(batches, false));
        }
        member.sent_at = self.harness.now;
        member.request = Some((self.harness.submit(request), accepted));
    }

    fn receive_responses(&mut self) {
        self.harness.poll();
        for id in 0..MEMBERS {
            let member = self.members.get_mut(&id).unwrap();
            let Some((ticket, accepted)) = member.request.take_if(|(it, _)| self.harness.responses.contains_key(it))
            else {
                continue;
            };
            let sent_at = member.sent_at;
            let response = self.harness.responses.remove(&ticket).unwrap().unwrap();
            let is_confirmed = |(index, _): &Record| response[&partition(*index)].acknowledge_error.is_none();
            for (key, response) in &response {
                for (start, end, count) in ranges(response) {
                    assert!(count <= self.config.delivery_limit);
                    self.redeliveries += usize::from(count > 1);
                    (start..end).for_each(|offset| self.receive(id, (key.partition.get(), offset), sent_at));
                }
            }
            self.confirmed.extend(accepted.into_iter().filter(is_confirmed));
        }
    }

    fn receive(&mut self, id: u64, record: Record, sent_at: Duration) {
        assert!(!self.confirmed.contains(&record), "{record:?} was delivered after a confirmed acceptance");
        assert!(!self.aborted.contains(&record), "{record:?} is aborted");
        for member in self.members.values_mut() {
            let locked_until = member.held.remove(&record).map(|since| since + self.config.lock_duration);
            assert!(locked_until.is_none_or(|until| until <= self.harness.now), "{record:?} has two holders");
        }
        self.members.get_mut(&id).unwrap().held.insert(record, sent_at);
    }

    fn run_command(&mut self) {
        let position = self.random.below(self.harness.commands.len().max(1));
        match (self.harness.commands.remove(position), self.random.below(8)) {
            (None, _) => {}
            (Some(LeaderCommand::Write { id, state_epoch, state }), 0) => {
                let write = StateOperation::Write { state_epoch, leader_epoch: id.leader_epoch, state };
                self.late_writes.push((id.partition.partition.get(), write));
                self.harness.leader.finish_write(id, Err(ErrorCode::RequestTimedOut));
            }
            (Some(LeaderCommand::Load(id)), 0) => self.harness.leader.finish_load(id, Err(ErrorCode::NotCoordinator)),
            (Some(LeaderCommand::Read(reads)), 0) => {
                let results = reads.iter().map(|_| Err(ErrorCode::KafkaStorageError)).collect();
                self.harness.leader.finish_reads(results, self.harness.now);
            }
            (Some(command), _) => self.harness.execute(command),
        }
    }

    fn disconnect(&mut self, id: u64) {
        self.harness.leader.on_connection_closed(id);
        self.harness.session_epochs.remove(&id);
        self.members.insert(id, Member::default());
    }

    fn change_leader(&mut self) {
        for command in std::mem::take(&mut self.harness.commands) {
            if let LeaderCommand::Write { id, state_epoch, state } = command {
                let write = StateOperation::Write { state_epoch, leader_epoch: id.leader_epoch, state };
                self.late_writes.push((id.partition.partition.get(), write));
            }
        }
        self.harness.change_leader(self.config);
        self.members.values_mut().for_each(|member| *member = Member::default());
    }

    fn step(&mut self) {
        let member = self.below(5);
        match self.random.below(200) {
            0 => self.change_leader(),
            1..=2 => self.disconnect(member),
            3..=6 => {
                if let Some((index, write)) = self.late_writes.pop() {
                    let _ = call(&mut self.harness.coordinator, index, write);
                }
            }
            7..=20 => self.harness.now += Duration::from_millis(self.random.below(8000).try_into().unwrap()),
            21..=35 => self.produce(),
            36..=100 => self.fetch(member, false),
            _ => self.run_command(),
        }
        self.receive_responses();
    }

    /// Accepts everything, without faults, until the stored start offsets have reached the ends of the logs.
    fn drain(&mut self) {
        for _ in 0..2000 {
            (0..MEMBERS).for_each(|member| self.fetch(member, true));
            self.harness.settle();
            self.receive_responses();
            self.harness.now += Duration::from_secs(1);
            let ends: Vec<_> = self.harness.logs.iter().map(|log| Offset::from_wire(log.end)).collect();
            if (0..PARTITIONS).map(|index| self.harness.stored(index).start_offset).eq(ends) {
                return;
            }
        }
        panic!("the group has not caught up");
    }

    fn assert_nothing_was_skipped(&self) {
        let mut done: BTreeSet<Record> = self.accepted.union(&self.aborted).copied().collect();
        for (index, letters) in &self.harness.dead_letters {
            done.extend((letters.offsets.start.get()..letters.offsets.end.get()).map(|offset| (*index, offset)));
        }
        for (index, log) in (0..).zip(&self.harness.logs) {
            assert_eq!((0..log.end).find(|offset| !done.contains(&(index, *offset))), None, "partition {index}");
        }
    }
}

#[test]
fn records_have_one_holder_and_are_neither_skipped_nor_delivered_after_a_confirmation() {
    let mut confirmed = 0;
    let mut redeliveries = 0;
    for seed in 0..40 {
        println!("seed {seed}");
        let mut workload = Workload::new(seed);
        (0..1000).for_each(|_| workload.step());
        workload.drain();
        workload.assert_nothing_was_skipped();
        (0..MEMBERS).for_each(|member| workload.disconnect(member));
        workload.harness.settle();
        assert!(workload.harness.leader.is_unused(), "{:?}", workload.harness.leader);
        confirmed += workload.confirmed.len();
        redeliveries += workload.redeliveries;
    }
    assert!(confirmed > 4000 && redeliveries > 400, "{confirmed} {redeliveries}");
}
