//! The conformance suite that every [`ObjectStore`] must pass. The tests run it against each implementation, and
//! `sakia selftest` runs it against a real bucket.
//!
//! The suite uses two clients of one bucket, so that the bucket sees races as it would between separate processes. It
//! writes and deletes only keys under its prefix, even if the store lists others.

use std::fmt::{Debug, Display};

use bytes::Bytes;
use sakia_io::sync::join::join_all;
use sakia_remote::cost::Verb;
use sakia_remote::key::ObjectKey;
use sakia_remote::limits::{DELETE_KEYS_MAX, LIST_KEYS_MAX};
use sakia_remote::request::{CreateOnly, ListedObject, More, Put, StoreError};
use usize_cast::FromUsize;

use super::{ObjectStore, StoreFuture};

/// The number of keys in the listing check. It exceeds one page and is not a multiple of the page size.
const LISTED_KEYS: usize = 1203;
const CONCURRENT_PUTS: usize = 16;
const RACES: usize = 10;
const BULK_ATTEMPTS: usize = 5;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Check {
    /// A new object is visible to other clients at once, and a GET returns exactly the requested range.
    RangeReads,
    /// A create-only PUT fails if and only if the key exists.
    ConditionalWrites,
    /// Exactly one of several concurrent create-only PUTs succeeds.
    ConcurrentConditionalWrites,
    /// A listing returns each matching key once and in order, across pages.
    Listing,
    /// Deleting a key that does not exist succeeds.
    Deletion,
    /// The client never retries internally, because such requests would be billed but not counted.
    RequestCounts,
}

impl Check {
    /// All checks. They use separate keys and do not depend on each other.
    pub const ALL: [Self; 6] = [
        Self::RangeReads,
        Self::ConditionalWrites,
        Self::ConcurrentConditionalWrites,
        Self::Listing,
        Self::Deletion,
        Self::RequestCounts,
    ];

    /// Returns the name that reports show.
    pub const fn name(self) -> &'static str {
        match self {
            Self::RangeReads => "range reads",
            Self::ConditionalWrites => "conditional writes",
            Self::ConcurrentConditionalWrites => "concurrent conditional writes",
            Self::Listing => "listing",
            Self::Deletion => "deletion",
            Self::RequestCounts => "request counts",
        }
    }
}

/// The reason why a check failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ConformanceError {
    /// A request failed in a way that the check does not expect. The failure may be transient.
    #[error("{request} failed: {error}")]
    Request { request: &'static str, error: StoreError },
    /// The store behaved differently than brokers require.
    #[error("{0}")]
    Violation(String),
}

type CheckResult<T = ()> = Result<T, ConformanceError>;

/// The suite for one bucket.
pub struct ConformanceSuite<'a> {
    /// A client of the bucket that nothing else uses during a check.
    pub one: &'a dyn ObjectStore,
    /// Another client of the same bucket, with its own connections and request counters.
    pub two: &'a dyn ObjectStore,
    /// An unused key prefix that ends in a slash.
    pub prefix: &'a str,
}

impl ConformanceSuite<'_> {
    /// Runs one check. It leaves objects behind, which [`Self::clean_up`] deletes.
    ///
    /// # Errors
    /// Returns the first deviation or failed request.
    pub async fn run(&self, check: Check) -> CheckResult {
        match check {
            Check::RangeReads => self.check_range_reads().await,
            Check::ConditionalWrites => self.check_conditional_writes().await,
            Check::ConcurrentConditionalWrites => self.check_concurrent_conditional_writes().await,
            Check::Listing => self.check_listing().await,
            Check::Deletion => self.check_deletion().await,
            Check::RequestCounts => self.check_request_counts().await,
        }
    }

    /// Deletes all objects under the prefix, and verifies that they are gone.
    ///
    /// # Errors
    /// Fails if objects may remain.
    pub async fn clean_up(&self) -> CheckResult {
        let keys: Vec<_> = self.list("").await?.into_iter().map(|object| object.key).collect();
        delete(self.one, &keys).await?;
        expect_eq("the number of objects after deleting all", self.list("").await?.len(), 0)
    }

    async fn check_range_reads(&self) -> CheckResult {
        const NAME: &str = "ranges/a b+c,d";
        let parts: Vec<_> =
            [70_000, 0, 1, 30_000].into_iter().zip(1..).map(|(length, byte)| filled(byte, length)).collect();
        let key = self.key(NAME);
        let whole = Bytes::from(parts.concat());
        self.one.put(Put { key: key.clone(), parts, create_only: CreateOnly::Yes }).await.map_err(failed("PUT"))?;
        self.expect_content(self.two, NAME, 0, &whole).await?;
        for range in [0..1, 69_999..70_002, whole.len() - 1..whole.len(), 5..5] {
            self.expect_content(self.one, NAME, range.start, &whole[range]).await?;
        }
        let length = u64::from_usize(whole.len());
        for range in [0..length + 1, length - 1..length + 1, length..length + 1, length + 5..length + 9] {
            let outcome = conclusive("GET", self.one.get(&key, range.clone()).await)?.map(|bytes| bytes.len());
            let is_rejected = matches!(outcome, Err(StoreError::OutOfRange { requested, length: reported })
                if requested == range.end && reported.unwrap_or(length) == length);
            ensure(is_rejected, || format!("a GET of bytes {range:?} of {length} returned {outcome:?}"))?;
        }
        self.expect_missing(self.one, "ranges/none").await?;
        // A key prefix is not an object.
        self.expect_missing(self.one, "ranges").await
    }

    async fn check_conditional_writes(&self) -> CheckResult {
        let first = filled(1, 100);
        let second = filled(2, 200);
        self.create(self.one, "once", &first).await.map_err(failed("a create-only PUT"))?;
        self.expect_existing(self.two, "once", &second).await?;
        self.expect_existing(self.one, "once", &first).await?;
        self.expect_content(self.two, "once", 0, &first).await?;
        self.overwrite(self.two, "once", &second).await.map_err(failed("a PUT of an existing key"))?;
        self.expect_content(self.one, "once", 0, &second).await?;
        self.one.delete(vec![self.key("once")]).await.map_err(failed("DELETE"))?;
        self.expect_missing(self.two, "once").await?;
        self.create(self.two, "once", &first).await.map_err(failed("a create-only PUT of a deleted key"))
    }

    async fn check_concurrent_conditional_writes(&self) -> CheckResult {
        let bodies: Vec<_> = (0..8).map(|byte| filled(byte, 50_000)).collect();
        for race in 0..RACES {
            let name = format!("race/{race}");
            let stores = [self.one, self.two].into_iter().cycle();
            let puts = stores.zip(&bodies).map(|(store, body)| self.create(store, &name, body));
            let mut winners = Vec::new();
            for (body, outcome) in bodies.iter().zip(join_all(puts).await) {
                match outcome {
                    Ok(()) => winners.push(body),
                    Err(StoreError::AlreadyExists | StoreError::Conflict) => {}
                    Err(error) => return Err(failed("a concurrent create-only PUT")(error)),
                }
            }
            expect_eq("the number of concurrent create-only PUTs of one key that succeeded", winners.len(), 1)?;
            self.expect_content(self.one, &name, 0, winners[0]).await?;
        }
        Ok(())
    }

    async fn check_listing(&self) -> CheckResult {
        let body = filled(7, 3);
        let names: Vec<_> = (0..LISTED_KEYS).map(|number| format!("list/{}/{number:05}", number % 3)).collect();
        // These keys sort just before and after the prefix, but do not match it.
        let neighbors = ["lis", "list-", "list0"].map(String::from);
        for names in names.chunks(CONCURRENT_PUTS).chain(neighbors.chunks(1)) {
            let puts = names.iter().map(|name| with_retries("PUT", || self.overwrite(self.one, name, &body)));
            join_all(puts).await.into_iter().collect::<CheckResult>()?;
        }
        let mut expected: Vec<_> = names.iter().map(|name| self.key(name)).collect();
        expected.sort_unstable();
        let listed = self.list("list/").await?;
        expect_keys("a listing", &listed, &expected)?;
        let implausible = listed.iter().find(|object| object.length != 3 || object.modified_ms <= 1_600_000_000_000);
        expect_eq("the first listed object with a wrong length or time", implausible, None)?;

        // Use a prefix that ends in the middle of a key, and start after a key that does not exist.
        let after = self.key("list/1/01100x");
        let end = self.key("list/2");
        let page = self.two.list(self.key("list/1/0").as_str(), Some(&after)).await.map_err(failed("LIST"))?;
        let rest: Vec<_> = expected.iter().filter(|key| after < **key && **key < end).cloned().collect();
        expect_keys("a listing that starts after a key", &page.objects, &rest)?;
        expect_eq("the continuation flag of the last page", page.more, More::No)?;

        delete(self.two, &expected).await?;
        expect_keys("a listing of deleted keys", &self.list("list/").await?, &[])?;
        expect_keys("a listing by a partial name", &self.list("list").await?, &[self.key("list-"), self.key("list0")])
    }

    async fn check_deletion(&self) -> CheckResult {
        self.create(self.one, "gone/2", &filled(1, 1)).await.map_err(failed("PUT"))?;
        let keys: Vec<_> = (0..4).map(|number| self.key(&format!("gone/{number}"))).collect();
        self.one.delete(keys.clone()).await.map_err(failed("a DELETE of existing and missing keys"))?;
        self.two.delete(keys).await.map_err(failed("a DELETE of missing keys"))?;
        expect_keys("a listing of deleted keys", &self.list("gone/").await?, &[])
    }

    async fn check_request_counts(&self) -> CheckResult {
        let before = self.one.metrics().counts();
        let body = filled(1, 10);
        self.create(self.one, "count", &body).await.map_err(failed("PUT"))?;
        self.expect_existing(self.one, "count", &body).await?;
        self.expect_content(self.one, "count", 2, &body[2..6]).await?;
        self.expect_missing(self.one, "none").await?;
        self.one.list(self.key("count").as_str(), None).await.map_err(failed("LIST"))?;
        self.one.delete(vec![self.key("count"), self.key("none")]).await.map_err(failed("DELETE"))?;
        let counts = self.one.metrics().counts().since(&before);
        let attempts = Verb::ALL.map(|verb| counts.attempts(verb));
        // Some stores need one DELETE request per key.
        ensure(matches!(attempts, [2, 2, 0, 1 | 2, 1]), || {
            format!("six calls took {attempts:?} PUT, GET, HEAD, DELETE and LIST requests")
        })?;
        expect_eq("the number of responses", Verb::ALL.map(|verb| counts.responses(verb)), attempts)?;
        expect_eq("the number of bytes sent and received", (counts.sent_bytes, counts.received_bytes), (20, 4))
    }

    fn key(&self, name: &str) -> ObjectKey {
        ObjectKey::new(&format!("{}{name}", self.prefix))
    }

    fn create(&self, store: &dyn ObjectStore, name: &str, body: &Bytes) -> StoreFuture<()> {
        store.put(Put { key: self.key(name), parts: vec![body.clone()], create_only: CreateOnly::Yes })
    }

    fn overwrite(&self, store: &dyn ObjectStore, name: &str, body: &Bytes) -> StoreFuture<()> {
        store.put(Put { key: self.key(name), parts: vec![body.clone()], create_only: CreateOnly::No })
    }

    async fn expect_existing(&self, store: &dyn ObjectStore, name: &str, body: &Bytes) -> CheckResult {
        let outcome = conclusive("PUT", self.create(store, name, body).await)?;
        expect_eq("the result of a create-only PUT of an existing key", outcome, Err(StoreError::AlreadyExists))
    }

    /// Checks that the object `name` contains `expected` at the position `start`.
    async fn expect_content(&self, store: &dyn ObjectStore, name: &str, start: usize, expected: &[u8]) -> CheckResult {
        let range = u64::from_usize(start)..u64::from_usize(start + expected.len());
        let content = store.get(&self.key(name), range.clone()).await.map_err(failed("GET"))?;
        ensure(content == expected, || format!("a GET of bytes {range:?} of {name} returned other bytes than written"))
    }

    async fn expect_missing(&self, store: &dyn ObjectStore, name: &str) -> CheckResult {
        let outcome = conclusive("GET", store.get(&self.key(name), 0..1).await)?;
        expect_eq(format_args!("the result of a GET of the missing key {name}"), outcome, Err(StoreError::NotFound))
    }

    /// Lists all objects whose names start with `name`. Fails instead of returning any other key.
    async fn list(&self, name: &str) -> CheckResult<Vec<ListedObject>> {
        let prefix = self.key(name);
        let mut listed = Vec::<ListedObject>::new();
        loop {
            let after = listed.last().map(|object| &object.key);
            let page = self.two.list(prefix.as_str(), after).await.map_err(failed("LIST"))?;
            let count = page.objects.len();
            ensure(count <= LIST_KEYS_MAX, || format!("a page of a listing has {count} keys"))?;
            ensure(count > 0 || page.more == More::No, || "a listing has an empty page before its last".to_owned())?;
            for object in page.objects {
                let key = &object.key;
                ensure(key.as_str().starts_with(prefix.as_str()), || format!("a listing of {prefix} returned {key}"))?;
                let is_ordered = listed.last().is_none_or(|last| last.key < *key);
                ensure(is_ordered, || format!("a listing returned {key} twice or out of order"))?;
                listed.push(object);
            }
            if page.more == More::No {
                return Ok(listed);
            }
        }
    }
}

async fn delete(store: &dyn ObjectStore, keys: &[ObjectKey]) -> CheckResult {
    for keys in keys.chunks(DELETE_KEYS_MAX) {
        with_retries("DELETE", || store.delete(keys.to_vec())).await?;
    }
    Ok(())
}

/// Retries a part of a bulk operation, because even a healthy store may fail one request in a thousand. A longer
/// failure is left to the caller, which can back off.
async fn with_retries(request: &'static str, send: impl Fn() -> StoreFuture<()>) -> CheckResult {
    for _ in 1..BULK_ATTEMPTS {
        match send().await {
            Err(error) if is_transient(&error) => {}
            outcome => return outcome.map_err(failed(request)),
        }
    }
    send().await.map_err(failed(request))
}

/// Returns whether a request that failed with `error` is worth repeating at once.
pub fn is_transient(error: &StoreError) -> bool {
    use StoreError::{InvalidResponse, Transient, Unknown};
    matches!(error, Transient { .. } | InvalidResponse { .. } | Unknown { timed_out: false, .. })
}

/// Returns the outcome of a request, unless it is a transient failure, which says nothing about the store's behavior.
fn conclusive<T>(request: &'static str, outcome: Result<T, StoreError>) -> CheckResult<Result<T, StoreError>> {
    match outcome {
        Err(error @ StoreError::Unknown { .. }) => Err(failed(request)(error)),
        Err(error) if is_transient(&error) => Err(failed(request)(error)),
        outcome => Ok(outcome),
    }
}

fn failed(request: &'static str) -> impl Fn(StoreError) -> ConformanceError {
    move |error| ConformanceError::Request { request, error }
}

fn ensure(condition: bool, violation: impl FnOnce() -> String) -> CheckResult {
    if condition { Ok(()) } else { Err(ConformanceError::Violation(violation())) }
}

fn expect_eq<T: PartialEq + Debug>(subject: impl Display, actual: T, expected: T) -> CheckResult {
    ensure(actual == expected, || format!("{subject} is {actual:?} instead of {expected:?}"))
}

fn expect_keys(subject: &str, listed: &[ListedObject], expected: &[ObjectKey]) -> CheckResult {
    expect_eq(format_args!("the number of keys in {subject}"), listed.len(), expected.len())?;
    let mut pairs = listed.iter().zip(expected);
    pairs.try_for_each(|(object, key)| expect_eq(format_args!("a key in {subject}"), &object.key, key))
}

fn filled(byte: u8, length: usize) -> Bytes {
    Bytes::from(vec![byte; length])
}
