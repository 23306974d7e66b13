//! Checks a bucket for conformance, and measures its latency and throughput with the broker's own client.
//!
//! All objects are under `<prefix>/selftest-<random>/`, and are deleted at the end, also after an error or a signal.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use sakia_admin::format;
use sakia_io::{random_u64, sleep};
use sakia_remote::bucket_settings::{BucketSettings, KeepsDeleted};
use sakia_remote::key::{ObjectKey, normalize_prefix};
use sakia_remote::limits::{TIER_PART_BYTES, TYPICAL_OBJECT_BYTES};
use sakia_remote::request::{CreateOnly, Put, StoreError};
use sakia_store::conformance::{Check, ConformanceError, ConformanceSuite, is_transient};
use sakia_store::open::{OpenError, open};
use sakia_store::{ObjectStore, StoreFuture, ThreadedStore};
use serde::Serialize;
use serde_json::json;
use usize_cast::FromUsize;

use super::measurement::{Latency, Repetitions, TimeLimit, random_data, repeat};
use super::prediction::Scenario;
use super::report::Outcome;
use crate::error::CliError;
use crate::output::{align_columns, row};
use crate::properties::variables;
use crate::store::{TOOL_ATTEMPT_TIMEOUT, block_on_shard};

/// The object sizes of a lightly loaded broker, of a busy broker, and of tiered storage.
const OBJECT_SIZES: [usize; 3] = [16 << 10, TYPICAL_OBJECT_BYTES, TIER_PART_BYTES];

/// The bounds of one measurement, which limit the cost of a run.
const OBJECTS_MAX: u64 = 2048;
const BYTES_MAX: u64 = 1 << 30;

/// How often a request or a conformance check is repeated after a transient failure.
const RETRIES_MAX: u32 = 2;
const RETRY_BACKOFF: Duration = Duration::from_millis(50);

const UNREADABLE_SETTINGS: &str = "settings that could not be read";

/// Opens a client and returns it with the prefix of its keys, but sends no request.
pub(super) fn open_client(url: &str, threads: usize) -> Result<(ThreadedStore, String), CliError> {
    match open(url, "store".to_owned(), threads, TOOL_ATTEMPT_TIMEOUT, variables()) {
        Ok(opened) => Ok((opened.store, normalize_prefix(&opened.prefix))),
        Err(OpenError::Url(error)) => Err(CliError::invalid(format!("invalid bucket URL: {}", error.reason()))),
        Err(error) => Err(CliError::invalid(format!("cannot open the bucket {url}: {error}"))),
    }
}

#[derive(Clone, Debug, Default, Serialize)]
pub(super) struct BucketResult {
    pub(super) conformance: Vec<CheckResult>,
    /// The settings that keep deleted objects or expire live ones, as far as the store reveals them.
    pub(super) findings: Vec<&'static str>,
    /// The latencies with one request in flight, by ascending size.
    pub(super) latencies: Vec<ObjectLatency>,
    pub(super) throughput: Option<BucketThroughput>,
    /// The number of checks and measured requests that a transient failure repeated. Latencies include retries.
    pub(super) retries: u32,
    /// The reasons why the test fails.
    #[serde(skip)]
    pub(super) problems: Vec<String>,
}

impl BucketResult {
    pub(super) fn outcome(&self) -> Outcome {
        let failures = self.conformance.iter().filter_map(|result| Some((result.check, result.error.as_ref()?)));
        let mut rows: Vec<_> =
            failures.map(|(check, error)| row([&"conformance", &format!("FAILED {check}: {error}")])).collect();
        for latency in &self.latencies {
            let size = format::bytes(latency.object_bytes as f64);
            rows.push(row([&format!("PUT {size}"), &latency.put]));
            rows.push(row([&format!("GET {size}"), &latency.get]));
        }
        if let Some(throughput) = self.throughput {
            let size = format::bytes(throughput.object_bytes as f64);
            let load = format!("with {} × {size} in flight", throughput.requests_in_flight);
            rows.push(row([
                &"upload",
                &format!("{} {load}", format::byte_rate(throughput.put_bytes_per_second as f64)),
            ]));
            rows.push(row([
                &"download",
                &format!("{} {load}", format::byte_rate(throughput.get_bytes_per_second as f64)),
            ]));
        }
        if self.retries > 0 {
            rows.push(row([&"retried requests", &self.retries]));
        }
        let mut success = format!("passed all {} conformance checks", self.conformance.len());
        if !self.findings.is_empty() {
            success += &format!(", but has {}; see docs/operations/buckets.md", self.findings.join(" and "));
        }
        Outcome::judge(&self.problems, success, align_columns(rows, 0..0), json!(self))
    }
}

#[derive(Clone, Debug, Serialize)]
pub(super) struct CheckResult {
    pub(super) check: &'static str,
    /// `None` if the check passed.
    pub(super) error: Option<String>,
}

#[derive(Clone, Copy, Debug, Serialize)]
pub(super) struct ObjectLatency {
    pub(super) object_bytes: usize,
    pub(super) put: Latency,
    pub(super) get: Latency,
}

#[derive(Clone, Copy, Debug, Default, Serialize)]
pub(super) struct BucketThroughput {
    pub(super) object_bytes: usize,
    pub(super) requests_in_flight: usize,
    pub(super) put_bytes_per_second: u64,
    pub(super) get_bytes_per_second: u64,
}

/// Tests a bucket with two independent clients. Fails if nothing can be written to it.
pub(super) fn measure(url: &str, scenario: &Scenario, limit: &TimeLimit) -> Result<BucketResult, CliError> {
    let (one, prefix) = open_client(url, scenario.wal.store_threads)?;
    let (two, _) = open_client(url, 1)?;
    let scenario = scenario.clone();
    let limit = limit.clone();
    block_on_shard(move || async move { BucketTest::new(&prefix, Rc::new(one), limit).run(&two, &scenario).await })?
}

fn findings(settings: BucketSettings) -> Vec<&'static str> {
    let keeps_deleted = settings.keeps_deleted.map(|reason| match reason {
        KeepsDeleted::Versioning => "versioning",
        KeepsDeleted::SoftDelete(_) => "soft delete",
        KeepsDeleted::AssumedSoftDelete => UNREADABLE_SETTINGS,
    });
    keeps_deleted.into_iter().chain(settings.has_expiry_rule.then_some("an expiry rule")).collect()
}

/// Describes the failure of the first request, with advice.
fn explain(error: &StoreError) -> String {
    let text = error.to_string();
    // The store's advice is nested in the SDK's errors, and is followed by the failure of each credential provider.
    if let Some(start) = text.find("no AWS credentials found") {
        return text[start..].split(": ").next().unwrap_or_default().to_owned();
    }
    // A rejection already says what to check. Otherwise the advice goes first, where redaction does not remove it.
    if matches!(error, StoreError::Rejected { .. }) {
        text
    } else {
        format!("check the credentials and the URL: {text}")
    }
}

struct BucketTest {
    /// The prefix of all keys of this run.
    prefix: String,
    store: Rc<dyn ObjectStore>,
    limit: TimeLimit,
    retries: Rc<Cell<u32>>,
}

impl BucketTest {
    fn new(prefix: &str, store: Rc<dyn ObjectStore>, limit: TimeLimit) -> Self {
        let prefix = format!("{prefix}selftest-{:016x}/", random_u64());
        Self { prefix, store, limit, retries: Rc::default() }
    }

    async fn run(&self, second_client: &dyn ObjectStore, scenario: &Scenario) -> Result<BucketResult, CliError> {
        let key = ObjectKey::new(&format!("{}first", self.prefix));
        let first = Put { key: key.clone(), parts: vec![Bytes::from_static(b"sakia")], create_only: CreateOnly::No };
        if let Err(error) = with_retries(&self.retries, || self.store.put(first.clone())).await {
            if matches!(error, StoreError::Unknown { .. } | StoreError::InvalidResponse { .. }) {
                // The object may exist, but the bucket is unlikely to respond now.
                let _ = self.store.delete(vec![key]).await;
            }
            return Err(CliError::failed(format!("cannot write to the bucket: {}", explain(&error))));
        }
        let mut result = BucketResult::default();
        for check in Check::ALL.into_iter().take_while(|_| !self.limit.is_interrupted()) {
            let error = self.run_check(check, second_client).await.err().map(|error| error.to_string());
            result.conformance.push(CheckResult { check: check.name(), error });
        }
        let failed: Vec<_> = result.conformance.iter().filter(|one| one.error.is_some()).map(|one| one.check).collect();
        if !failed.is_empty() {
            result.problems.push(format!("failed the conformance check of {}", failed.join(", ")));
        }
        if let Err(error) = self.measure_speed(scenario, &mut result).await {
            result.problems.push(format!("failed to measure the bucket: {error}"));
        }
        result.findings = self.store.settings().await.map_or(vec![UNREADABLE_SETTINGS], findings);
        result.retries = self.retries.get();
        let suite = ConformanceSuite { one: &*self.store, two: second_client, prefix: &self.prefix };
        if suite.clean_up().await.is_err()
            && let Err(error) = suite.clean_up().await
        {
            let prefix = &self.prefix;
            result.problems.push(format!("failed to clean up the bucket: {error}; delete the keys under {prefix}"));
        }
        Ok(result)
    }

    /// Runs a check, and repeats it with new keys after a transient failure, which may have left an object behind.
    async fn run_check(&self, check: Check, second_client: &dyn ObjectStore) -> Result<(), ConformanceError> {
        let mut attempt = 0;
        loop {
            let prefix = format!("{}{attempt}/", self.prefix);
            match (ConformanceSuite { one: &*self.store, two: second_client, prefix: &prefix }).run(check).await {
                Err(ConformanceError::Request { error, .. }) if is_transient(&error) && attempt < RETRIES_MAX => {
                    attempt += 1;
                    self.retries.set(self.retries.get() + 1);
                    sleep(RETRY_BACKOFF).await;
                }
                outcome => return outcome,
            }
        }
    }

    async fn measure_speed(&self, scenario: &Scenario, result: &mut BucketResult) -> Result<(), StoreError> {
        let sizes: BTreeSet<usize> = OBJECT_SIZES.into_iter().chain([scenario.object_bytes()]).collect();
        for object_bytes in sizes.into_iter().take_while(|_| !self.limit.is_interrupted()) {
            let (puts, gets) = self.put_and_get(object_bytes, 1).await?;
            let put = Latency::of(puts.latencies);
            let get = Latency::of(gets.latencies);
            result.latencies.push(ObjectLatency { object_bytes, put, get });
        }
        if !self.limit.is_interrupted() {
            let object_bytes = scenario.object_bytes().max(TYPICAL_OBJECT_BYTES);
            let requests_in_flight = scenario.wal.max_puts_in_flight;
            let (puts, gets) = self.put_and_get(object_bytes, requests_in_flight).await?;
            result.throughput = Some(BucketThroughput {
                object_bytes,
                requests_in_flight,
                put_bytes_per_second: puts.bytes_per_second(object_bytes),
                get_bytes_per_second: gets.bytes_per_second(object_bytes),
            });
        }
        Ok(())
    }

    /// Writes new objects until the time limit, and then reads each at most once, as a follower does.
    async fn put_and_get(
        &self,
        object_bytes: usize,
        in_flight: usize,
    ) -> Result<(Repetitions, Repetitions), StoreError> {
        let directory = format!("{}speed/{:016x}/", self.prefix, random_u64());
        let key_of = move |index: u64| ObjectKey::new(&format!("{directory}{index}"));
        let body = Bytes::from(random_data(object_bytes));
        let length = u64::from_usize(object_bytes);

        let store = Rc::clone(&self.store);
        let retries = Rc::clone(&self.retries);
        let key = key_of.clone();
        let put = move |index| {
            let store = Rc::clone(&store);
            let retries = Rc::clone(&retries);
            // An unconditional PUT can be repeated, and works on a store that fails the conformance check.
            let put = Put { key: key(index), parts: vec![body.clone()], create_only: CreateOnly::No };
            async move { with_retries(&retries, || store.put(put.clone())).await }
        };
        let puts = repeat(&self.limit, in_flight, OBJECTS_MAX.min(BYTES_MAX / length), put).await?;

        let store = Rc::clone(&self.store);
        let retries = Rc::clone(&self.retries);
        let get = move |index| {
            let store = Rc::clone(&store);
            let retries = Rc::clone(&retries);
            let key = key_of(index);
            async move { with_retries(&retries, || store.get(&key, 0..length)).await.map(drop) }
        };
        let gets = repeat(&self.limit, in_flight, u64::from_usize(puts.latencies.len()), get).await?;
        Ok((puts, gets))
    }
}

/// Repeats a request after transient failures, and adds the repetitions to `retries`.
async fn with_retries<T>(retries: &Cell<u32>, request: impl Fn() -> StoreFuture<T>) -> Result<T, StoreError> {
    for _ in 0..RETRIES_MAX {
        match request().await {
            Err(error) if is_transient(&error) => {
                retries.set(retries.get() + 1);
                sleep(RETRY_BACKOFF).await;
            }
            outcome => return outcome,
        }
    }
    request().await
}

#[cfg(test)]
mod tests {
    use std::ops::Range;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, Ordering};

    use sakia_io::sim::World;
    use sakia_remote::cost::{Purpose, StoreMetrics};
    use sakia_remote::request::Listing;
    use sakia_store::SimulatedBucket;

    use super::*;
    use crate::selftest::plan::test_config;

    #[derive(Clone, Copy, PartialEq)]
    enum Fault {
        FailsTwoRequests,
        IgnoresCreateOnly,
        IgnoresListPrefix,
        RejectsLargeObjects,
        InterruptsAtLargeObjects,
    }

    struct FaultyStore {
        inner: Rc<dyn ObjectStore>,
        fault: Fault,
        has_failed: Rc<Cell<bool>>,
        interrupt: Arc<AtomicBool>,
    }

    impl ObjectStore for FaultyStore {
        fn put(&self, mut put: Put) -> StoreFuture<()> {
            match (self.fault, put.length() > 200_000) {
                (Fault::FailsTwoRequests, _)
                    if put.key.as_str().ends_with("/00100") && !self.has_failed.replace(true) =>
                {
                    return Box::pin(async { Err(StoreError::Transient { reason: "slow down".to_owned() }) });
                }
                (Fault::IgnoresCreateOnly, _) => put.create_only = CreateOnly::No,
                (Fault::RejectsLargeObjects, true) => {
                    return Box::pin(async { Err(StoreError::Rejected { reason: "too large".to_owned() }) });
                }
                (Fault::InterruptsAtLargeObjects, true) => self.interrupt.store(true, Ordering::Relaxed),
                _ => {}
            }
            self.inner.put(put)
        }

        fn get(&self, key: &ObjectKey, range: Range<u64>) -> StoreFuture<Bytes> {
            if self.fault == Fault::FailsTwoRequests && key.as_str().ends_with("/0/ranges/none") {
                return Box::pin(async { Err(StoreError::InvalidResponse { reason: "truncated".to_owned() }) });
            }
            self.inner.get(key, range)
        }

        fn delete(&self, keys: Vec<ObjectKey>) -> StoreFuture<()> {
            self.inner.delete(keys)
        }

        fn list(&self, prefix: &str, after: Option<&ObjectKey>) -> StoreFuture<Listing> {
            self.inner.list(if self.fault == Fault::IgnoresListPrefix { "" } else { prefix }, after)
        }

        fn with_purpose(&self, purpose: Purpose) -> Rc<dyn ObjectStore> {
            self.inner.with_purpose(purpose)
        }

        fn metrics(&self) -> StoreMetrics {
            self.inner.metrics()
        }
    }

    /// Tests a bucket that holds a broker's object. Returns the result, the errors and the number of leftover objects.
    fn run(fault: Fault) -> (BucketResult, String, usize) {
        let world = World::new(1);
        let bucket = SimulatedBucket::new(1);
        let interrupt = Arc::<AtomicBool>::default();
        let has_failed = Rc::<Cell<bool>>::default();
        let client = |name| FaultyStore {
            inner: Rc::new(bucket.client(name)),
            fault,
            has_failed: has_failed.clone(),
            interrupt: interrupt.clone(),
        };
        let one = client("one");
        let two = client("two");
        let limit = TimeLimit::new(Duration::from_millis(20), interrupt);
        let scenario = Scenario { rate: 30_000_000, followers: 1, wal: test_config(&[]).wal };
        let test = async move {
            let foreign = ObjectKey::new("wal/cluster/label");
            bucket.overwrite(&foreign, Bytes::from_static(b"label"));
            let result = BucketTest::new("wal/", Rc::new(one), limit).run(&two, &scenario).await.unwrap();
            let errors = result.problems.join("; ");
            assert_eq!(has_failed.get(), fault == Fault::FailsTwoRequests);
            assert_eq!(bucket.object(&foreign).as_deref(), Some(&b"label"[..]), "other objects must stay untouched");
            (result, errors, bucket.keys().len() - 1)
        };
        world.block_on(&world.machine("tool"), Duration::from_secs(600), test).unwrap()
    }

    #[test]
    fn conforming_bucket_is_measured_and_cleaned_up_despite_transient_failures() {
        let (result, errors, leftovers) = run(Fault::FailsTwoRequests);
        assert_eq!(result.retries, 1, "the GET repeats its check, and the listing repeats only its PUT");
        assert_eq!((errors.as_str(), leftovers, result.conformance.len()), ("", 0, Check::ALL.len()));
        let sizes: Vec<_> = result.latencies.iter().map(|latency| latency.object_bytes).collect();
        assert_eq!(sizes, [16 << 10, 300_000, 512 << 10, 4 << 20]);
        assert!(result.throughput.unwrap().get_bytes_per_second > 0);
    }

    #[test]
    fn versioning_and_expiry_are_reported_without_failing_the_test() {
        let settings = BucketSettings { keeps_deleted: Some(KeepsDeleted::Versioning), has_expiry_rule: true };
        let result = BucketResult { findings: findings(settings), ..BucketResult::default() };
        assert!(result.outcome().summary.contains("conformance checks, but has versioning and an expiry rule"));
    }

    #[test]
    fn bucket_without_conditional_writes_fails_conformance() {
        let (_, errors, leftovers) = run(Fault::IgnoresCreateOnly);
        assert!(errors.contains("check of conditional writes, concurrent conditional writes"), "{errors}");
        assert_eq!(leftovers, 0);
    }

    #[test]
    fn objects_are_deleted_after_an_error_or_an_interrupt() {
        let (_, errors, leftovers) = run(Fault::RejectsLargeObjects);
        assert_eq!((errors.as_str(), leftovers), ("failed to measure the bucket: request rejected: too large", 0));
        let (result, _, leftovers) = run(Fault::InterruptsAtLargeObjects);
        assert_eq!((result.latencies.len(), result.throughput.is_none(), leftovers), (2, true, 0));
    }

    #[test]
    fn listing_that_ignores_the_prefix_does_not_delete_other_objects() {
        let (_, errors, _) = run(Fault::IgnoresListPrefix);
        assert!(
            errors.contains("check of listing") && errors.contains("delete the keys under wal/selftest-"),
            "{errors}"
        );
    }
}
