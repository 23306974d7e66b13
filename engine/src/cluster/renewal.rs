//! A new registration of a process that goes on: the object stream of the present one is over, and object names hold the broker
//! epoch (R13); or a log turned out to lack what the controller believes it to hold (R3).
//!
//! Path: the combiner's `StreamOver`, a shard's `LogLost` → followers get everything, so that acks=1 loses nothing → heartbeats ask for leave, as
//! before a stop → the session ends → `session` registers a new incarnation → the combiner begins its stream.
//!
//! Invariant: the registration that is given up was left cleanly, and the process with all it has appended goes on; so the
//! next one names it as stopped cleanly (R3), except after a loss: then it claims nothing, and shards repair their logs only
//! once it was taken. A process that ends before finds its logs as they were, and the loss again.

use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use sakia_io::{Moment, Sender, now, oneshot, random_bytes, sleep, timeout};
use sakia_protocol::ids::{BrokerEpoch, Uuid};
use tracing::{info, warn};

use super::Broker;
use crate::cluster::messages::ClusterUpdate;
use crate::cluster::session::SHUTDOWN_MAX;

/// Longest such pause; after as long without one the next comes at once. Meanwhile followers get record bytes.
const RENEWAL_PAUSE_MAX: Duration = Duration::from_mins(10);

/// Shortest pause between two registrations that one process gives up by itself (R13). It doubles with each further one.
const RENEWAL_PAUSE_MIN: Duration = Duration::from_secs(10);

/// How long a stopping broker waits until its followers have everything: longer than `remote.wal.fallback.after.ms` usually
/// is. After it the broker stops all the same; what only it stored (acks=1) is then lost to the next leader.
const HAND_OVER_LIMIT: Duration = Duration::from_secs(2);

/// How often a process may register anew: every time all it leads moves away and comes back.
#[derive(Default)]
struct Pace {
    last: Option<Moment>,
    pause: Duration,
}

impl Pace {
    /// How long the next one has to wait.
    fn wait(&self, now: Moment) -> Duration {
        let from = self.last.map(|last| (last + self.pause).as_duration());
        from.map_or(Duration::ZERO, |from| from.saturating_sub(now.as_duration()))
    }

    /// One begins. The next pause is twice as long, or the shortest again after a long time without any.
    fn begins(&mut self, now: Moment) {
        let quiet = self.last.is_none_or(|last| now - last >= RENEWAL_PAUSE_MAX);
        self.pause = if quiet { RENEWAL_PAUSE_MIN } else { (self.pause * 2).min(RENEWAL_PAUSE_MAX) };
        self.last = Some(now);
    }
}

impl Broker {
    /// This registration is to be given up: its stream is over.
    pub(super) fn give_up(&self, epoch: BrokerEpoch) {
        self.over.set(Some(epoch));
        self.renewal.wake();
    }

    /// Rule: R3. This registration was taken for a clean return, and a log is not what it was.
    pub(super) fn log_lost(&self, epoch: BrokerEpoch) {
        let is_known = self.unclean_from.load(Ordering::Acquire) <= epoch.get() || self.in_doubt.get();
        // Whoever tells of another registration will tell again of this one.
        if !is_known && self.registration.get() == Some(epoch) {
            self.in_doubt.set(true);
            self.give_up(epoch);
        }
    }

    /// A registration was taken that claimed nothing.
    pub(super) fn doubt_is_told(&self, epoch: BrokerEpoch) {
        self.unclean_from.store(epoch.get(), Ordering::Release);
        self.in_doubt.set(false);
    }

    /// Whether this registration is being given up.
    pub(super) fn is_leaving(&self, epoch: BrokerEpoch) -> bool {
        self.leaving.get() == Some(epoch)
    }

    /// The controller let this registration go: the next one is of a new incarnation, else it would get the same epoch.
    pub(super) fn gave_up(&self, epoch: BrokerEpoch) {
        info!(broker = %self.settings.node_id, %epoch, "this registration is given up, the broker registers anew");
        self.left_epoch.set(Some(epoch));
        self.incarnation.set(Uuid::from_bytes(random_bytes()));
        self.registration.set(None);
        self.left.wake();
    }

    /// Registers anew whenever the present registration is to be given up, for ever.
    pub(super) async fn renew_registrations(self: Rc<Self>) {
        let mut pace = Pace::default();
        loop {
            self.renewal.wait().await;
            let pause = pace.wait(now());
            if !pause.is_zero() {
                let seconds = pause.as_secs();
                warn!(broker = %self.settings.node_id, seconds, "a pause before the broker registers anew; followers get record bytes meanwhile");
                sleep(pause).await;
            }
            // A registration that was lost meanwhile and came back with its epoch wakes this task again.
            let over = self.over.get().filter(|over| self.registration.get() == Some(*over));
            if let Some(epoch) = over.filter(|_| !self.stopping.get()) {
                pace.begins(now());
                self.leave(epoch).await;
            }
        }
    }

    async fn leave(&self, epoch: BrokerEpoch) {
        hand_over(&self.shards).await;
        self.leaving.set(Some(epoch));
        self.session_wake.wake();
        let gone = async {
            while self.registration.get() == Some(epoch) {
                self.left.wait().await;
            }
        };
        if timeout(SHUTDOWN_MAX, gone).await.is_err() {
            warn!(broker = %self.settings.node_id, "the controller has not let this registration go yet");
        }
        // What is still led here is served, however long the controller takes.
        for shard in self.shards.iter() {
            let _ = shard.send(ClusterUpdate::Resume).await;
        }
    }
}

/// Nothing more is appended, and followers get everything that was: whoever leads next has what acks=1 acknowledged.
pub async fn hand_over(shards: &[Sender<ClusterUpdate>]) {
    let mut answers = Vec::new();
    let asked = timeout(HAND_OVER_LIMIT, async {
        for shard in shards {
            let (reply, answer) = oneshot();
            if shard.send(ClusterUpdate::HandOver { reply }).await.is_ok() {
                answers.push(answer);
            }
        }
        for answer in answers {
            let _ = answer.await;
        }
    });
    if asked.await.is_err() {
        warn!("followers did not get everything in time; records that only this broker acknowledged may be lost");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn renewals_come_at_once_then_ever_rarer_and_at_once_again_after_a_quiet_time() {
        let at = |seconds: u64| Moment::from_duration(Duration::from_secs(seconds));
        let mut pace = Pace::default();
        assert_eq!(pace.wait(at(5)), Duration::ZERO);
        let mut now = at(5);
        let mut waits = Vec::new();
        for _ in 0..9 {
            pace.begins(now);
            waits.push(pace.wait(now).as_secs());
            now = now + pace.wait(now);
        }
        assert_eq!(waits, [10, 20, 40, 80, 160, 320, 600, 10, 20], "the longest pause counts as quiet");
    }
}
