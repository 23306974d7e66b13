//! What a shard wants to tell other threads, collected over a turn and sent in batches.
//!
//! Path: from partitions (down here) to the combiner and the fetchers. A partition never waits for another thread: it leaves
//! its message here and goes on.
//!
//! Invariant: a message that finds its mailbox full stays and is sent with the next turn; nothing is lost. What waits is
//! bounded: ready ranges by the memory of the tails; of a followed partition only the newest word is kept.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use sakia_config::WalSettings;
use sakia_io::sync::notify::Wake;
use sakia_io::{Moment, Sender, TrySendError, now, sleep};
use sakia_protocol::ids::{BrokerId, PartitionKey};
use sakia_remote::pack::ReadyRange;

use crate::partition::messages::{FetcherMessage, FetcherUpdate};
use crate::placement::Placement;
use crate::remote_wal::messages::{CombinerMessage, LentRanges};

/// How long a shard waits before it offers its messages again to a mailbox that was full.
pub const LEND_RETRY: Duration = Duration::from_millis(50);

/// The outbox of one shard.
pub struct Outbox {
    combiner: Option<Sender<CombinerMessage>>,
    /// The fetcher managers of all shards, by shard number.
    fetcher_shards: Arc<[Sender<FetcherUpdate>]>,
    placement: Placement,
    ready: Lent,
    gapless: Lent,
    /// How long the combiner needs no waking after it was: it looks again by itself when an object is due.
    looks_after: Duration,
    /// It is woken for so many bytes before that: they may fill an object.
    fills: usize,
    fetchers: RefCell<BTreeMap<(BrokerId, About), FetcherMessage>>,
    wake: Wake,
}

/// Ranges that are lent to the combiner, and what it knows of them.
#[derive(Default)]
struct Lent {
    ranges: RefCell<Vec<ReadyRange>>,
    /// When it was woken for them last.
    woken_at: Cell<Option<Moment>>,
    /// Bytes that were left for it since.
    left: Cell<usize>,
}

/// What a message to a fetcher is about. A newer one about the same replaces it: generations grow, so the last word of a
/// partition says all of the earlier ones. Sessions come after partitions: a new one begins from the ends told before.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum About {
    Partition(PartitionKey),
    Session,
}

impl Outbox {
    /// An empty outbox.
    #[must_use]
    pub fn new(
        combiner: Option<Sender<CombinerMessage>>,
        fetcher_shards: Arc<[Sender<FetcherUpdate>]>,
        placement: Placement,
        wal: &WalSettings,
    ) -> Rc<Self> {
        let fills = wal.upload_bytes / placement.shard_count();
        Rc::new(Self {
            combiner,
            fetcher_shards,
            placement,
            ready: Lent::default(),
            gapless: Lent::default(),
            looks_after: wal.interval / 4 * 3,
            fills,
            fetchers: RefCell::default(),
            wake: Wake::default(),
        })
    }

    /// Whether there is a combiner to lend to.
    #[must_use]
    pub fn has_combiner(&self) -> bool {
        self.combiner.is_some()
    }

    /// Lends bytes to the combiner.
    pub fn lend(&self, range: ReadyRange) {
        self.ready.ranges.borrow_mut().push(range);
        self.wake.wake();
    }

    /// Lends bytes to the combiner that must reach the bucket, in this order (R18).
    pub fn lend_gapless(&self, range: ReadyRange) {
        self.gapless.ranges.borrow_mut().push(range);
        self.wake.wake();
    }

    /// Tells the fetcher of a leader.
    pub fn tell_fetcher(&self, leader: BrokerId, message: FetcherMessage) {
        let about = match &message {
            FetcherMessage::Follow(followed) => About::Partition(followed.key),
            FetcherMessage::Unfollow { key, .. } => About::Partition(*key),
            FetcherMessage::NewSession => About::Session,
        };
        self.fetchers.borrow_mut().insert((leader, about), message);
        self.wake.wake();
    }

    /// Sends what partitions left here, once per turn, for ever.
    pub async fn run(self: Rc<Self>) {
        loop {
            self.wake.wait().await;
            let ready = self.send_ranges(&self.ready, CombinerMessage::Ready);
            let full = !ready | !self.send_ranges(&self.gapless, CombinerMessage::Gapless) | !self.send_fetchers();
            if full {
                sleep(LEND_RETRY).await;
                self.wake.wake();
            }
        }
    }

    /// `false` if the mailbox was full and the ranges stayed. The combiner is woken for the first of a window, and for what may fill an
    /// object; the others it finds when that is due.
    fn send_ranges(&self, lent: &Lent, message: fn(LentRanges) -> CombinerMessage) -> bool {
        let (ranges, at) = (lent.ranges.take(), now());
        let Some(combiner) = self.combiner.as_ref().filter(|_| !ranges.is_empty()) else { return true };
        let left = lent.left.get() + ranges.iter().map(|range| range.bytes.len()).sum::<usize>();
        let looks_soon = lent.woken_at.get().is_some_and(|woken_at| at - woken_at < self.looks_after);
        let message = message(LentRanges { ranges, at: at.as_duration() });
        let is_left = looks_soon && left < self.fills;
        let sent = if is_left { combiner.try_leave(message) } else { combiner.try_send(message) };
        if let Err(TrySendError::Full(CombinerMessage::Ready(back) | CombinerMessage::Gapless(back))) = sent {
            let mut ranges = back.ranges;
            ranges.append(&mut lent.ranges.borrow_mut());
            lent.ranges.replace(ranges);
            return false;
        }
        let is_late = || lent.woken_at.get().is_some_and(|woken_at| now() - woken_at >= self.looks_after);
        if is_left && !is_late() {
            lent.left.set(left);
            return true;
        }
        if is_left {
            // This thread was held up: the combiner may have looked just before.
            combiner.rouse();
        }
        lent.left.set(0);
        lent.woken_at.set(Some(at));
        true
    }

    fn send_fetchers(&self) -> bool {
        let messages = self.fetchers.take();
        let mut kept = BTreeMap::new();
        for ((leader, about), message) in messages {
            let shard = &self.fetcher_shards[self.placement.fetcher(leader).index()];
            let message = FetcherUpdate { leader, message };
            if let Err(TrySendError::Full(FetcherUpdate { leader, message })) = shard.try_send(message) {
                kept.insert((leader, about), message);
            }
        }
        let sent_all = kept.is_empty();
        self.fetchers.replace(kept);
        sent_all
    }
}
