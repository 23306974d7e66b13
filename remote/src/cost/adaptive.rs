//! Chooses between the remote WAL and direct replication by cost, for topics with `remote.wal.adaptive.enable`.
//!
//! Objects are shared by all partitions of a broker, so there is one decision per broker. Its two directions rest on
//! different evidence, because the load depends on the mode: a producer that waits for its acknowledgements is fast
//! with direct replication, and fills only small objects once it has to wait for the bucket.
//!
//! - While replication is direct, [`LoadSample`]s give an *estimate* of the objects that the load would make. A
//!   favorable estimate starts the uploads.
//! - While the broker uploads, it prices the objects that it *really* makes.
//!
//! An estimate can be wrong, and the load can drop at any time, so objects that lose money are paid from an
//! *allowance*. Savings add to it, and so does one percent of the cost of direct replication. Uploads stop when it is
//! used up. Adaptive topics therefore cost at most one percent more than direct replication, plus the
//! last objects.
//!
//! That bound assumes that the bucket keeps up. Otherwise leaders *resend* uploaded records directly, and the allowance
//! pays for those too. What it does not cover is forgiven, because one slow second would take minutes to repay.
//!
//! The caller supplies the time.

use std::collections::BTreeMap;
use std::time::Duration;

use sakia_protocol::ids::BrokerId;
use usize_cast::FromUsize;

use super::{GIB, MONTH_SECONDS, Prices};
use crate::wal::pack::PlannedSlice;

/// The number of windows in a sampling period, which is the width of [`LoadSample::windows`].
const PERIOD_WINDOWS: u32 = u16::BITS;

/// Uploads start if their estimated cost is below this share of the cost of direct replication.
const START_COST_RATIO: f64 = 0.8;

/// An object loses money if it costs more than this share of the cost of direct replication. The margin covers retries,
/// hedged requests and WAL metadata records, and avoids paying the bucket's latency for a negligible saving.
const STOP_COST_RATIO: f64 = 0.9;

/// The share of the cost of direct replication that is added to the allowance.
const ALLOWANCE_RATIO: f64 = 0.01;

/// The allowance that uploads need to start, the most that direct replication earns, and the most that savings earn.
/// The unit is the price of a PUT.
const START_ALLOWANCE_PUTS: f64 = 2.0;
const DIRECT_ALLOWANCE_PUTS_MAX: f64 = 8.0;
const ALLOWANCE_PUTS_MAX: f64 = 128.0;

/// The longest backoff, in sampling periods. With 10 ms windows, it is 82 seconds.
const BACKOFF_PERIODS_MAX: u32 = 512;

/// Records are resent only seconds after their upload. A shorter trial than this therefore counts as a loss if any have
/// been resent. The unit is the sampling period. With 10 ms windows, it is 10 seconds.
const TRIAL_PERIODS_MIN: u64 = 64;

#[derive(Clone, Debug)]
pub struct AdaptiveConfig {
    /// The prices of the bucket and of cross-zone traffic.
    pub prices: Prices,
    /// How long objects are stored.
    pub retention: Duration,
    /// The length of a batching window.
    pub interval: Duration,
    /// The size at which an object is uploaded before its window ends.
    pub upload_bytes: usize,
}

/// The records of adaptive topics that were replicated directly in one sampling period.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct LoadSample {
    /// The number of the period, counted from the origin of the monotonic clock.
    period: u64,
    /// One bit for each window of the period that had records.
    windows: u16,
    bytes: u64,
    /// The bytes multiplied by their number of followers.
    follower_bytes: u64,
    /// The bytes multiplied by their number of followers in other zones.
    cross_zone_bytes: u64,
    /// The objects that the broker uploaded for other topics, and that these records could have shared.
    shared_objects: u64,
}

impl LoadSample {
    /// Describes `bytes` of one partition that were appended at `at`. `interval` is the length of a window.
    pub fn new(bytes: usize, followers: usize, cross_zone_followers: usize, interval: Duration, at: Duration) -> Self {
        let window = window_number(interval, at);
        let times = |count: usize| u64::from_usize(bytes * count);
        Self {
            period: window / u64::from(PERIOD_WINDOWS),
            windows: 1 << (window % u64::from(PERIOD_WINDOWS)),
            bytes: times(1),
            follower_bytes: times(followers),
            cross_zone_bytes: times(cross_zone_followers),
            shared_objects: 0,
        }
    }

    /// Adds `other` to this sample. If `other` belongs to another period, it replaces this sample, which is returned
    /// unless it is empty.
    pub fn merge(&mut self, other: Self) -> Option<Self> {
        if other.period != self.period {
            return Some(std::mem::replace(self, other)).filter(|previous| previous.bytes > 0);
        }
        self.windows |= other.windows;
        self.bytes += other.bytes;
        self.follower_bytes += other.follower_bytes;
        self.cross_zone_bytes += other.cross_zone_bytes;
        self.shared_objects += other.shared_objects;
        None
    }
}

fn window_number(interval: Duration, at: Duration) -> u64 {
    u64::try_from(at.as_nanos() / interval.as_nanos()).expect("a window lasts at least a millisecond")
}

/// The relayed slices of one object. Each is read once, and would otherwise cross zones once.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct RelayedLoad {
    /// The size of the slices that are uploaded only while that is cheaper, and the number of their leaders.
    pub adaptive_bytes: u64,
    pub adaptive_leaders: usize,
    /// The size of the slices that are uploaded regardless of cost.
    pub other_bytes: u64,
}

/// What the same records cost on each path, in dollars.
#[derive(Clone, Copy, PartialEq, Default, Debug)]
pub struct CostComparison {
    pub remote_wal: f64,
    pub direct: f64,
}

impl CostComparison {
    /// Returns what the remote WAL saves beyond the required margin, which is negative if it loses money.
    fn margin(self) -> f64 {
        STOP_COST_RATIO * self.direct - self.remote_wal
    }
}

/// A change of the mode, with the comparison that caused it.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum ModeSwitch {
    /// Adaptive topics are uploaded from now on.
    ToRemoteWal(CostComparison),
    /// Adaptive topics are replicated directly from now on.
    ToDirect(CostComparison),
}

/// The billable quantities that adaptive topics add when they are uploaded.
struct BucketUsage {
    puts: f64,
    gets: f64,
    written_bytes: f64,
    read_bytes: f64,
}

#[derive(Debug)]
enum Mode {
    Direct {
        /// Samples of earlier periods are ignored, because their period was already judged or lies in the backoff.
        first_period: u64,
        /// The samples of the periods for which shards may still report. There are at most three.
        samples: BTreeMap<u64, LoadSample>,
    },
    RemoteWal(Trial),
}

/// The uploads since they last started.
#[derive(Clone, Copy, Default, Debug)]
struct Trial {
    first_period: u64,
    costs: CostComparison,
    has_resent: bool,
}

/// Decides how a broker replicates its adaptive topics. It starts with direct replication.
#[derive(Debug)]
pub struct AdaptivePolicy {
    config: AdaptiveConfig,
    mode: Mode,
    /// The dollars that objects may still lose.
    allowance: f64,
    /// The number of sampling periods that were ignored after uploads last stopped. It doubles whenever they have saved
    /// nothing, which happens again and again with a producer that slows down for the bucket.
    backoff_periods: u32,
}

impl AdaptivePolicy {
    pub fn new(config: AdaptiveConfig) -> Self {
        let mode = Mode::Direct { first_period: 0, samples: BTreeMap::new() };
        Self { config, mode, allowance: 0.0, backoff_periods: 1 }
    }

    /// Changes the settings without changing the mode.
    pub fn set_config(&mut self, config: AdaptiveConfig) {
        // The interval determines how periods are numbered.
        if config.interval != self.config.interval && matches!(self.mode, Mode::Direct { .. }) {
            self.mode = Mode::Direct { first_period: 0, samples: BTreeMap::new() };
        }
        self.config = config;
    }

    /// Takes a shard's sample of a period that has ended. `put_interval` is the shortest average interval between PUTs
    /// that the rate limit allows.
    pub fn on_sample(&mut self, sample: LoadSample, put_interval: Duration, now: Duration) -> Option<ModeSwitch> {
        let put_price = self.config.prices.puts(1);
        let earned = self.allowance + ALLOWANCE_RATIO * self.config.prices.cross_zone(sample.cross_zone_bytes);
        self.allowance = self.allowance.max(earned.min(DIRECT_ALLOWANCE_PUTS_MAX * put_price));
        let complete = self.add_sample(sample, now);
        if self.allowance < START_ALLOWANCE_PUTS * put_price {
            return None;
        }
        let mut estimates = complete.iter().map(|sample| self.estimate(sample, put_interval));
        let estimate = estimates.rfind(|costs| costs.remote_wal < START_COST_RATIO * costs.direct)?;
        self.mode = Mode::RemoteWal(Trial { first_period: self.period_at(now), ..Trial::default() });
        Some(ModeSwitch::ToRemoteWal(estimate))
    }

    /// Takes the slices of an object of the plain stream that is about to be uploaded.
    pub fn on_object(&mut self, slices: &[PlannedSlice], relayed: RelayedLoad, now: Duration) -> Option<ModeSwitch> {
        let period = self.period_at(now);
        // Records that were enqueued before the uploads stopped are charged too.
        let measured = self.config.measure(slices, relayed).unwrap_or_default();
        self.allowance = (self.allowance + measured.margin()).min(ALLOWANCE_PUTS_MAX * self.config.prices.puts(1));
        match &mut self.mode {
            Mode::Direct { samples, .. } => {
                samples.retain(|sampled, _| *sampled + 2 >= period);
                samples.entry(period).or_insert(LoadSample { period, ..LoadSample::default() }).shared_objects += 1;
                None
            }
            Mode::RemoteWal(trial) => {
                trial.costs.remote_wal += measured.remote_wal;
                trial.costs.direct += measured.direct;
                let trial = *trial;
                (self.allowance < 0.0).then(|| self.stop_uploads(trial, period))
            }
        }
    }

    /// Takes the bytes that have crossed zones although they were uploaded.
    pub fn on_resent(&mut self, cross_zone_bytes: u64, now: Duration) -> Option<ModeSwitch> {
        let Mode::RemoteWal(trial) = &mut self.mode else { return None };
        let price = self.config.prices.cross_zone(cross_zone_bytes);
        trial.costs.remote_wal += price;
        trial.has_resent = true;
        let trial = *trial;
        let is_covered = price <= self.allowance;
        self.allowance = (self.allowance - price).max(0.0);
        (!is_covered).then(|| self.stop_uploads(trial, self.period_at(now)))
    }

    fn stop_uploads(&mut self, Trial { first_period, costs, has_resent }: Trial, period: u64) -> ModeSwitch {
        let has_saved = costs.margin() > 0.0 && (!has_resent || period >= first_period + TRIAL_PERIODS_MIN);
        self.backoff_periods = if has_saved { 1 } else { (self.backoff_periods * 2).min(BACKOFF_PERIODS_MAX) };
        self.mode = Mode::Direct { first_period: period + u64::from(self.backoff_periods), samples: BTreeMap::new() };
        ModeSwitch::ToDirect(costs)
    }

    /// Stores a sample and returns the samples that are complete. A shard reports a period with its first record after
    /// it, so the shards get one more period to report.
    fn add_sample(&mut self, sample: LoadSample, now: Duration) -> Vec<LoadSample> {
        let incomplete = self.period_at(now).saturating_sub(1);
        let Mode::Direct { first_period, samples } = &mut self.mode else { return Vec::new() };
        let empty = LoadSample { period: sample.period, ..LoadSample::default() };
        samples.entry(sample.period).or_insert(empty).merge(sample);
        let complete = samples.extract_if(..incomplete, |_, _| true).map(|(_, sample)| sample);
        let complete: Vec<_> = complete.filter(|sample| sample.period >= *first_period && sample.bytes > 0).collect();
        if let Some(last) = complete.last() {
            *first_period = last.period + 1;
        }
        complete
    }

    fn period_at(&self, now: Duration) -> u64 {
        window_number(self.config.interval, now) / u64::from(PERIOD_WINDOWS)
    }

    /// Estimates the costs of a sample. It assumes that an object has as many readers as a partition has followers.
    fn estimate(&self, sample: &LoadSample, put_interval: Duration) -> CostComparison {
        let AdaptiveConfig { interval, upload_bytes, ref prices, .. } = self.config;
        let bytes = sample.bytes as f64;
        let follower_bytes = sample.follower_bytes as f64;
        let full_objects = bytes / upload_bytes as f64;
        let mut objects = f64::from(sample.windows.count_ones()).max(full_objects);
        if put_interval > interval {
            objects = objects.min((interval * PERIOD_WINDOWS).div_duration_f64(put_interval));
        }
        let usage = BucketUsage {
            puts: (objects - sample.shared_objects as f64).max(0.0),
            gets: objects * follower_bytes / bytes,
            written_bytes: bytes,
            read_bytes: follower_bytes,
        };
        CostComparison { remote_wal: self.config.price(&usage), direct: prices.cross_zone(sample.cross_zone_bytes) }
    }
}

impl AdaptiveConfig {
    /// Prices the adaptive slices of an object before compression, or returns `None` if it has none.
    ///
    /// The PUT is free if other topics need the object anyway. A follower reads the object up to its last slice.
    fn measure(&self, slices: &[PlannedSlice], relayed: RelayedLoad) -> Option<CostComparison> {
        let mut end = 0;
        let mut bytes = 0;
        let mut cross_zone_bytes = 0;
        let mut read_bytes: BTreeMap<BrokerId, u64> = BTreeMap::new();
        for slice in slices {
            end += slice.raw_length;
            let Some(followers) = slice.cross_zone_followers else { continue };
            bytes += slice.raw_length;
            cross_zone_bytes += slice.raw_length * u64::from_usize(followers);
            read_bytes.extend(slice.followers.iter().map(|follower| (*follower, bytes)));
        }
        end += relayed.adaptive_bytes + relayed.other_bytes;
        bytes += relayed.adaptive_bytes;
        cross_zone_bytes += relayed.adaptive_bytes;
        let usage = BucketUsage {
            puts: if bytes == end { 1.0 } else { 0.0 },
            gets: (read_bytes.len() + relayed.adaptive_leaders) as f64,
            written_bytes: bytes as f64,
            read_bytes: (read_bytes.values().sum::<u64>() + relayed.adaptive_bytes) as f64,
        };
        let direct = self.prices.cross_zone(cross_zone_bytes);
        (bytes > 0).then(|| CostComparison { remote_wal: self.price(&usage), direct })
    }

    fn price(&self, usage: &BucketUsage) -> f64 {
        let prices = &self.prices;
        let storage_gib = prices.storage_gib_month * self.retention.as_secs_f64() / MONTH_SECONDS;
        (usage.puts * prices.puts_1000 + usage.gets * prices.gets_1000) / 1000.0
            + (usage.written_bytes * (prices.written_gib + storage_gib) + usage.read_bytes * prices.read_gib) / GIB
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cost::{S3_EXPRESS_ONE_ZONE, S3_STANDARD};
    use crate::testing::{followed_by, key, plan, range};

    const INTERVAL: Duration = Duration::from_millis(10);

    fn config(prices: Prices) -> AdaptiveConfig {
        AdaptiveConfig { prices, retention: Duration::from_hours(1), interval: INTERVAL, upload_bytes: 512 << 10 }
    }

    fn slice(bytes: u64, followers: &[i32], cross_zone_followers: Option<usize>) -> PlannedSlice {
        let slice = plan(vec![followed_by(range(key(1, 0), 0..1, 0), followers)]).slices.remove(0);
        PlannedSlice { raw_length: bytes, cross_zone_followers, ..slice }
    }

    /// A broker with one shard and one follower in another zone.
    struct Broker {
        policy: AdaptivePolicy,
        sample: LoadSample,
        put_interval: Duration,
        has_other_topic: bool,
        now: Duration,
        switches: Vec<Duration>,
        /// The dollars that the adaptive topic has cost, and that it would have cost with direct replication.
        paid: f64,
        direct_cost: f64,
    }

    impl Broker {
        fn new() -> Self {
            Self {
                policy: AdaptivePolicy::new(config(S3_EXPRESS_ONE_ZONE)),
                sample: LoadSample::default(),
                put_interval: Duration::ZERO,
                has_other_topic: false,
                now: Duration::ZERO,
                switches: Vec::new(),
                paid: 0.0,
                direct_cost: 0.0,
            }
        }

        fn is_uploading(&self) -> bool {
            matches!(self.policy.mode, Mode::RemoteWal(_))
        }

        /// Appends `direct` or `uploaded` bytes, depending on the mode, `count` times at intervals of `gap`.
        fn run(&mut self, count: u32, gap: Duration, direct: usize, uploaded: u64) {
            let adaptive = slice(uploaded, &[2], Some(1));
            let other = slice(100, &[2], None);
            for _ in 0..count {
                self.now += gap;
                let slices = [(self.is_uploading(), &adaptive), (self.has_other_topic, &other)];
                let slices: Vec<_> =
                    slices.iter().filter(|(is_in, _)| *is_in).map(|(_, slice)| (*slice).clone()).collect();
                let direct_cost = S3_EXPRESS_ONE_ZONE.cross_zone(u64::from_usize(direct));
                let costs = self.policy.config.measure(&slices, RelayedLoad::default());
                self.paid += costs.map_or(direct_cost, |costs| costs.remote_wal);
                self.direct_cost += costs.map_or(direct_cost, |costs| costs.direct);
                let sample = (!self.is_uploading()).then(|| LoadSample::new(direct, 1, 1, INTERVAL, self.now));
                let mut switch = if slices.is_empty() {
                    None
                } else {
                    self.policy.on_object(&slices, RelayedLoad::default(), self.now)
                };
                if let Some(ended) = sample.and_then(|sample| self.sample.merge(sample)) {
                    switch = self.policy.on_sample(ended, self.put_interval, self.now);
                }
                self.switches.extend(switch.map(|_| self.now));
            }
        }
    }

    #[test]
    fn relayed_slices_pay_for_a_put_only_if_nothing_else_needs_the_object() {
        let break_even = |slices: &[PlannedSlice], other_bytes| {
            (1..1000).find(|kilobytes| {
                let relayed = RelayedLoad { adaptive_bytes: kilobytes * 1000, adaptive_leaders: 1, other_bytes };
                config(S3_EXPRESS_ONE_ZONE).measure(slices, relayed).is_some_and(|it| it.remote_wal < it.direct)
            })
        };
        assert_eq!(break_even(&[], 0), Some(78));
        assert_eq!([break_even(&[slice(100, &[2], None)], 0), break_even(&[], 100)], [Some(3); 2]);
    }

    #[test]
    fn break_even_size_follows_the_prices_and_the_followers() {
        let break_even = |prices: Prices, followers: &[i32], cross_zone| {
            let config = config(prices);
            (1..1000).find(|kilobytes| {
                let costs = config
                    .measure(&[slice(kilobytes * 1000, followers, Some(cross_zone))], RelayedLoad::default())
                    .unwrap();
                costs.remote_wal < costs.direct
            })
        };
        assert_eq!(break_even(S3_EXPRESS_ONE_ZONE, &[2], 1), Some(78));
        assert_eq!(break_even(S3_EXPRESS_ONE_ZONE, &[2, 3], 2), Some(37));
        assert_eq!(break_even(S3_EXPRESS_ONE_ZONE, &[2, 3], 1), Some(83));
        assert_eq!(break_even(S3_EXPRESS_ONE_ZONE, &[2], 0), None);
        assert_eq!(break_even(S3_STANDARD, &[2], 1), Some(291));
    }

    #[test]
    fn load_between_the_thresholds_keeps_either_mode() {
        let mut broker = Broker::new();
        for (bytes, is_uploading, switches) in
            [(95_000, false, 0), (110_000, true, 1), (95_000, true, 1), (80_000, false, 2), (95_000, false, 2)]
        {
            broker.run(5000, INTERVAL, bytes, u64::from_usize(bytes));
            assert_eq!((broker.is_uploading(), broker.switches.len()), (is_uploading, switches), "{bytes}");
        }
    }

    #[test]
    fn producer_that_slows_down_for_the_bucket_is_tried_ever_more_rarely() {
        let mut broker = Broker::new();
        broker.run(40_000, INTERVAL, 700_000, 16_384);
        let trials: Vec<_> = broker.switches.chunks_exact(2).collect();
        assert!(trials.iter().all(|trial| trial[1] - trial[0] < INTERVAL * 12));
        let pauses: Vec<_> = trials.windows(2).map(|pair| (pair[1][0] - pair[0][1]).as_secs()).collect();
        assert_eq!(pauses, [0, 0, 1, 2, 5, 10, 20, 41, 82, 82, 82]);

        broker.run(10_000, INTERVAL, 700_000, 700_000);
        broker.switches.clear();
        broker.run(500, INTERVAL, 700_000, 16_384);
        assert!(broker.switches[1] - broker.switches[0] < Duration::from_secs(1), "a saving resets the backoff");
    }

    #[test]
    fn slow_second_costs_a_short_pause_and_a_bucket_that_stays_too_slow_is_tried_ever_more_rarely() {
        let mut broker = Broker::new();
        // Uploads for `windows`, resends a second of records, and returns the seconds until uploads resume.
        let mut pause_after = |windows| {
            broker.run(windows, INTERVAL, 1 << 20, 1 << 20);
            assert_eq!(broker.policy.on_resent(1 << 20, broker.now), None, "savings pay for a few resent records");
            assert!(matches!(broker.policy.on_resent(100 << 20, broker.now), Some(ModeSwitch::ToDirect(_))));
            let stopped_at = broker.now;
            while !broker.is_uploading() {
                broker.run(1, INTERVAL, 1 << 20, 1 << 20);
            }
            (broker.now - stopped_at).as_secs()
        };
        assert_eq!([1200; 3].map(&mut pause_after), [0; 3]);
        assert_eq!([200; 10].map(&mut pause_after), [0, 0, 1, 2, 5, 10, 20, 41, 82, 82]);
        assert_eq!(pause_after(1200), 0);
    }

    #[test]
    fn small_objects_that_end_a_trial_with_resent_records_do_not_reset_the_backoff() {
        let mut broker = Broker::new();
        for backoff_periods in [2, 4, 8] {
            broker.run(200, INTERVAL, 1 << 20, 1 << 20);
            assert_eq!(broker.policy.on_resent(7 << 20, broker.now), None);
            while broker.is_uploading() {
                broker.run(1, INTERVAL, 100, 100);
            }
            assert_eq!(broker.policy.backoff_periods, backoff_periods);
        }
    }

    #[test]
    fn heavy_load_is_uploaded_within_a_second() {
        let mut broker = Broker::new();
        broker.run(100, INTERVAL, 300_000, 300_000);
        assert!(broker.is_uploading());
    }

    #[test]
    fn no_pattern_of_bursts_costs_more_than_the_allowance() {
        for burst_bytes in [50_000, 150_000, 500_000] {
            for burst_windows in [1, 16, 40, 100, 1000] {
                for pause_windows in [1, 20, 200, 2000] {
                    let mut broker = Broker::new();
                    while broker.now < Duration::from_secs(60) {
                        broker.run(burst_windows, INTERVAL, burst_bytes, u64::from_usize(burst_bytes));
                        broker.run(pause_windows, INTERVAL, 100, 100);
                    }
                    let excess = broker.paid - broker.direct_cost * (1.0 + ALLOWANCE_RATIO);
                    let case = (burst_bytes, burst_windows, pause_windows);
                    assert!(excess < 1.1 * S3_EXPRESS_ONE_ZONE.puts(1), "{case:?} cost ${excess} too much");
                }
            }
        }
    }

    #[test]
    fn rare_large_batches_are_uploaded_although_the_rate_is_low() {
        let mut broker = Broker::new();
        broker.run(100, Duration::from_secs(5), 500_000, 500_000);
        assert!(broker.is_uploading() && broker.switches.len() == 1);
    }

    #[test]
    fn small_load_is_uploaded_if_other_topics_or_the_rate_limit_save_its_puts() {
        let mut sharing = Broker { has_other_topic: true, ..Broker::new() };
        sharing.run(2000, INTERVAL, 10_000, 10_000);
        let mut limited = Broker { put_interval: INTERVAL * 20, ..Broker::new() };
        limited.run(2000, INTERVAL, 10_000, 200_000);
        assert_eq!([sharing.switches.len(), limited.switches.len()], [1, 1]);
        sharing.has_other_topic = false;
        sharing.run(200, INTERVAL, 10_000, 10_000);
        assert!(!sharing.is_uploading());
    }

    #[test]
    fn samples_of_several_shards_share_their_windows() {
        let mut policy = AdaptivePolicy::new(config(S3_EXPRESS_ONE_ZONE));
        policy.allowance = 1.0;
        let period = INTERVAL * PERIOD_WINDOWS;
        let sample = |at| LoadSample::new(30_000, 1, 1, INTERVAL, at);
        assert!((0..4).all(|_| policy.on_sample(sample(Duration::ZERO), Duration::ZERO, period).is_none()));
        assert!(policy.on_sample(sample(period), Duration::ZERO, period * 2).is_some());
    }
}
