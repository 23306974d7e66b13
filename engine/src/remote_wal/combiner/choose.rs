//! Which bucket the streams of a registration lie in (Rule: R13).
//!
//! Path: `begin_stream` → here: the bucket of the broker's zone; if it cannot be written for a while, another one → `open_streams`. Until
//! then followers get record bytes. The buckets that are only read are looked at too: each says which number it has.
//! Invariant: streams stay in their bucket; only the next registration chooses anew.

use std::rc::Rc;
use std::time::Duration;

use sakia_io::{half_by_chance, now, sleep, timeout};
use sakia_protocol::ids::Uuid;
use sakia_remote::StoreError;
use sakia_remote::key::{KeySpace, StreamId};
use sakia_remote::store::label::{Disagreement, agree};
use tracing::{error, warn};

use super::bucket::Bucket;
use super::{Combiner, Matter};

/// How long a broker that registers tries to write to the bucket of its own zone. After it the first one that can be written is
/// taken, until the next registration.
pub const OWN_BUCKET_WAIT: Duration = Duration::from_secs(5);

/// Longest of these pauses. Brokers that start while a bucket is overloaded must not keep it so; the way back takes no longer than this.
const CHOOSE_PAUSE_MAX: Duration = Duration::from_secs(2);

/// Pause before buckets are asked again, after none could be written; doubled each time.
const CHOOSE_PAUSE_MIN: Duration = Duration::from_millis(100);

/// How long a broker waits for a bucket to say which number it has.
const CHOOSE_ATTEMPT: Duration = Duration::from_secs(2);

impl Combiner {
    /// Looks until a bucket can be written, or another registration has begun.
    pub(crate) async fn choose_bucket(self: Rc<Self>, stream: StreamId, space: KeySpace, incarnation: Uuid) {
        let order: Vec<Rc<Bucket>> =
            self.settings.wal.write_order.iter().map(|number| self.buckets[usize::from(*number)].clone()).collect();
        let (began, mut pause) = (now(), CHOOSE_PAUSE_MIN);
        let chosen = 'chosen: loop {
            let tried = if now() - began < OWN_BUCKET_WAIT { 1 } else { order.len() };
            for bucket in &order[..tried] {
                let agreed = agree_in_time(bucket, &space).await;
                if self.registered.get() != Some(stream) {
                    return;
                }
                match agreed {
                    Ok(()) => break 'chosen bucket,
                    Err(why) => self.tell_unchosen(bucket, &why),
                }
            }
            sleep(half_by_chance(pause)).await;
            pause = (pause * 2).min(CHOOSE_PAUSE_MAX);
        };
        self.open_streams(chosen, stream, space.clone(), incarnation);
        for bucket in order.iter().filter(|bucket| bucket.number != chosen.number) {
            if let Err(why @ Disagreement::Number { .. }) = agree_in_time(bucket, &space).await {
                error!("{why}");
            }
        }
    }

    pub(crate) fn tell_unchosen(&self, bucket: &Bucket, why: &Disagreement) {
        if self.quiet.more(Matter::Choice, 1, now().as_duration()).is_some() {
            warn!(bucket = bucket.number, "no object can be written there yet: {why}");
        }
    }
}

async fn agree_in_time(bucket: &Bucket, space: &KeySpace) -> Result<(), Disagreement> {
    let unanswered = |_| Err(Disagreement::Store(StoreError::late(CHOOSE_ATTEMPT)));
    timeout(CHOOSE_ATTEMPT, agree(&*bucket.probe, space, bucket.number)).await.unwrap_or_else(unanswered)
}
