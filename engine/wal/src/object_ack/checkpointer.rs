//! Writes the checkpoints of the open sequenced stream (R21).
//!
//! A new leader reads every object that was written after the latest checkpoint, and one without a log also downloads
//! their records before it serves. Checkpoints therefore follow the traffic: a busy broker writes them more often.
//! An idle broker renews its latest checkpoint, because recovery takes a stream without one for lost (R16).

use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;

use sakia_io::sync::join::join_all;
use sakia_io::sync::notify::Notify;
use sakia_io::sync::select::either;
use sakia_io::{Instant, OneshotSender, TaskPriority, blocking, now, sleep, spawn, timeout};
use sakia_remote::limits::OBJECT_BYTES_MAX;
use sakia_remote::request::{CreateOnly, Put};
use sakia_remote::wal::object_ack::stream_checkpoint::encode;
use sakia_remote::{ObjectKey, StoreError};
use sakia_store::renewal::{RENEWAL_INTERVAL, RenewalTimer};
use tracing::debug;

use super::stream::{SequencedStream, StreamLocation, merge_log_states};
use crate::combiner::bucket::Bucket;
use crate::combiner::context::CombinerContext;
use crate::gc::{GcError, WalGc};
use crate::messages::{CheckpointLogStates, RemoteWalMessage};

/// The longest time between two checkpoints of a stream that is being written.
const CHECKPOINT_INTERVAL_MAX: Duration = Duration::from_secs(10);

/// The shortest such time, unless a takeover is waiting. Each checkpoint makes the shards encode producer state.
const CHECKPOINT_INTERVAL_MIN: Duration = Duration::from_millis(250);

/// How long a checkpoint outlives the next one, because a new leader may just have listed it.
const SUPERSEDED_RETENTION: Duration = Duration::from_secs(2);

/// Returns the longest time between two checkpoints. Only objects that a checkpoint covers are deleted, so a short
/// retention time needs equally frequent checkpoints.
pub(super) fn checkpoint_interval(context: &CombinerContext) -> Duration {
    CHECKPOINT_INTERVAL_MAX.min(context.config.wal.retention / 2)
}

pub(crate) struct Checkpointer {
    context: Rc<CombinerContext>,
    stream: Rc<SequencedStream>,
    /// The leaders that wait for the next checkpoint, at most one per partition.
    waiters: RefCell<Vec<OneshotSender<()>>>,
    has_waiters: Notify,
    /// The checkpoints to delete, oldest first, with the times at which they were superseded.
    superseded: RefCell<VecDeque<(Instant, Rc<Bucket>, ObjectKey)>>,
    renewal: RenewalTimer,
}

impl Checkpointer {
    pub fn new(context: Rc<CombinerContext>, stream: Rc<SequencedStream>) -> Rc<Self> {
        Rc::new(Self {
            context,
            stream,
            waiters: RefCell::default(),
            has_waiters: Notify::default(),
            superseded: RefCell::default(),
            renewal: RenewalTimer::new(RENEWAL_INTERVAL),
        })
    }

    /// Responds once a checkpoint covers all objects that have been published, or has failed.
    pub fn request(&self, reply: OneshotSender<()>) {
        let mut waiters = self.waiters.borrow_mut();
        waiters.retain(|waiter| !waiter.is_closed());
        waiters.push(reply);
        self.has_waiters.notify();
    }

    pub async fn run(self: Rc<Self>, gc: Rc<WalGc>) {
        let interval = checkpoint_interval(&self.context);
        let _renewals = spawn(TaskPriority::Background, self.clone().run_renewal_loop());
        let mut has_failed = false;
        loop {
            let is_due = async {
                sleep(CHECKPOINT_INTERVAL_MIN).await;
                self.stream.wait_for_checkpoint_backlog().await;
            };
            let _ = timeout(interval, either(is_due, self.has_waiters.wait())).await;
            let waiters = self.waiters.take();
            let result = self.write_checkpoint(has_failed).await;
            has_failed = result.is_err();
            if let Err(error) = result {
                gc.log_failure(&error.into());
            }
            for waiter in waiters {
                let _ = waiter.send(());
            }
            self.delete_superseded().await;
        }
    }

    async fn write_checkpoint(&self, follows_failure: bool) -> Result<(), StoreError> {
        // The objects are counted before the states are collected. If a state is out of date because its log has
        // records in flight, their object is then not covered, and another checkpoint follows.
        let Some(mut checkpoint) = self.stream.pending_checkpoint() else { return Ok(()) };
        let Some(reported) = self.collect_log_states().await else { return Ok(()) };
        let mut contents = std::mem::take(&mut checkpoint.contents);
        contents.logs = self.stream.update_log_states(reported);
        if follows_failure {
            // A slow link may never upload a large checkpoint in time, and garbage collection depends on checkpoints.
            merge_log_states(&mut contents.logs, CheckpointLogStates::new(), OBJECT_BYTES_MAX);
        }
        let StreamLocation { bucket, space, id, .. } = &checkpoint.location;
        let bytes = blocking(move || encode(&contents)).await;
        let length = bytes.len();
        checkpoint.location.put_checkpoint(checkpoint.covers, bytes).await?;
        self.stream.mark_checkpointed(&checkpoint, length);
        self.renewal.restart(RENEWAL_INTERVAL);
        self.superseded.borrow_mut().push_back((now(), bucket.clone(), space.checkpoint(*id, checkpoint.previous)));
        Ok(())
    }

    /// Keeps a lifecycle rule from expiring the latest checkpoint. This is a separate task, so that it never delays a
    /// checkpoint that a takeover is waiting for.
    async fn run_renewal_loop(self: Rc<Self>) {
        loop {
            sleep(CHECKPOINT_INTERVAL_MAX).await;
            if self.renewal.is_due()
                && let Some(location) = self.stream.checkpointed_location()
                && location.bucket.handle.is_owned()
            {
                self.renewal.restart(RENEWAL_INTERVAL);
                if let Err(error) = renew_checkpoint(&location).await {
                    debug!(stream = location.prefix(), %error, "failed to renew a WAL checkpoint; retrying later");
                }
            }
        }
    }

    /// Returns `None` if a shard does not respond, because the broker is shutting down.
    async fn collect_log_states(&self) -> Option<CheckpointLogStates> {
        let requests =
            self.context.shards.iter().map(|shard| shard.request(|reply| RemoteWalMessage::LogStates { reply }));
        let mut reported = CheckpointLogStates::new();
        for states in join_all(requests).await {
            reported.extend(states?);
        }
        Some(reported)
    }

    async fn delete_superseded(&self) {
        let pop = || self.superseded.borrow_mut().pop_front_if(|(at, ..)| now() - *at >= SUPERSEDED_RETENTION);
        while let Some((_, bucket, key)) = pop() {
            // A failure is harmless, because readers use the latest checkpoint.
            let _ = bucket.gc_store.delete(vec![key]).await;
        }
    }
}

/// Replaces the latest checkpoint of a stream with the same contents. They are read from the bucket, because a bucket
/// that has lost the stream must not get a checkpoint that makes its objects look collected.
async fn renew_checkpoint(location: &StreamLocation) -> Result<(), GcError> {
    let Some((covers, checkpoint)) = location.find_latest_checkpoint().await? else { return Ok(()) };
    let key = location.space.checkpoint(location.id, covers);
    let bytes = blocking(move || encode(&checkpoint)).await;
    Ok(location.bucket.gc_store.put(Put { key, parts: vec![bytes], create_only: CreateOnly::No }).await?)
}
