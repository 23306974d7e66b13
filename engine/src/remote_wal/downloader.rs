//! From references to slices: one GET per object and follower broker.
//!
//! Path: `CombinerMessage::Get` (a fetcher) → one task per object → checked slices to the owner shards, straight.
//!
//! Invariant: a slice that leaves here passed every check of `sakia_remote::get`; whether it continues the log is the
//! owner shard's decision. An object that cannot be read is reported to everybody who wanted it (R12).

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use sakia_io::{Class, blocking, now, sleep, spawn, timeout};
use sakia_protocol::ids::PartitionKey;
use sakia_remote::StoreError;
use sakia_remote::get::{GetError, SliceBytes, Wanted, find_wanted};
use sakia_remote::store::hedged::{Sent, hedged};
use sakia_replication::get_trouble::{BreakerView, FailureTime};
use sakia_replication::{Admission, GetFailure, GetTrouble, GetVerdict};
use tracing::warn;

use super::combiner::{Combiner, Matter};
use crate::partition::messages::{Replicated, ReplicatedBytes};
use crate::remote_wal::messages::RemoteWalMessage;
use crate::replica_fetcher::download::{LONG_SLICE_BYTES, Named, WantedObject, WantedSlice};

/// Why an object could not be used.
enum ReadFailure {
    Store(StoreError),
    Damaged(GetError),
}

impl ReadFailure {
    /// For the metrics page.
    fn reason(&self) -> &'static str {
        match self {
            Self::Damaged(_) => "damaged",
            Self::Store(StoreError::Missing) => "missing",
            Self::Store(StoreError::OutOfRange { .. }) => "too_short",
            Self::Store(StoreError::BadReply { .. }) => "bad_reply",
            Self::Store(StoreError::Refused { .. }) => "refused",
            Self::Store(_) => "unavailable",
        }
    }
}

impl Combiner {
    /// Begins to read objects. Each is a task; how many there are is bounded by the fetchers, one reply each.
    pub(crate) fn get(self: &Rc<Self>, objects: Vec<WantedObject>) {
        self.state.begin_use();
        for object in objects {
            spawn(Class::Foreground, self.clone().read(object)).detach();
        }
    }

    async fn read(self: Rc<Self>, object: WantedObject) {
        let mut trouble = GetTrouble::new(now().as_duration());
        let bucket = self.bucket(object.object.object.bucket).ok();
        loop {
            let patience = trouble.patience(self.failure_time());
            let failure = match self.attempt(&object, patience).await {
                Ok(slices) => return self.hand_over(&object, slices).await,
                Err(failure) => failure,
            };
            self.counters.get_failures.with(&[failure.reason()]).increment();
            let (kind, why) = match &failure {
                ReadFailure::Store(StoreError::Missing) => (GetFailure::Missing, "missing".to_owned()),
                ReadFailure::Store(StoreError::OutOfRange { .. }) => (GetFailure::Damaged, "shorter".to_owned()),
                ReadFailure::Store(error) => (GetFailure::Other, error.to_string()),
                ReadFailure::Damaged(error) => (GetFailure::Damaged, error.to_string()),
            };
            let is_refusing = bucket.is_none_or(|bucket| bucket.is_refusing());
            let breaker = if is_refusing { BreakerView::Open } else { BreakerView::Closed };
            let time = self.failure_time();
            match trouble.failed(kind, breaker, time) {
                GetVerdict::Again { after } => sleep(after).await,
                GetVerdict::Bytes => {
                    if let Some(objects) = self.quiet.more(Matter::Get, 1, time.now) {
                        warn!(object = ?object.object.object, objects, "an object could not be read, asking for bytes: {why}");
                    }
                    return self.report_failure(&object, kind).await;
                }
            }
        }
    }

    fn failure_time(&self) -> FailureTime {
        FailureTime { now: now().as_duration(), fallback_after: self.settings.wal.fallback_after }
    }

    /// One GET, given up after `patience`; what the store still does about it is counted there.
    async fn attempt(&self, object: &WantedObject, patience: Duration) -> Result<Vec<SliceBytes>, ReadFailure> {
        let unavailable = |why: &str| ReadFailure::Store(StoreError::Retry { why: why.to_owned() });
        let space = self.space().ok_or_else(|| unavailable("not registered"))?;
        let bucket = self.bucket(object.object.object.bucket).map_err(ReadFailure::Store)?;
        let sent_at = now();
        if let Admission::Refused { .. } = bucket.admit(sent_at.as_duration()) {
            return Err(unavailable("the bucket's breaker is open"));
        }
        let key = object.object.object.key(&space);
        // A damaged or missing object is no better the second time; why it is asked for again is decided above.
        let is_final = |error: &StoreError| !matches!(error, StoreError::Retry { .. } | StoreError::Unknown { .. });
        let asked =
            hedged(&bucket.get_hedge, || bucket.follower.get(&key, 0..u64::from(object.object.get_end)), is_final);
        let unanswered = |_| (Sent::Once, Err(StoreError::late(patience)));
        let (sent, result) = timeout(patience, asked).await.unwrap_or_else(unanswered);
        if sent == Sent::Twice {
            self.counters.hedged.with(&["get"]).increment();
        }
        let answered_at = now();
        match &result {
            Ok(_) | Err(StoreError::Missing | StoreError::OutOfRange { .. }) => bucket.works(),
            Err(_) => bucket.fails(),
        }
        let bytes: Bytes = result.map_err(ReadFailure::Store)?;
        self.counters.object_gets.increment();
        self.counters.get_micros.record_time(answered_at - sent_at);
        let wanted = |key: &PartitionKey| {
            object.wanted_of(key).map(|slice| Wanted { from: slice.stored, epoch: slice.leader_epoch })
        };
        let found = find_wanted(&object.object, &bytes, wanted).map_err(ReadFailure::Damaged)?;
        let opened = match found.expanded_bytes() {
            0 => found.open(),
            more => {
                object.place.grow_to(u64::from(object.object.get_end) + more);
                blocking(move || found.open()).await
            }
        };
        opened.map_err(ReadFailure::Damaged)
    }

    /// Short slices go first, so that a quiet partition's write does not wait behind a hot one's. Those of one partition keep their order.
    async fn hand_over(&self, object: &WantedObject, mut slices: Vec<SliceBytes>) {
        let long = slices.iter().filter(|slice| u64::from(slice.header.raw_length) >= LONG_SLICE_BYTES);
        let hot: BTreeSet<PartitionKey> = long.map(|slice| slice.header.key).collect();
        slices.sort_by_key(|slice| hot.contains(&slice.header.key));
        let mut by_shard: BTreeMap<usize, Vec<Replicated>> = BTreeMap::new();
        for slice in slices {
            let header = slice.header;
            let Some(wanted) = object.wanted_of(&header.key) else { continue };
            by_shard.entry(wanted.shard.index()).or_default().push(Replicated {
                key: header.key,
                generation: wanted.generation,
                leader_epoch: wanted.leader_epoch,
                what: ReplicatedBytes::Slice { object: object.object.object, header, bytes: slice.bytes },
            });
        }
        self.send(by_shard).await;
    }

    /// Only partitions that the leader named the object for lack what was in it; the others go on.
    async fn report_failure(&self, object: &WantedObject, failure: GetFailure) {
        let mut by_shard: BTreeMap<usize, Vec<Replicated>> = BTreeMap::new();
        let named = object.wanted.iter().filter(|wanted| wanted.named == Named::Yes);
        for WantedSlice { key, shard, generation, leader_epoch, .. } in named.copied() {
            let what = ReplicatedBytes::ObjectFailed { object: object.object.object, failure };
            let row = Replicated { key, generation, leader_epoch, what };
            by_shard.entry(shard.index()).or_default().push(row);
        }
        self.send(by_shard).await;
    }

    async fn send(&self, by_shard: BTreeMap<usize, Vec<Replicated>>) {
        for (shard, rows) in by_shard {
            let _ = self.shards[shard].send(RemoteWalMessage::Downloaded(rows)).await;
        }
    }
}
