//! Uploads a WAL object with a create-only PUT, retrying until the outcome is known (R13).
//!
//! Every attempt sends the same bytes and may be hedged. Conflicts (409) and unknown outcomes are retried. If the key
//! already exists (412), the stored head is read back. An identical head means that an earlier attempt succeeded, and
//! anything else means that another writer has fenced the stream.
//!
//! If the future is dropped, the outcome is unknown and the object may still appear later.

use std::cell::RefCell;
use std::time::Duration;

use sakia_io::{now, random_u64, sleep};
use sakia_remote::request::StoreError;
use sakia_remote::wal::frozen::FrozenObject;
use sakia_remote::wal::object::{ObjectId, read_head};
use sakia_remote::wal::object_ack::seal::SEAL_LENGTH;

use super::ObjectStore;
use super::corruption::CorruptionCheck;
use super::hedge::HedgePolicy;
use super::hedged::{HedgeOutcome, hedged};
use super::retry::StoreRetry;

/// How a successful upload was confirmed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PutOutcome {
    /// A PUT returned success.
    Created,
    /// The object already existed, created by an earlier or hedged attempt of this upload.
    AlreadyCreated,
}

/// The reason why an upload failed or could not be confirmed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PutError {
    /// Another writer holds the key. The stream has ended and the broker must register again.
    #[error("fenced: key {key} already contains {found}")]
    Fenced {
        key: String,
        /// What the other writer stored under the key.
        found: ConflictingObject,
    },
    /// The retry policy was exhausted. The object may or may not exist, so its key must never be reused for different
    /// bytes.
    #[error("upload outcome is unknown after {attempts} attempts: {last}")]
    RetriesExhausted { attempts: u32, last: StoreError },
}

/// The object that another writer has stored under the key of an upload.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ConflictingObject {
    /// A valid WAL object with a different object ID.
    Object(ObjectId),
    /// A seal written by the broker that has taken over leadership.
    Seal,
    /// Data that is neither a WAL object nor a seal.
    Foreign,
}

impl std::fmt::Display for ConflictingObject {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Object(id) => write!(f, "object {id}"),
            Self::Seal => f.write_str("a seal written by a new leader"),
            Self::Foreign => f.write_str("an unrecognized object"),
        }
    }
}

/// The reason for an additional PUT of the same object.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ResendReason {
    /// The previous attempt is slow.
    Hedged,
    /// The store throttled the previous attempt.
    Throttled,
    /// The previous attempt failed for another reason.
    Retried,
}

/// An existing key decides the upload, because reading the object reveals its owner regardless of the other attempt's
/// result.
fn is_already_exists(error: &StoreError) -> bool {
    *error == StoreError::AlreadyExists
}

/// Uploads `object`, and starts no retry after `retry_for`. Calls `on_resend` for every PUT after the first.
///
/// # Errors
/// [`PutError::Fenced`] if another writer holds the key, or [`PutError::RetriesExhausted`] if the outcome is still
/// unknown after the last attempt.
pub async fn put_with_retry(
    store: &dyn ObjectStore,
    object: &FrozenObject,
    retry_for: Duration,
    hedge: &RefCell<HedgePolicy>,
    on_resend: impl Fn(ResendReason),
) -> Result<PutOutcome, PutError> {
    let mut retry = StoreRetry::until(now().as_duration() + retry_for);
    loop {
        let request = || store.put(object.put());
        let (sent, outcome) = hedged(hedge, request, is_already_exists).await;
        if sent == HedgeOutcome::Twice {
            on_resend(ResendReason::Hedged);
        }
        let outcome = match outcome {
            Ok(()) => return Ok(PutOutcome::Created),
            Err(StoreError::AlreadyExists) => read_owner(store, object).await,
            Err(error) => Err(error),
        };
        match outcome {
            Ok(Owner::Own) => return Ok(PutOutcome::AlreadyCreated),
            Ok(Owner::Other(found)) => return Err(PutError::Fenced { key: object.key().to_string(), found }),
            Err(error) => match retry.failed(&error, now().as_duration(), random_u64()) {
                Some(delay) => {
                    sleep(delay).await;
                    let is_throttled = matches!(error, StoreError::Transient { .. });
                    on_resend(if is_throttled { ResendReason::Throttled } else { ResendReason::Retried });
                }
                None => {
                    return Err(PutError::RetriesExhausted { attempts: retry.failures(), last: error });
                }
            },
        }
    }
}

enum Owner {
    Own,
    Other(ConflictingObject),
}

/// Reads the head stored under the object's key to determine who wrote it. An error means that the owner is still
/// unknown.
async fn read_owner(store: &dyn ObjectStore, object: &FrozenObject) -> Result<Owner, StoreError> {
    let mut corruption = CorruptionCheck::default();
    let found = loop {
        match store.get(object.key(), 0..u64::from(object.reference().head_length())).await {
            Ok(bytes) if read_head(&bytes).is_err() && !corruption.confirm(&bytes)? => {}
            found => break found,
        }
    };
    match found {
        // The head contains the random object ID and the length, so an identical head identifies our object.
        Ok(bytes) if bytes == *object.head() => Ok(Owner::Own),
        Ok(bytes) => {
            let found = read_head(&bytes)
                .map_or(ConflictingObject::Foreign, |head| ConflictingObject::Object(head.object_id()));
            Ok(Owner::Other(found))
        }
        // The stored object is shorter than our head, so it cannot be ours.
        Err(StoreError::OutOfRange { length: Some(SEAL_LENGTH), .. }) => Ok(Owner::Other(ConflictingObject::Seal)),
        Err(StoreError::OutOfRange { .. }) => Ok(Owner::Other(ConflictingObject::Foreign)),
        // The object was deleted between the PUT and the GET. The next PUT will create it.
        Err(StoreError::NotFound) => {
            Err(StoreError::Transient { reason: "object was deleted after a 412 response".to_owned() })
        }
        Err(error) => Err(error),
    }
}
