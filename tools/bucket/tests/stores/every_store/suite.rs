//! The conformance suite that every `ObjectStore` implementation must pass.
//!
//! It uses two clients of one bucket, so that the bucket sees races as it would between separate processes.

use std::collections::BTreeSet;
use std::future::poll_fn;
use std::task::Poll;

use bytes::Bytes;
use sakia_remote::cost::Verb;
use sakia_remote::key::ObjectKey;
use sakia_remote::request::{CreateOnly, ListedObject, More, Put, StoreError};
use sakia_store::{ObjectStore, StoreFuture};

/// The number of keys in the listing test. It exceeds one page and is not a multiple of the page size.
const KEY_COUNT: usize = 1203;
const CONCURRENCY: usize = 16;
const ROUNDS: usize = 10;

/// Two clients of a bucket that has no keys under `prefix`.
pub(crate) struct Clients<'a> {
    pub(crate) one: &'a dyn ObjectStore,
    pub(crate) two: &'a dyn ObjectStore,
    pub(crate) prefix: &'a str,
}

impl Clients<'_> {
    /// Runs all checks and panics at the first failure.
    pub(crate) async fn conform(&self) {
        self.objects_are_read_in_ranges().await;
        self.create_only_put_rejects_existing_key().await;
        self.one_of_many_racing_creators_wins().await;
        self.keys_are_listed_once_in_order().await;
        self.deleting_missing_keys_succeeds().await;
        self.every_call_is_one_attempt().await;
        self.everything_can_be_deleted().await;
    }

    fn key(&self, name: &str) -> ObjectKey {
        ObjectKey::new(&format!("{}{name}", self.prefix))
    }

    fn put(&self, name: &str, parts: &[Bytes], create_only: CreateOnly) -> Put {
        Put { key: self.key(name), parts: parts.to_vec(), create_only }
    }

    async fn objects_are_read_in_ranges(&self) {
        let parts: Vec<_> =
            [70_000, 0, 1, 30_000].into_iter().zip(1..).map(|(length, byte)| bytes(byte, length)).collect();
        let whole = Bytes::from(parts.concat());
        let key = self.key("ranges/a b+c,d");
        self.one.put(self.put("ranges/a b+c,d", &parts, CreateOnly::Yes)).await.expect("created");
        let length = u64::try_from(whole.len()).expect("should fit in u64");
        assert_eq!(
            self.two.get(&key, 0..length).await.expect("read"),
            whole,
            "visible to the other client immediately"
        );
        for range in [0..1, 69_999..70_002, length - 1..length] {
            let place = |at| usize::try_from(at).expect("should fit in usize");
            let expected = whole.slice(place(range.start)..place(range.end));
            assert_eq!(self.one.get(&key, range.clone()).await.expect("read"), expected, "{range:?}");
        }
        assert_eq!(self.one.get(&key, 5..5).await, Ok(Bytes::new()), "empty range");
        for range in [0..length + 1, length - 1..length + 1, length..length + 1, length + 5..length + 9] {
            let result = self.one.get(&key, range.clone()).await;
            let Err(StoreError::OutOfRange { requested: asked, length: known }) = result else {
                panic!("{range:?}: {result:?}")
            };
            assert_eq!((asked, known.unwrap_or(length)), (range.end, length), "{range:?}");
        }
        assert_eq!(self.one.get(&self.key("ranges/none"), 0..1).await, Err(StoreError::NotFound));
        assert_eq!(
            self.one.get(&self.key("ranges"), 0..1).await,
            Err(StoreError::NotFound),
            "a key prefix is not an object"
        );
    }

    async fn create_only_put_rejects_existing_key(&self) {
        let (first, other) = ([bytes(1, 100)], [bytes(2, 200)]);
        self.one.put(self.put("once", &first, CreateOnly::Yes)).await.expect("created");
        assert_eq!(self.two.put(self.put("once", &other, CreateOnly::Yes)).await, Err(StoreError::AlreadyExists));
        assert_eq!(
            self.one.put(self.put("once", &first, CreateOnly::Yes)).await,
            Err(StoreError::AlreadyExists),
            "the original writer is rejected too"
        );
        assert_eq!(self.two.get(&self.key("once"), 0..100).await.expect("read"), first[0]);
        self.two.put(self.put("once", &other, CreateOnly::No)).await.expect("replaced");
        assert_eq!(self.one.get(&self.key("once"), 0..200).await.expect("read"), other[0]);
        self.one.delete(vec![self.key("once")]).await.expect("deleted");
        assert_eq!(self.two.get(&self.key("once"), 0..1).await, Err(StoreError::NotFound));
        self.two.put(self.put("once", &first, CreateOnly::Yes)).await.expect("free again");
    }

    async fn one_of_many_racing_creators_wins(&self) {
        for round in 0..ROUNDS {
            let name = format!("race/{round}");
            let body = |creator| [bytes(creator, 50_000)];
            let creators = (0..8u8).map(|creator| {
                let store = if creator % 2 == 0 { self.one } else { self.two };
                store.put(self.put(&name, &body(creator), CreateOnly::Yes))
            });
            let mut winners = Vec::new();
            for (creator, outcome) in (0..8u8).zip(join_all(creators.collect()).await) {
                match outcome {
                    Ok(()) => winners.push(creator),
                    Err(error) => {
                        assert!(matches!(error, StoreError::AlreadyExists | StoreError::Conflict), "{error:?}")
                    }
                }
            }
            assert_eq!(winners.len(), 1, "round {round}: {winners:?}");
            let content = self.one.get(&self.key(&name), 0..50_000).await.expect("read");
            assert_eq!(content, body(winners[0])[0], "round {round}: object must hold the winner's data");
        }
    }

    async fn keys_are_listed_once_in_order(&self) {
        let names: Vec<_> = (0..KEY_COUNT).map(|number| format!("list/{}/{number:05}", number % 3)).collect();
        for names in names.chunks(CONCURRENCY) {
            let puts = names.iter().map(|name| self.one.put(self.put(name, &[bytes(7, 3)], CreateOnly::Yes)));
            for outcome in join_all(puts.collect()).await {
                outcome.expect("created");
            }
        }
        // These keys sort just before and after the prefix, but do not match it.
        for name in ["lis", "list-", "list0"] {
            self.one.put(self.put(name, &[bytes(7, 3)], CreateOnly::Yes)).await.expect("created");
        }
        let listed = self.list("list/").await;
        let mut expected: Vec<_> = names.iter().map(|name| self.key(name)).collect();
        expected.sort_unstable();
        assert_eq!(listed.iter().map(|object| object.key.clone()).collect::<Vec<_>>(), expected);
        assert!(listed.iter().all(|object| object.length == 3 && object.modified_ms > 1_600_000_000_000));
        // Use a prefix that ends in the middle of a key, and start after a key that does not exist.
        let page =
            self.two.list(self.key("list/1/0").as_str(), Some(&self.key("list/1/01100x"))).await.expect("listed");
        let last: Vec<_> = page.objects.iter().map(|object| object.key.clone()).collect();
        let behind: Vec<_> = expected.iter().filter(|key| **key > self.key("list/1/01100x")).cloned().collect();
        let behind: Vec<_> = behind.into_iter().filter(|key| *key < self.key("list/2")).collect();
        assert_eq!((last, page.more), (behind, More::No));
        for keys in expected.chunks(1000) {
            delete_many(self.two, keys).await;
        }
        assert_eq!(self.list("list/").await, []);
        assert_eq!(self.list("list").await.len(), 2);
    }

    async fn list(&self, prefix: &str) -> Vec<ListedObject> {
        let mut listed: Vec<ListedObject> = Vec::new();
        loop {
            let after = listed.last().map(|object| object.key.clone());
            let page = self.two.list(self.key(prefix).as_str(), after.as_ref()).await.expect("listed");
            assert!(page.objects.len() <= 1000, "a page of {}", page.objects.len());
            assert!(page.more == More::No || !page.objects.is_empty(), "an empty page that is not the last");
            listed.extend(page.objects);
            if page.more == More::No {
                let distinct: BTreeSet<_> = listed.iter().map(|object| &object.key).collect();
                assert_eq!(distinct.len(), listed.len(), "a key was listed twice");
                return listed;
            }
        }
    }

    async fn deleting_missing_keys_succeeds(&self) {
        self.one.put(self.put("gone/2", &[bytes(1, 1)], CreateOnly::Yes)).await.expect("created");
        let keys: Vec<_> = (0..4).map(|number| self.key(&format!("gone/{number}"))).collect();
        self.one.delete(keys.clone()).await.expect("deleted");
        self.two.delete(keys).await.expect("all are missing");
        assert_eq!(self.list("gone/").await, []);
    }

    /// Checks that the store never retries internally, because such requests would be billed but not counted.
    async fn every_call_is_one_attempt(&self) {
        let before = self.one.metrics().counts();
        self.one.put(self.put("count", &[bytes(1, 10)], CreateOnly::Yes)).await.expect("created");
        assert_eq!(
            self.one.put(self.put("count", &[bytes(1, 10)], CreateOnly::Yes)).await,
            Err(StoreError::AlreadyExists)
        );
        self.one.get(&self.key("count"), 2..6).await.expect("read");
        assert_eq!(self.one.get(&self.key("none"), 0..1).await, Err(StoreError::NotFound));
        self.one.list(&self.key("count").to_string(), None).await.expect("listed");
        self.one.delete(vec![self.key("count"), self.key("none")]).await.expect("deleted");
        let since = self.one.metrics().counts().since(&before);
        let attempts = Verb::ALL.map(|verb| since.attempts(verb));
        // Some stores need one DELETE request per key.
        assert!(matches!(attempts, [2, 2, 0, 1 | 2, 1]), "put, get, head, delete, list: {attempts:?}");
        assert_eq!(Verb::ALL.map(|verb| since.responses(verb)), attempts, "every request got a response");
        assert_eq!((since.sent_bytes, since.received_bytes), (20, 4));
    }

    async fn everything_can_be_deleted(&self) {
        let keys: Vec<_> = self.list("").await.into_iter().map(|object| object.key).collect();
        for keys in keys.chunks(1000) {
            delete_many(self.one, keys).await;
        }
        assert_eq!(self.list("").await, []);
    }
}

/// Deletes `keys` with retries. Some stores need one request per key, and on a slow machine they may drop one of the
/// many connections.
async fn delete_many(store: &dyn ObjectStore, keys: &[ObjectKey]) {
    for _ in 0..4 {
        match store.delete(keys.to_vec()).await {
            Err(StoreError::Unknown { .. } | StoreError::Transient { .. }) => {}
            outcome => return outcome.expect("deleted"),
        }
    }
    store.delete(keys.to_vec()).await.expect("deleted");
}

fn bytes(byte: u8, length: usize) -> Bytes {
    Bytes::from(vec![byte; length])
}

/// Polls all futures concurrently and returns their results in order.
async fn join_all<T>(mut futures: Vec<StoreFuture<T>>) -> Vec<Result<T, StoreError>> {
    let mut outcomes: Vec<Option<Result<T, StoreError>>> = futures.iter().map(|_| None).collect();
    poll_fn(|context| {
        for (future, outcome) in futures.iter_mut().zip(&mut outcomes) {
            if outcome.is_none()
                && let Poll::Ready(value) = future.as_mut().poll(context)
            {
                *outcome = Some(value);
            }
        }
        if outcomes.iter().all(Option::is_some) { Poll::Ready(()) } else { Poll::Pending }
    })
    .await;
    outcomes.into_iter().flatten().collect()
}
