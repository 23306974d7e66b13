//! Decides which shard serves a busy connection. See docs/design/connections.md. This module performs no I/O.
//!
//! The kernel hashes connections to shards, which is even enough for many light ones. A connection whose traffic
//! reaches a *level* claims a place on the shard with the fewest connections of its kind at that level or above. Only
//! the order of magnitude of the connection's own traffic is measured, and never the load of a shard.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use sakia_io::{Instant, WindowedSum};
use sakia_protocol::api::ApiKey;

use super::CompletedRequest;

/// The work within one second at which each level begins. They are far apart, so that similar clients count alike,
/// and a heavy one is not taken for one of many light ones.
const LEVELS: [u64; 3] = [128 << 10, 1 << 20, 16 << 20];

/// What a request adds to the work besides its bytes and those of its response. It takes about as much CPU time as
/// the transfer of this many bytes.
const WORK_PER_REQUEST: u64 = 8 << 10;

/// The interval at which a busy connection renews its claim. Claims thus follow clients that have slowed down or left.
pub(super) const RENEWAL_INTERVAL: Duration = Duration::from_secs(10);

/// Kinds are counted separately, because a byte costs a producer's shard far more than a consumer's.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ConnectionKind {
    Producer,
    Consumer,
    Follower,
    /// Either end of a shared fetcher's session. Its requests alone can reach the level of one that carries records.
    SharedFetcher,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct LoadClass {
    kind: ConnectionKind,
    /// An index into [`LEVELS`].
    level: usize,
}

/// The connections of one shard that have at least each level, by kind.
#[derive(Clone, Default)]
struct ShardClaims([[u32; 4]; LEVELS.len()]);

impl ShardClaims {
    fn of_all_kinds(&self, level: usize) -> u32 {
        self.0[level].iter().sum()
    }

    /// Returns the counts that a connection of `class` adds to.
    fn counts_mut(&mut self, class: LoadClass) -> impl Iterator<Item = &mut u32> {
        self.0[..=class.level].iter_mut().map(move |counts| &mut counts[class.kind as usize])
    }
}

/// One shard's handle to the claims of a process's busy connections. The lock is taken only when a claim changes.
#[derive(Clone)]
pub struct ConnectionPlacement {
    claims: Arc<Mutex<Vec<ShardClaims>>>,
    shard: usize,
}

impl ConnectionPlacement {
    /// Returns the handle of each shard.
    pub fn for_shards(shards: usize) -> Vec<Self> {
        let claims = Arc::new(Mutex::new(vec![ShardClaims::default(); shards]));
        (0..shards).map(|shard| Self { claims: claims.clone(), shard }).collect()
    }

    fn lock(&self) -> MutexGuard<'_, Vec<ShardClaims>> {
        self.claims.lock().expect("no thread panics while it holds the lock")
    }

    /// Counts a connection on the shard with the fewest others of its class, or on this shard if it cannot move.
    fn claim(&self, class: LoadClass, is_movable: bool) -> Claim {
        let mut claims = self.lock();
        let rank = |shard: &usize| {
            let other = &claims[*shard];
            let alike = other.0[class.level][class.kind as usize];
            (alike, other.of_all_kinds(class.level), *shard != self.shard, other.of_all_kinds(0))
        };
        let best = (0..claims.len()).min_by_key(rank).expect("a process has a shard");
        let shard = if is_movable { best } else { self.shard };
        claims[shard].counts_mut(class).for_each(|count| *count += 1);
        Claim { place: Self { claims: self.claims.clone(), shard }, class }
    }
}

/// Counts a connection on a shard until it is dropped.
struct Claim {
    place: ConnectionPlacement,
    class: LoadClass,
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.place.lock()[self.place.shard].counts_mut(self.class).for_each(|count| *count -= 1);
    }
}

/// The recent traffic of one connection, and its claim. It moves with the connection.
#[derive(Default)]
pub(super) struct ConnectionLoad {
    recent_work: WindowedSum,
    /// The highest class since the last renewal.
    peak: Option<LoadClass>,
    /// The class to claim when the next request arrives.
    due: Option<LoadClass>,
    claim: Option<Claim>,
}

impl ConnectionLoad {
    pub(super) fn record(&mut self, request: &CompletedRequest, now: Instant) {
        let kind = match request.api_key {
            ApiKey::Produce | ApiKey::Relay | ApiKey::MirrorAppend => ConnectionKind::Producer,
            ApiKey::Fetch if request.is_from_shared_fetcher => ConnectionKind::SharedFetcher,
            ApiKey::Fetch if request.is_from_follower => ConnectionKind::Follower,
            ApiKey::Fetch => ConnectionKind::Consumer,
            _ => return,
        };
        self.add_work(kind, request.received_bytes + request.sent_bytes + WORK_PER_REQUEST, now);
    }

    fn add_work(&mut self, kind: ConnectionKind, work: u64, now: Instant) {
        let recent_work = self.recent_work.add(work, now.as_duration());
        let Some(level) = LEVELS.iter().rposition(|start| recent_work >= *start) else { return };
        if self.peak.is_some_and(|peak| peak.level >= level) {
            return;
        }
        self.peak = Some(LoadClass { kind, level });
        if self.claim.as_ref().is_none_or(|claim| claim.class.level < level) {
            self.due = self.peak;
        }
    }

    pub(super) fn has_claim(&self) -> bool {
        self.claim.is_some()
    }

    /// Ends the claim if the connection has not been busy since the last call, and otherwise has it claimed again.
    pub(super) fn renew(&mut self) {
        self.due = self.peak.take();
        if self.due.is_none() {
            self.claim = None;
        }
    }

    /// Makes a new claim if one is due. Returns the shard to which the connection should move, if any.
    pub(super) fn maybe_place(
        &mut self,
        placement: &ConnectionPlacement,
        is_movable: impl FnOnce() -> bool,
    ) -> Option<usize> {
        let class = self.due.take()?;
        // The connection must not compete with its own earlier claim.
        self.claim = None;
        let shard = self.claim.insert(placement.claim(class, is_movable())).place.shard;
        (shard != placement.shard).then_some(shard)
    }
}

/// Counts the connection of one of this broker's shared fetchers, so that others avoid its shard. It never moves.
pub struct FetcherLoad {
    placement: ConnectionPlacement,
    load: ConnectionLoad,
    renew_at: Instant,
}

impl FetcherLoad {
    pub fn new(placement: ConnectionPlacement) -> Self {
        Self { placement, load: ConnectionLoad::default(), renew_at: Instant::START }
    }

    /// Records a fetch. Even an idle session fetches periodically, so the claim needs no timer.
    pub fn record(&mut self, record_bytes: u64, now: Instant) {
        self.load.add_work(ConnectionKind::SharedFetcher, record_bytes + WORK_PER_REQUEST, now);
        if now >= self.renew_at {
            self.renew_at = now + RENEWAL_INTERVAL;
            self.load.renew();
        }
        self.load.maybe_place(&self.placement, || false);
    }
}

#[cfg(test)]
mod tests {
    use sakia_io::sim::Random;

    use super::ConnectionKind::{Consumer, Follower, Producer, SharedFetcher};
    use super::*;

    struct TestConnection {
        kind: ConnectionKind,
        work_per_second: u64,
        shard: usize,
        load: ConnectionLoad,
    }

    fn connections(kind: ConnectionKind, work_per_second: u64, count: usize) -> impl Iterator<Item = TestConnection> {
        (0..count).map(move |_| TestConnection { kind, work_per_second, shard: 0, load: ConnectionLoad::default() })
    }

    /// Runs one renewal interval, and returns the number of moves.
    fn run(all: &mut [TestConnection], shards: &[ConnectionPlacement], interval: u32) -> usize {
        let mut moves = 0;
        for tick in 0..100 {
            let now = Instant::from_duration(RENEWAL_INTERVAL * interval + Duration::from_millis(100) * tick);
            for connection in all.iter_mut() {
                if let Some(shard) = connection.load.maybe_place(&shards[connection.shard], || true) {
                    connection.shard = shard;
                    moves += 1;
                }
                connection.load.add_work(connection.kind, connection.work_per_second / 10, now);
            }
        }
        all.iter_mut().for_each(|connection| connection.load.renew());
        moves
    }

    fn per_shard(all: &[TestConnection], shards: usize, is_counted: impl Fn(&TestConnection) -> bool) -> Vec<usize> {
        (0..shards).map(|shard| all.iter().filter(|it| it.shard == shard && is_counted(it)).count()).collect()
    }

    #[test]
    fn heavy_clients_get_a_shard_each_among_light_and_idle_ones_and_then_stay() {
        for seed in 0..50 {
            let mut random = Random::seeded(seed);
            let shards = ConnectionPlacement::for_shards(8);
            let mut all = Vec::new();
            for kind in [Producer, Consumer, Follower] {
                all.extend(connections(kind, 50 << 20, 8));
                all.extend(connections(kind, 200 << 10, random.index(40)));
                all.extend(connections(kind, 1000, random.index(40)));
            }
            all.sort_by_cached_key(|_| random.index(1000));
            all.iter_mut().for_each(|connection| connection.shard = random.index(8));
            run(&mut all, &shards, 0);
            for kind in [Producer, Consumer, Follower] {
                assert_eq!(per_shard(&all, 8, |it| it.kind == kind && it.work_per_second > 1 << 20), [1; 8]);
            }
            let moves: Vec<_> = (1..6).map(|interval| run(&mut all, &shards, interval)).collect();
            assert_eq!(moves[3..], [0, 0], "seed {seed}");
        }
    }

    #[test]
    fn kinds_avoid_each_other_while_shards_are_free() {
        let shards = ConnectionPlacement::for_shards(3);
        let mut all =
            Vec::from_iter([Producer, Consumer, Follower].into_iter().flat_map(|kind| connections(kind, 5 << 20, 1)));
        run(&mut all, &shards, 0);
        assert_eq!(per_shard(&all, 3, |_| true), [1, 1, 1]);
    }

    #[test]
    fn followers_get_a_shard_each_beside_a_shared_fetcher_of_their_level() {
        for shard in 0..4 {
            let shards = ConnectionPlacement::for_shards(4);
            let mut all =
                Vec::from_iter(connections(SharedFetcher, 5 << 20, 1).chain(connections(Follower, 5 << 20, 4)));
            all[0].shard = shard;
            run(&mut all, &shards, 0);
            assert_eq!(per_shard(&all, 4, |it| it.kind == Follower), [1; 4]);
        }
    }

    #[test]
    fn remaining_clients_take_the_shards_of_those_that_have_left_or_become_idle() {
        let shards = ConnectionPlacement::for_shards(3);
        let mut all = Vec::from_iter(connections(Producer, 5 << 20, 9));
        run(&mut all, &shards, 0);
        all.retain(|connection| connection.shard != 1);
        all.iter_mut().filter(|connection| connection.shard == 2).for_each(|idle| idle.work_per_second = 0);
        run(&mut all, &shards, 1);
        run(&mut all, &shards, 2);
        assert_eq!(per_shard(&all, 3, |it| it.work_per_second > 0), [1, 1, 1]);
        drop(all);
        assert!(shards[0].lock().iter().all(|claims| claims.of_all_kinds(0) == 0));
    }

    #[test]
    fn followers_avoid_the_shard_of_a_fetcher_while_it_is_busy() {
        let shards = ConnectionPlacement::for_shards(2);
        let destination = || {
            let mut load = ConnectionLoad::default();
            load.add_work(Follower, 2 << 20, Instant::START);
            load.maybe_place(&shards[0], || true)
        };
        let mut fetcher = FetcherLoad::new(shards[0].clone());
        let mut fetch_at = |millis| fetcher.record(0, Instant::from_duration(Duration::from_millis(millis)));
        (0..15_000).step_by(5).for_each(&mut fetch_at);
        assert_eq!(destination(), Some(1));
        (15_000..35_000).step_by(500).for_each(&mut fetch_at);
        assert_eq!(destination(), None);
    }

    #[test]
    fn connection_that_cannot_move_counts_where_it_is() {
        let shards = ConnectionPlacement::for_shards(2);
        let mut loads = [(); 3].map(|()| ConnectionLoad::default());
        loads.iter_mut().for_each(|load| load.add_work(Producer, 1 << 20, Instant::START));
        assert_eq!(loads[0].maybe_place(&shards[0], || false), None);
        assert_eq!(loads[1].maybe_place(&shards[0], || false), None);
        assert_eq!(loads[2].maybe_place(&shards[0], || true), Some(1));
    }
}
