use sakia_io::sim::World;
use sakia_remote::request::{CreateOnly, More};
use sakia_remote::testing::{joined, key, object, range};
use sakia_remote::wal::frozen::FrozenObject;
use sakia_remote::wal::get::open_object;
use sakia_remote::wal::reference::ReferencedObject;

use super::*;
use crate::hedge::HedgePolicy;
use crate::probe::{MissingCapability, ProbeError, ProbeReport, probe};
use crate::upload::{ConflictingObject, PutError, PutOutcome, ResendReason, put_with_retry};

/// Runs `future` in a simulation with `seed`, and returns its output and the simulated time that it took.
fn run<T: 'static>(seed: u64, future: impl Future<Output = T> + 'static) -> (T, Duration) {
    let world = World::new(seed);
    let machine = world.machine("one");
    let value = world.block_on(&machine, Duration::from_secs(600), future).expect("the future completes");
    (value, world.now().as_duration())
}

const RETRY_SHORT: Duration = Duration::from_secs(5);
const RETRY_LONG: Duration = Duration::from_secs(500);

async fn upload(store: &SimulatedStore, object: &FrozenObject, retry_for: Duration) -> Result<PutOutcome, PutError> {
    let hedge = std::cell::RefCell::new(HedgePolicy::new(0));
    let note = |again| assert_ne!(again, ResendReason::Hedged, "hedging is disabled");
    put_with_retry(store, object, retry_for, &hedge, note).await
}

fn sample(sequence: u64) -> FrozenObject {
    object(sequence, vec![range(key(1, 0), 0..5, 100), range(key(2, 0), 7..8, 50)])
}

fn small(name: &str, create_only: CreateOnly) -> Put {
    Put { key: ObjectKey::new(name), parts: vec![Bytes::from_static(b"ab"), Bytes::from_static(b"cd")], create_only }
}

#[test]
fn puts_gets_lists_and_deletes_an_object() {
    let bucket = SimulatedBucket::new(1);
    let store = bucket.client("one");
    let ((), took) = run(1, async move {
        store.put(small("p/a", CreateOnly::Yes)).await.expect("created");
        assert_eq!(store.put(small("p/a", CreateOnly::Yes)).await, Err(StoreError::AlreadyExists));
        store.put(small("p/a", CreateOnly::No)).await.expect("replaced");
        let key = ObjectKey::new("p/a");
        assert_eq!(store.get(&key, 1..3).await, Ok(Bytes::from_static(b"bc")));
        let beyond = Err(StoreError::OutOfRange { requested: 5, length: Some(4) });
        assert_eq!(store.get(&key, 0..5).await, beyond);
        let page = store.list("p/", None).await.expect("listed");
        assert_eq!((page.objects.len(), page.objects[0].length, page.more), (1, 4, More::No));
        store.delete(vec![key.clone(), ObjectKey::new("p/none")]).await.expect("deleted");
        assert_eq!(store.get(&key, 0..1).await, Err(StoreError::NotFound));
    });
    assert!(took > Duration::from_millis(15), "{took:?}");
}

#[test]
fn corrupt_get_flips_one_bit_without_modifying_object() {
    let bucket = SimulatedBucket::new(3);
    let store = bucket.client("one");
    let (got, _) = run(3, async move {
        store.put(small("p/a", CreateOnly::Yes)).await.expect("created");
        store.bucket.change_faults(|faults| faults.corrupt_gets_per_mille = 1000);
        let corrupt = store.get(&ObjectKey::new("p/a"), 0..4).await.expect("the GET succeeds");
        store.bucket.change_faults(|faults| faults.corrupt_gets_per_mille = 0);
        (corrupt, store.get(&ObjectKey::new("p/a"), 0..4).await.expect("the GET succeeds"))
    });
    let differing: u32 = got.0.iter().zip(&got.1).map(|(one, other)| (one ^ other).count_ones()).sum();
    assert_eq!((differing, &got.1[..]), (1, &b"abcd"[..]));
}

#[test]
fn request_is_counted_as_sent_then_executed_before_response_arrives() {
    let bucket = SimulatedBucket::new(1);
    let store = bucket.client("one");
    let world = World::new(1);
    let putting =
        world.spawn_client(&world.machine("one"), async move { store.put(small("p/a", CreateOnly::Yes)).await });
    let puts = || bucket.requests("one", Verb::Put);
    world.run_until(Duration::from_secs(1), |_| puts().sent == 1).expect("the PUT is sent");
    assert_eq!((puts().executed, bucket.keys().len()), (0, 0));
    world.run_until(Duration::from_secs(1), |_| puts().executed == 1).expect("the PUT is executed");
    assert_eq!((bucket.keys().len(), putting.is_done()), (1, false));
    assert_eq!((bucket.requests("one", Verb::Get).sent, bucket.requests("other", Verb::Put).sent), (0, 0));
}

#[test]
fn listing_is_paginated() {
    let bucket = SimulatedBucket::new(1);
    let store = bucket.client("one");
    run(1, async move {
        for number in 0..1500 {
            bucket.overwrite(&ObjectKey::new(&format!("a/{number:05}")), Bytes::new());
        }
        bucket.overwrite(&ObjectKey::new("b/0"), Bytes::new());
        let first = store.list("a/", None).await.expect("listed");
        assert_eq!((first.objects.len(), first.more), (1000, More::Yes));
        let last = first.objects.last().map(|object| object.key.clone());
        let second = store.list("a/", last.as_ref()).await.expect("listed");
        assert_eq!((second.objects.len(), second.more), (500, More::No));
    });
}

#[test]
fn uploaded_object_can_be_read_back() {
    let bucket = SimulatedBucket::new(1);
    let store = bucket.client("one");
    let object = sample(1);
    let frozen = object.clone();
    let (outcome, _) = run(1, async move { upload(&store, &frozen, RETRY_SHORT).await });
    assert_eq!(outcome, Ok(PutOutcome::Created));
    let stored = bucket.object(object.key()).expect("the object exists");
    let reference = object.reference();
    let referenced = ReferencedObject::whole(reference);
    assert_eq!(open_object(&referenced, &stored).expect("valid").len(), 2);
}

#[test]
fn upload_recovers_from_lost_response_and_conflicts() {
    let bucket = SimulatedBucket::new(1);
    bucket.change_faults(|faults| faults.next_lost_put_responses = 1);
    let store = bucket.client("one");
    let object = sample(1);
    let frozen = object.clone();
    let (outcome, _) = run(1, async move { upload(&store, &frozen, RETRY_SHORT).await });
    assert_eq!(outcome, Ok(PutOutcome::AlreadyCreated));
    assert_eq!(bucket.keys(), [object.key().clone()]);

    let bucket = SimulatedBucket::new(1);
    bucket.change_faults(|faults| faults.next_conflicts = 2);
    let store = bucket.client("one");
    let (outcome, _) = run(1, async move { upload(&store, &object, RETRY_SHORT).await });
    assert_eq!(outcome, Ok(PutOutcome::Created));
    assert_eq!(bucket.ledger().of(Verb::Put, StatusClass::ClientError), 2);
}

#[test]
fn corrupt_reads_do_not_fence_the_writer() {
    for seed in 0..10 {
        let bucket = SimulatedBucket::new(seed);
        bucket.change_faults(|faults| {
            faults.next_lost_put_responses = 1;
            faults.corrupt_gets_per_mille = 1000;
        });
        let store = bucket.client("one");
        let world = World::new(seed);
        let upload_task =
            world.spawn_client(&world.machine("one"), async move { upload(&store, &sample(1), RETRY_LONG).await });
        let gets = || bucket.requests("one", Verb::Get).executed;
        world.run_until(Duration::from_secs(60), |_| gets() == 1 + seed % 4).expect("the head is read");
        bucket.change_faults(|faults| faults.corrupt_gets_per_mille = 0);
        world.run_until(Duration::from_secs(60), |_| upload_task.is_done()).expect("the upload completes");
        assert_eq!(upload_task.take(), Some(Ok(PutOutcome::AlreadyCreated)), "seed {seed}");
    }
}

#[test]
fn upload_is_fenced_by_another_writers_object() {
    let mine = sample(1);
    let same_name = {
        // A zombie process of this broker would write the same sequence number and slices with a different object ID.
        let mut identity = sakia_remote::testing::identity(1);
        identity.object_id = sakia_protocol::ids::Uuid::from_bytes([0xee; 16]);
        let plan = sakia_remote::testing::plan(vec![range(key(1, 0), 0..5, 100), range(key(2, 0), 7..8, 50)]);
        FrozenObject::new(&sakia_remote::testing::space(), identity, plan)
    };
    let conflicts = [
        (joined(&same_name), ConflictingObject::Object(same_name.object_id())),
        (Bytes::from_static(b"short"), ConflictingObject::Foreign),
        (Bytes::from(vec![7; 5000]), ConflictingObject::Foreign),
    ];
    for (bytes, found) in conflicts {
        let bucket = SimulatedBucket::new(1);
        let inner = bucket.clone();
        let mine = mine.clone();
        let key = mine.key().clone();
        let existing = bytes.clone();
        let store = bucket.client("one");
        let (outcome, _) = run(1, async move {
            inner.overwrite(&key, existing);
            upload(&store, &mine, RETRY_SHORT).await
        });
        assert!(matches!(outcome, Err(PutError::Fenced { found: f, .. }) if f == found), "{found:?}");
        assert_eq!(bucket.object(&bucket.keys()[0]), Some(bytes));
    }
}

#[test]
fn upload_to_unavailable_bucket_fails_within_deadline() {
    let bucket = SimulatedBucket::new(1);
    bucket.change_faults(|faults| faults.availability = Availability::Down);
    let store = bucket.client("one");
    let (outcome, took) = run(1, async move { upload(&store, &sample(1), RETRY_SHORT).await });
    assert!(matches!(outcome, Err(PutError::RetriesExhausted { .. })), "{outcome:?}");
    assert!(took < Duration::from_secs(8), "{took:?}");
    assert_eq!(bucket.ledger().attempts(Verb::Put), 0, "the bucket processed no request");
}

#[test]
fn partitioned_client_does_not_affect_other_clients() {
    let bucket = SimulatedBucket::new(1);
    bucket.change_faults(|faults| {
        faults.partitioned_clients.insert("one".to_owned());
    });
    let one = bucket.client("one");
    let two = bucket.client("two");
    run(1, async move {
        assert!(matches!(one.put(small("x", CreateOnly::No)).await, Err(StoreError::Unknown { .. })));
        two.put(small("x", CreateOnly::No)).await.expect("written");
        assert_eq!(two.metrics().counts().of(Verb::Put, StatusClass::Success), 1);
        assert_eq!(one.metrics().counts().of(Verb::Put, StatusClass::NoResponse), 1);
    });
}

#[test]
fn ledger_count_is_between_client_responses_and_attempts() {
    for seed in 0..20 {
        let bucket = SimulatedBucket::new(seed);
        bucket.change_faults(|faults| {
            faults.slow_downs_per_mille = 200;
            faults.lost_put_responses_per_mille = 200;
            faults.short_gets_per_mille = 200;
        });
        let store = bucket.client("one");
        let metrics = store.metrics();
        run(seed, async move {
            for sequence in 0..20 {
                let object = sample(sequence);
                // An upload fails after its second invalid response, however many attempts it has left.
                while let Err(error) = upload(&store, &object, RETRY_LONG).await {
                    assert!(matches!(
                        error,
                        PutError::RetriesExhausted { last: StoreError::InvalidResponse { .. }, .. }
                    ));
                }
                for _ in 0..3 {
                    // Only the request counts matter here, not the result.
                    let _ = store.get(object.key(), 0..10).await;
                }
            }
        });
        let sent = metrics.counts();
        let ledger = bucket.ledger();
        for verb in Verb::ALL {
            assert!(sent.responses(verb) <= ledger.attempts(verb), "seed {seed} {verb:?}");
            assert!(ledger.attempts(verb) <= sent.attempts(verb), "seed {seed} {verb:?}");
        }
        assert_eq!(bucket.keys().len(), 20, "seed {seed}: each object is stored exactly once");
    }
}

#[test]
fn same_seed_gives_same_latencies() {
    let time = |seed| {
        let store = SimulatedBucket::new(seed).client("one");
        run(1, async move { upload(&store, &sample(1), RETRY_SHORT).await }).1
    };
    assert_eq!(time(5), time(5));
    assert_ne!(time(5), time(6));
}

#[test]
fn hidden_object_is_not_found_and_corrupt_object_is_detected() {
    let bucket = SimulatedBucket::new(1);
    let store = bucket.client("one");
    let object = sample(1);
    run(1, async move {
        upload(&store, &object, RETRY_SHORT).await.expect("written");
        let reference = object.reference();
        let end = u64::from(reference.object_length);
        let mut bytes = bucket.object(object.key()).expect("the object exists").to_vec();
        *bytes.last_mut().expect("not empty") ^= 1;
        bucket.overwrite(object.key(), bytes.into());
        let got = store.get(object.key(), 0..end).await.expect("read");
        let referenced = ReferencedObject::whole(reference);
        assert!(open_object(&referenced, &got).is_err());
        let key = object.key().clone();
        bucket.change_faults(|faults| {
            faults.hidden.insert(key);
        });
        assert_eq!(store.get(object.key(), 0..end).await, Err(StoreError::NotFound));
    });
}

#[test]
fn probe_measures_latency_and_removes_its_objects() {
    let bucket = SimulatedBucket::new(1);
    let store = bucket.client("one");
    let (probed, _) = run(1, async move { probe(&store, &ObjectKey::new("p/probe")).await });
    let ProbeReport { latency, missing } = probed.expect("the bucket is healthy");
    assert!(latency.put >= Duration::from_millis(4) && latency.get >= Duration::from_millis(3), "{latency:?}");
    assert_eq!(missing, []);
    assert!(bucket.keys().is_empty());
    let ledger = bucket.ledger();
    assert_eq!(Verb::ALL.map(|verb| ledger.attempts(verb)), [4, 4, 0, 1, 1]);
}

#[test]
fn probe_reports_missing_capabilities_with_advice() {
    let missing = |flaw| {
        let (probed, _) = run(1, async move {
            let store = Flawed { inner: SimulatedBucket::new(1).client("one"), flaw };
            probe(&store, &ObjectKey::new("p/probe")).await
        });
        probed.expect("the store is available").missing
    };
    assert_eq!(missing(Flaw::Overwrites), [MissingCapability::CreateOnly]);
    assert_eq!(missing(Flaw::NonAtomicCreate), [MissingCapability::AtomicCreate { winners: 2 }]);
    let cases = [
        (Flaw::WholeObjects, "Range header"),
        (Flaw::HidesNames, "permission to list"),
        (Flaw::RejectsList, "permission to list"),
        (Flaw::KeepsObjects, "permission to delete"),
        (Flaw::RejectsDelete, "permission to delete"),
    ];
    for (flaw, advice) in cases {
        let missing = missing(flaw);
        let [capability] = &missing[..] else { panic!("{flaw:?}: {missing:?}") };
        assert!(capability.to_string().contains(advice), "{flaw:?}: {capability}");
    }
}

#[test]
fn probe_of_unavailable_store_fails_without_reporting_capabilities() {
    let bucket = SimulatedBucket::new(1);
    bucket.change_faults(|faults| faults.availability = Availability::Down);
    let store = bucket.client("one");
    let (probed, _) = run(1, async move { probe(&store, &ObjectKey::new("p/probe")).await });
    assert!(matches!(probed, Err(ProbeError { step: "put", error: StoreError::Unknown { .. } })), "{probed:?}");
}

/// A defect that [`Flawed`] adds to the simulated store.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Flaw {
    /// Ignores the create-only condition.
    Overwrites,
    /// Checks for the key and then writes it in a separate step, as a proxy over a file system might.
    NonAtomicCreate,
    /// Ignores the start of the requested range and reads from the beginning of the object.
    WholeObjects,
    /// Returns empty listings.
    HidesNames,
    RejectsList,
    /// Reports success for deletes without deleting anything.
    KeepsObjects,
    RejectsDelete,
}

struct Flawed {
    inner: SimulatedStore,
    flaw: Flaw,
}

fn rejected<T: 'static>() -> StoreFuture<T> {
    Box::pin(std::future::ready(Err(StoreError::Rejected { reason: "403 AccessDenied".to_owned() })))
}

impl ObjectStore for Flawed {
    fn put(&self, put: Put) -> StoreFuture<()> {
        match self.flaw {
            Flaw::Overwrites => self.inner.put(Put { create_only: CreateOnly::No, ..put }),
            Flaw::NonAtomicCreate => {
                let store = self.inner.clone();
                Box::pin(async move {
                    if store.get(&put.key, 0..1).await != Err(StoreError::NotFound) {
                        return Err(StoreError::AlreadyExists);
                    }
                    store.put(Put { create_only: CreateOnly::No, ..put }).await
                })
            }
            _ => self.inner.put(put),
        }
    }
    fn get(&self, key: &ObjectKey, range: Range<u64>) -> StoreFuture<Bytes> {
        let range = if self.flaw == Flaw::WholeObjects { 0..range.end - range.start } else { range };
        self.inner.get(key, range)
    }
    fn delete(&self, keys: Vec<ObjectKey>) -> StoreFuture<()> {
        match self.flaw {
            Flaw::KeepsObjects => Box::pin(std::future::ready(Ok(()))),
            Flaw::RejectsDelete => rejected(),
            _ => self.inner.delete(keys),
        }
    }
    fn list(&self, prefix: &str, after: Option<&ObjectKey>) -> StoreFuture<Listing> {
        match self.flaw {
            Flaw::HidesNames => self.inner.list("nothing", after),
            Flaw::RejectsList => rejected(),
            _ => self.inner.list(prefix, after),
        }
    }
    fn with_purpose(&self, purpose: Purpose) -> Rc<dyn ObjectStore> {
        let metrics = self.inner.metrics.with_purpose(purpose);
        Rc::new(Self { inner: SimulatedStore { metrics, ..self.inner.clone() }, flaw: self.flaw })
    }
    fn metrics(&self) -> StoreMetrics {
        self.inner.metrics()
    }
}
