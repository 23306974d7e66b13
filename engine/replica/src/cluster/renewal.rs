//! Obtains a new broker epoch without restarting the process.
//!
//! The broker needs a new epoch in three cases:
//!
//! - Its sequenced WAL stream has been fenced. Object keys contain the broker epoch, so a new stream needs a new one
//!   (R13).
//! - The log directory of a leader with an open WAL epoch has failed (R15).
//! - A log is missing data that the controller believes it has (R3).
//!
//! A renewal works like a controlled shutdown. The shards stop accepting produce requests until their followers have
//! caught up, heartbeats request a shutdown, and the controller moves leadership away. The broker then registers with a
//! new incarnation ID, and the combiner starts a new stream.
//!
//! The process keeps everything that it appended, so the new registration reports the retired epoch as cleanly shut
//! down (R3). After a log loss it reports an unclean restart instead, and the shards repair their logs only after the
//! controller has accepted it. If the process exits before that, the next process detects the same loss.

use std::rc::Rc;
use std::time::Duration;

use sakia_io::{Sender, now, oneshot, sleep, timeout};
use tracing::{info, warn};

use super::context::ClusterContext;
use super::lifecycle::{BrokerLifecycle, CONTROLLED_SHUTDOWN_TIMEOUT};
use super::messages::ClusterUpdate;
use super::placement::HandoffLock;

/// The minimum interval between two renewals, each of which moves all of the broker's leaderships away (R13).
///
/// It must not grow with repeated renewals. While the broker waits, it acknowledges nothing with
/// `remote.wal.ack=object`, and no other replica takes over.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(10);

/// How long the broker waits for its followers to catch up before it releases leadership. This is longer than typical
/// values of `remote.wal.fallback.after.ms`. After the timeout, records produced with `acks=1` that only this broker
/// has are lost to the next leader.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// Retires the current broker epoch whenever a renewal is requested, until the task is dropped.
pub(super) async fn run(context: Rc<ClusterContext>, lifecycle: Rc<BrokerLifecycle>) {
    let broker = context.broker_id();
    let mut earliest = now();
    loop {
        lifecycle.wait_for_renewal_request().await;
        let delay = earliest - now();
        if !delay.is_zero() {
            warn!(
                %broker, ?delay,
                "delaying the renewal of the broker epoch; until then, followers use direct replication and \
                 writes with remote.wal.ack=object wait"
            );
            sleep(delay).await;
        }
        // If the registration is lost at this point and later regains its epoch, the lifecycle repeats the request.
        if let Some(epoch) = context.registration.get().epoch_to_renew()
            && !lifecycle.is_stopping()
        {
            earliest = now() + RENEWAL_INTERVAL;
            info!(%broker, %epoch, "moving partition leadership away to obtain a new broker epoch");
            pause_and_drain(&context.shards, &context.handoff_lock).await;
            lifecycle.begin_retiring(epoch);
            if timeout(CONTROLLED_SHUTDOWN_TIMEOUT, lifecycle.wait_until_retired(epoch)).await.is_err() {
                warn!(
                    %broker, %epoch,
                    "the controller has not retired the broker epoch yet; resuming produce requests"
                );
            }
            // Partitions that are still led here must accept records, however long the controller takes.
            for shard in context.shards.iter() {
                let _ = shard.send(ClusterUpdate::Resume).await;
            }
        }
    }
}

/// Stops all shards from accepting produce requests and waits up to two seconds for their followers to catch up, so
/// that the next leaders have the records that were produced with `acks=1`.
pub async fn pause_and_drain(shards: &[Sender<ClusterUpdate>], handoff_lock: &HandoffLock) {
    let mut receivers = Vec::new();
    let drained = timeout(DRAIN_TIMEOUT, async {
        let no_handoff = handoff_lock.prevent_handoff().await;
        for shard in shards {
            let (reply, receiver) = oneshot();
            if shard.send(ClusterUpdate::PauseAndDrain { reply }).await.is_ok() {
                receivers.push(receiver);
            }
        }
        drop(no_handoff);
        for receiver in receivers {
            let _ = receiver.await;
        }
    });
    if drained.await.is_err() {
        warn!(
            timeout = ?DRAIN_TIMEOUT,
            "followers did not catch up, or relayed requests did not finish, before the leadership transfer; records \
             produced with acks=1 may be lost"
        );
    }
}
