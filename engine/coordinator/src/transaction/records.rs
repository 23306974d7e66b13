//! The records of `__transaction_state`. They use Kafka's formats, so that Kafka's tools can read them.
//!
//! Integers are big-endian, and both key and value start with their version:
//! ```text
//! key 0       version i16 · transactional id string
//! value 0, 1  version i16 · producer id i64 · producer epoch i16 · timeout i32 · state i8 ·
//!             topics: count i32 or null, each { name string · partitions []i32 } · update time i64 · start time i64 ·
//!             [1+] tags: 0 previous producer id i64 · 1 next producer id i64 · 2 transaction version i16
//! ```
//! Sakia writes version 1, which has the compact form. Other key versions are skipped. A null value is a tombstone.

use bytes::Bytes;
use sakia_protocol::codec::{Encode, Form, Reader, Tagged, WireError, Writer};
use sakia_protocol::ids::{ProducerEpoch, ProducerId};
use sakia_protocol::transaction::{TransactionVersion, TxnProducer};

use super::metadata::{TransactionMetadata, TransactionPartitions, TransactionState};
use crate::{CoordinatorRecord, RecordError};

const KEY_VERSION: i16 = 0;
const VALUE_VERSION: i16 = 1;

const PREVIOUS_PRODUCER_ID_TAG: u32 = 0;
const NEXT_PRODUCER_ID_TAG: u32 = 1;
const TRANSACTION_VERSION_TAG: u32 = 2;

/// The level of the feature `transaction.version` that selects [`TransactionVersion::V2`].
const V2_FEATURE_LEVEL: i16 = 2;

/// A record of `__transaction_state`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TransactionRecord {
    pub transactional_id: String,
    /// The state of the ID, or `None` for a tombstone.
    pub metadata: Option<TransactionMetadata>,
}

impl TransactionRecord {
    /// Decodes a record. Returns `None` if the key has an unknown version.
    ///
    /// # Errors
    /// A [`RecordError`] if the record is corrupt or its value has an unsupported version.
    pub fn decode(key: &Bytes, value: Option<&Bytes>) -> Result<Option<Self>, RecordError> {
        let mut r = Reader::new(key);
        if r.i16()? != KEY_VERSION {
            return Ok(None);
        }
        let transactional_id = r.string()?;
        r.end()?;
        Ok(Some(Self { transactional_id, metadata: value.map(read_metadata).transpose()? }))
    }
}

impl CoordinatorRecord for TransactionRecord {
    fn key(&self) -> Result<Bytes, WireError> {
        let mut w = Writer::new();
        w.i16(KEY_VERSION);
        w.string(&self.transactional_id)?;
        Ok(w.into_bytes())
    }

    fn value(&self) -> Result<Option<Bytes>, WireError> {
        self.metadata.as_ref().map(write_metadata).transpose()
    }
}

fn write_metadata(metadata: &TransactionMetadata) -> Result<Bytes, WireError> {
    let state_id = (0..).zip(TransactionState::ALL).find_map(|(id, state)| (state == metadata.state).then_some(id));
    let mut w = Writer::new();
    w.i16(VALUE_VERSION);
    w.set_form(Form::Compact);
    w.i64(metadata.producer.id.get());
    w.i16(metadata.producer.epoch.get());
    w.i32(metadata.timeout_ms);
    w.i8(state_id.expect("every state is in TransactionState::ALL"));
    let topics = metadata.partitions.by_topic();
    w.length((metadata.state != TransactionState::Empty).then_some(topics.len()))?;
    for (topic, partitions) in topics {
        w.string(topic)?;
        w.length(Some(partitions.len()))?;
        partitions.iter().for_each(|partition| w.i32(*partition));
        w.no_tagged();
    }
    w.i64(metadata.updated_ms);
    w.i64(metadata.started_ms);
    w.tagged(|tags| {
        if let Some(id) = metadata.previous_producer_id {
            tags.field(PREVIOUS_PRODUCER_ID_TAG, |w| id.get().encode(w, VALUE_VERSION))?;
        }
        if let Some(id) = metadata.next_producer_id {
            tags.field(NEXT_PRODUCER_ID_TAG, |w| id.get().encode(w, VALUE_VERSION))?;
        }
        if metadata.version == TransactionVersion::V2 {
            tags.field(TRANSACTION_VERSION_TAG, |w| V2_FEATURE_LEVEL.encode(w, VALUE_VERSION))?;
        }
        Ok(())
    })?;
    Ok(w.into_bytes())
}

fn read_metadata(value: &Bytes) -> Result<TransactionMetadata, RecordError> {
    let invalid = |field, value| RecordError::Invalid { field, value };
    let mut r = Reader::new(value);
    let version = r.i16()?;
    if !(0..=VALUE_VERSION).contains(&version) {
        return Err(RecordError::Version { version });
    }
    r.set_form(Form::of(version, VALUE_VERSION));
    let id = r.i64()?;
    let epoch = r.i16()?;
    let timeout_ms = r.i32()?;
    let state_id = r.i8()?;
    let producer = TxnProducer {
        id: ProducerId::from_wire(id).ok_or(invalid("producer ID", id))?,
        epoch: ProducerEpoch::from_wire(epoch).ok_or(invalid("producer epoch", epoch.into()))?,
    };
    let state = usize::try_from(state_id).ok().and_then(|index| TransactionState::ALL.get(index).copied());
    let state = state.ok_or(invalid("transaction state", state_id.into()))?;
    let partitions = read_partitions(&mut r)?;
    let updated_ms = r.i64()?;
    let started_ms = r.i64()?;
    let mut metadata = TransactionMetadata {
        producer,
        state,
        partitions: if state.is_open() { partitions } else { TransactionPartitions::default() },
        started_ms,
        ..TransactionMetadata::new(producer.id, timeout_ms, updated_ms)
    };
    r.tagged(|tag, r| {
        match tag {
            // Kafka repeats the current producer ID here unless it has changed.
            PREVIOUS_PRODUCER_ID_TAG => {
                metadata.previous_producer_id = ProducerId::from_wire(r.i64()?).filter(|id| *id != producer.id);
            }
            NEXT_PRODUCER_ID_TAG => metadata.next_producer_id = ProducerId::from_wire(r.i64()?),
            TRANSACTION_VERSION_TAG => {
                let is_v2 = r.i16()? >= V2_FEATURE_LEVEL;
                metadata.version = if is_v2 { TransactionVersion::V2 } else { TransactionVersion::V1 };
            }
            _ => return Ok(Tagged::Unknown),
        }
        Ok(Tagged::Known)
    })?;
    r.end()?;
    Ok(metadata)
}

fn read_partitions(r: &mut Reader<'_>) -> Result<TransactionPartitions, WireError> {
    let mut partitions = TransactionPartitions::default();
    for _ in 0..r.nullable_count(3)?.unwrap_or(0) {
        let topic = r.str()?;
        for _ in 0..r.count(4)? {
            partitions.insert(topic, r.i32()?);
        }
        r.skip_tagged()?;
    }
    Ok(partitions)
}
