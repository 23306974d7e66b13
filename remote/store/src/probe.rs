//! Checks at startup that a bucket supports the operations that the remote WAL needs, and measures its latency.
//!
//! Each missing capability is reported with advice for the operator. In particular, a store that ignores create-only
//! writes or does not apply them atomically would let two writers use the same key, which must be detected before a
//! real race occurs.
//!
//! A probe takes four PUTs, four GETs, one LIST and one DELETE, on objects smaller than 200 bytes.

use std::time::Duration;

use bytes::Bytes;
use sakia_io::now;
use sakia_io::sync::join::join_all;
use sakia_remote::key::ObjectKey;
use sakia_remote::request::{CreateOnly, Put, StoreError};
use usize_cast::{FromUsize, IntoUsize};

use super::ObjectStore;

/// The byte range used to test range reads.
const PROBE_RANGE: std::ops::Range<u64> = 7..19;

/// The measured request latencies for one small object.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ProbeLatency {
    /// The latency of a create-only PUT.
    pub put: Duration,
    pub get: Duration,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ProbeReport {
    pub latency: ProbeLatency,
    pub missing: Vec<MissingCapability>,
}

/// A required capability that a store does not provide. The message includes advice for the operator.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MissingCapability {
    #[error(
        "the store overwrites existing objects on create-only writes, so two processes with the same node.id \
             could write to the same key; use a store that supports conditional writes (If-None-Match)"
    )]
    CreateOnly,
    /// Two concurrent create-only PUTs of the same key did not have exactly one winner.
    #[error(
        "the store accepted {winners} of two concurrent create-only writes to one key, so two processes with \
             the same node.id could write to the same key; use a store with atomic conditional writes"
    )]
    AtomicCreate {
        /// The number of PUTs that succeeded or took effect.
        winners: usize,
    },
    #[error("the store returned different bytes than were written; use a different store")]
    Integrity,
    #[error(
        "the store does not support range reads ({reason}), so followers will fetch records directly from the \
             leader; use a store that supports them, or a proxy that forwards the Range header"
    )]
    RangeGet { reason: String },
    #[error(
        "the store does not list newly written objects ({reason}), so objects of earlier broker epochs will not \
             be deleted and a leader cannot recover lost records; grant permission to list the bucket"
    )]
    List { reason: String },
    #[error(
        "the store does not delete objects ({reason}), so storage costs will grow without bound; grant \
             permission to delete"
    )]
    Delete { reason: String },
}

/// A request failure that prevented the probe from completing.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{step}: {error}")]
pub struct ProbeError {
    pub step: &'static str,
    pub error: StoreError,
}

/// Probes the store with temporary objects under the unused prefix `key`, and deletes them afterwards.
///
/// # Errors
/// [`ProbeError`] if the store is unreachable, is not writable or fails during the probe. The failure may be transient.
pub async fn probe(store: &dyn ObjectStore, key: &ObjectKey) -> Result<ProbeReport, ProbeError> {
    let name = |part: &str| ObjectKey::new(&format!("{key}/{part}"));
    let alone = name("alone");
    let raced = name("raced");
    let body = Bytes::from(format!("sakia bucket probe {key}"));
    let put = create(&alone, &body);
    let mut missing = Vec::new();
    let started = now();
    store.put(put.clone()).await.map_err(failed("put"))?;
    let put_done = now();
    let read = store.get(&alone, 0..length(&body)).await.map_err(failed("get"))?;
    let latency = ProbeLatency { put: put_done - started, get: now() - put_done };
    if read == body {
        missing.extend(probe_range_get(store, &alone, &body).await?);
    } else {
        missing.push(MissingCapability::Integrity);
    }
    match store.put(put).await {
        Err(StoreError::AlreadyExists | StoreError::Conflict) => {
            missing.extend(probe_atomic_create(store, &raced).await?)
        }
        Ok(()) => missing.push(MissingCapability::CreateOnly),
        Err(error) => return Err(ProbeError { step: "second put", error }),
    }
    missing.extend(probe_list(store, key, &alone).await?);
    missing.extend(probe_delete(store, vec![alone, raced]).await?);
    Ok(ProbeReport { latency, missing })
}

fn create(key: &ObjectKey, body: &Bytes) -> Put {
    Put { key: key.clone(), parts: vec![body.clone()], create_only: CreateOnly::Yes }
}

fn failed(step: &'static str) -> impl Fn(StoreError) -> ProbeError {
    move |error| ProbeError { step, error }
}

fn length(bytes: &Bytes) -> u64 {
    u64::from_usize(bytes.len())
}

/// Returns the message of a permanent error, which indicates a missing capability. A transient error fails the probe
/// instead.
fn permanent_reason(step: &'static str, error: StoreError) -> Result<String, ProbeError> {
    match error {
        StoreError::Transient { .. } | StoreError::Unknown { .. } | StoreError::Conflict => {
            Err(ProbeError { step, error })
        }
        _ => Ok(error.to_string()),
    }
}

async fn probe_range_get(
    store: &dyn ObjectStore,
    key: &ObjectKey,
    body: &Bytes,
) -> Result<Option<MissingCapability>, ProbeError> {
    let reason = match store.get(key, PROBE_RANGE).await {
        Ok(part) if part == body[PROBE_RANGE.start.into_usize()..PROBE_RANGE.end.into_usize()] => return Ok(None),
        Ok(part) => format!("received {} bytes that do not match the range", part.len()),
        Err(error) => permanent_reason("range get", error)?,
    };
    Ok(Some(MissingCapability::RangeGet { reason }))
}

/// Tests atomicity with two concurrent create-only PUTs of the same key.
async fn probe_atomic_create(
    store: &dyn ObjectStore,
    key: &ObjectKey,
) -> Result<Option<MissingCapability>, ProbeError> {
    let bodies =
        [Bytes::from_static(b"sakia bucket probe, racer 0"), Bytes::from_static(b"sakia bucket probe, racer 1")];
    let outcomes = join_all(bodies.iter().map(|body| store.put(create(key, body)))).await;
    let mut winners = Vec::new();
    for (body, outcome) in bodies.into_iter().zip(outcomes) {
        match outcome {
            Ok(()) => winners.push(body),
            Err(StoreError::AlreadyExists | StoreError::Conflict) => {}
            Err(error) => return Err(ProbeError { step: "concurrent put", error }),
        }
    }
    let [winner] = &winners[..] else { return Ok(Some(MissingCapability::AtomicCreate { winners: winners.len() })) };
    let stored = store.get(key, 0..length(winner)).await.map_err(failed("get after concurrent put"))?;
    // If the bytes differ, the losing PUT took effect although it reported failure.
    Ok((stored != winner).then_some(MissingCapability::AtomicCreate { winners: 2 }))
}

async fn probe_list(
    store: &dyn ObjectStore,
    key: &ObjectKey,
    written: &ObjectKey,
) -> Result<Option<MissingCapability>, ProbeError> {
    let reason = match store.list(&format!("{key}/"), None).await {
        Ok(page) if page.objects.iter().any(|object| object.key == *written) => return Ok(None),
        Ok(page) => format!("listed {} keys without the new one", page.objects.len()),
        Err(error) => permanent_reason("list", error)?,
    };
    Ok(Some(MissingCapability::List { reason }))
}

async fn probe_delete(store: &dyn ObjectStore, keys: Vec<ObjectKey>) -> Result<Option<MissingCapability>, ProbeError> {
    let first = keys[0].clone();
    if let Err(error) = store.delete(keys).await {
        return Ok(Some(MissingCapability::Delete { reason: permanent_reason("delete", error)? }));
    }
    match store.get(&first, 0..1).await {
        Err(StoreError::NotFound) => Ok(None),
        Ok(_) => Ok(Some(MissingCapability::Delete { reason: "the object still exists".to_owned() })),
        Err(error) => Err(ProbeError { step: "get after delete", error }),
    }
}
