//! The remote WAL tagged field (tag 23040) of Fetch requests and responses between Sakia brokers.
//!
//! Every replica fetch carries this field. A fetch that lists partitions in the standard Kafka fields starts a session
//! on its connection, and the partitions are indexed from 0 in request order. Later requests and responses refer to
//! partitions by index and contain only changes. A response uses Kafka's partition entries only for errors, diverging
//! epochs and record bytes.
//!
//! The encoding is big-endian, like the Kafka protocol. `indexes` is an [`IndexSet`]:
//! ```text
//! request:  version u8 = 1 · flags u8 (1 = wants references) · session u64 · number u64 ·
//!           changes: indexes, each { written offset delta·2 + (1 if state follows) uvarint · state:
//!             flags u8 (1 = paused, 2 = fallback) · last epoch i32 · log start i64 · if 2: fallback until i64 }
//! response: version u8 = 1 · mode u8 (0 references, 1 fallback) · objects: count uvarint, each a reference ·
//!           referenced: indexes · updates: indexes, each { high watermark delta·2 + (1 if log start follows)
//!             uvarint · log start delta uvarint }
//! ```
//! Deltas are relative to the previous value in the session. The high watermark and the log start offset start at 0.
//! Decoding malformed input returns an error and never panics.

use bytes::{BufMut, Bytes, BytesMut};
use sakia_protocol::ids::{LeaderEpoch, Offset, OffsetDelta};

use crate::limits::RESPONSE_OBJECTS_MAX;
use crate::wal::index_set::IndexSet;
use crate::wal::reference::{REFERENCE_LENGTH_MIN, ReferencedObject};
pub use crate::wal::wire::WalTagError;
use crate::wal::wire::{Cursor, put_count, put_uvarint};

const VERSION: u8 = 1;
const FLAG_WANTS_REFERENCES: u8 = 1;
const FLAG_PAUSED: u8 = 1;
const FLAG_FALLBACK_UNTIL: u8 = 2;

/// The form in which a follower wants to receive records.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FetchPreference {
    /// The follower wants record bytes only, because its circuit breaker for the bucket is open.
    Bytes,
    /// The follower wants object references whenever the leader has them.
    References,
}

/// Orders the fetches that one follower process sends to a leader. Later fetches compare greater.
///
/// The follower assigns these numbers because the leader may accept connections in a different order than they were
/// opened (R11).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub struct FetchSequence {
    /// The session number, which increases with each new session.
    pub session: u64,
    /// The fetch number, which increases by one with each fetch across all sessions.
    pub number: u64,
}

/// The changes to one partition since the previous fetch request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PartitionDelta {
    /// The index of the partition in the session.
    pub index: u32,
    /// How far the follower's written offset has advanced.
    pub offset_delta: OffsetDelta,
    /// The remaining fetch state, present only if any of it has changed.
    pub state: Option<FollowerFetchState>,
}

/// The part of a follower's fetch state for a partition that rarely changes.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct FollowerFetchState {
    /// Whether fetching is paused while the follower backs off after a partition error.
    pub is_paused: bool,
    /// The leader epoch of the last record that the follower has written.
    pub last_epoch: Option<LeaderEpoch>,
    /// The follower's log start offset.
    pub log_start: Option<Offset>,
    /// The leader must send record bytes below this offset, even if it has object references for them (R12).
    pub fallback_until: Option<Offset>,
}

/// The value of the tagged field in a Fetch request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct WalRequest {
    /// The position of this request among the follower's fetches.
    pub sequence: FetchSequence,
    /// Whether the follower accepts object references.
    pub wants: FetchPreference,
    /// The partitions that changed, in ascending index order.
    pub changes: Vec<PartitionDelta>,
}

/// Indicates whether the leader can currently serve object references.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ResponseMode {
    /// The leader serves references normally.
    References,
    /// The leader's uploads are lagging, so it sends record bytes.
    Fallback,
}

/// An advance of a partition's high watermark or log start offset since the previous response.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct WatermarkUpdate {
    /// The index of the partition in the session.
    pub index: u32,
    /// How far the high watermark has advanced.
    pub high_watermark: OffsetDelta,
    /// How far the log start offset has advanced.
    pub log_start: OffsetDelta,
}

/// The value of the tagged field in a Fetch response.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct WalResponse {
    /// Whether the leader is serving references or has fallen back to record bytes.
    pub mode: ResponseMode,
    /// The objects to download, in the order in which they were written.
    pub objects: Vec<ReferencedObject>,
    /// The partitions that have data in `objects`. They may be missing records if a download fails.
    pub referenced: IndexSet,
    /// The watermark updates, in ascending index order.
    pub updates: Vec<WatermarkUpdate>,
}

impl WalRequest {
    /// Encodes the value of the tagged field, without the tag number and length.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(32 + self.changes.len() * 2);
        out.put_u8(VERSION);
        out.put_u8(match self.wants {
            FetchPreference::Bytes => 0,
            FetchPreference::References => FLAG_WANTS_REFERENCES,
        });
        out.put_u64(self.sequence.session);
        out.put_u64(self.sequence.number);
        self.changes.iter().map(|change| change.index).collect::<IndexSet>().encode(&mut out);
        for change in &self.changes {
            match &change.state {
                None => put_delta(&mut out, change.offset_delta, Follows::Nothing),
                Some(state) => {
                    put_delta(&mut out, change.offset_delta, Follows::More);
                    state.encode(&mut out);
                }
            }
        }
        out.freeze()
    }

    /// Decodes the value of the tagged field.
    ///
    /// # Errors
    /// [`WalTagError`] if the value is malformed or has an unsupported version.
    pub fn decode(bytes: &[u8]) -> Result<Self, WalTagError> {
        let mut cursor = Cursor::new(bytes);
        check_version(&mut cursor)?;
        let wants = match cursor.u8("flags")? {
            0 => FetchPreference::Bytes,
            FLAG_WANTS_REFERENCES => FetchPreference::References,
            _ => return Err(WalTagError::Invalid { field: "flags" }),
        };
        let sequence = FetchSequence { session: cursor.u64("session")?, number: cursor.u64("number")? };
        let indexes = IndexSet::decode(&mut cursor, "changed partitions")?;
        cursor.ensure_remaining("changes", indexes.len(), 1)?;
        let changes =
            indexes.iter().map(|index| PartitionDelta::decode(index, &mut cursor)).collect::<Result<Vec<_>, _>>()?;
        cursor.finish()?;
        Ok(Self { sequence, wants, changes })
    }
}

fn check_version(cursor: &mut Cursor<'_>) -> Result<(), WalTagError> {
    match cursor.u8("version")? {
        VERSION => Ok(()),
        version => Err(WalTagError::Version { version }),
    }
}

fn put_delta(out: &mut BytesMut, offset_delta: OffsetDelta, follows: Follows) {
    let offset_delta = u64::try_from(offset_delta.get()).expect("an offset delta is never negative");
    put_uvarint(out, offset_delta * 2 + u64::from(follows == Follows::More));
}

/// Indicates whether more fields follow an encoded delta.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Follows {
    Nothing,
    More,
}

fn growth(cursor: &mut Cursor<'_>, field: &'static str) -> Result<(OffsetDelta, Follows), WalTagError> {
    let value = cursor.uvarint(field)?;
    Ok((delta(value / 2, field)?, if value % 2 == 0 { Follows::Nothing } else { Follows::More }))
}

fn delta(value: u64, field: &'static str) -> Result<OffsetDelta, WalTagError> {
    i64::try_from(value).map(OffsetDelta::new).map_err(|_| WalTagError::Invalid { field })
}

impl PartitionDelta {
    fn decode(index: u32, cursor: &mut Cursor<'_>) -> Result<Self, WalTagError> {
        let (offset_delta, follows) = growth(cursor, "written offset")?;
        let state = (follows == Follows::More).then(|| FollowerFetchState::decode(cursor)).transpose()?;
        Ok(Self { index, offset_delta, state })
    }
}

impl FollowerFetchState {
    fn encode(&self, out: &mut BytesMut) {
        let is_paused = if self.is_paused { FLAG_PAUSED } else { 0 };
        out.put_u8(is_paused | self.fallback_until.map_or(0, |_| FLAG_FALLBACK_UNTIL));
        out.put_i32(LeaderEpoch::to_wire(self.last_epoch));
        out.put_i64(Offset::to_wire(self.log_start));
        if let Some(until) = self.fallback_until {
            out.put_i64(until.get());
        }
    }

    fn decode(cursor: &mut Cursor<'_>) -> Result<Self, WalTagError> {
        let flags = cursor.u8("partition flags")?;
        if flags & !(FLAG_PAUSED | FLAG_FALLBACK_UNTIL) != 0 {
            return Err(WalTagError::Invalid { field: "partition flags" });
        }
        let last_epoch = LeaderEpoch::from_wire(cursor.i32("last epoch")?);
        let log_start = Offset::from_wire(cursor.i64("log start")?);
        let fallback_until = match flags & FLAG_FALLBACK_UNTIL {
            0 => None,
            _ => Some(
                Offset::from_wire(cursor.i64("fallback offset")?)
                    .ok_or(WalTagError::Invalid { field: "fallback offset" })?,
            ),
        };
        Ok(Self { is_paused: flags & FLAG_PAUSED != 0, last_epoch, log_start, fallback_until })
    }
}

impl WatermarkUpdate {
    fn decode(index: u32, cursor: &mut Cursor<'_>) -> Result<Self, WalTagError> {
        let (high_watermark, follows) = growth(cursor, "high watermark")?;
        let log_start = match follows {
            Follows::Nothing => OffsetDelta::ZERO,
            Follows::More => delta(cursor.uvarint("log start")?, "log start")?,
        };
        Ok(Self { index, high_watermark, log_start })
    }
}

impl WalResponse {
    /// Encodes the value of the tagged field, without the tag number and length.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        assert!(self.objects.len() <= RESPONSE_OBJECTS_MAX, "too many object references in one response");
        let capacity = 16 + self.objects.len() * REFERENCE_LENGTH_MIN + self.updates.len() * 2;
        let mut out = BytesMut::with_capacity(capacity);
        out.put_u8(VERSION);
        out.put_u8(match self.mode {
            ResponseMode::References => 0,
            ResponseMode::Fallback => 1,
        });
        put_count(&mut out, self.objects.len());
        for object in &self.objects {
            object.encode(&mut out);
        }
        self.referenced.encode(&mut out);
        self.updates.iter().map(|update| update.index).collect::<IndexSet>().encode(&mut out);
        for update in &self.updates {
            match u64::try_from(update.log_start.get()).expect("an offset delta is never negative") {
                0 => put_delta(&mut out, update.high_watermark, Follows::Nothing),
                log_start => {
                    put_delta(&mut out, update.high_watermark, Follows::More);
                    put_uvarint(&mut out, log_start);
                }
            }
        }
        out.freeze()
    }

    /// Decodes the value of the tagged field.
    ///
    /// # Errors
    /// [`WalTagError`] if the value is malformed or has an unsupported version.
    pub fn decode(bytes: &[u8]) -> Result<Self, WalTagError> {
        let mut cursor = Cursor::new(bytes);
        check_version(&mut cursor)?;
        let mode = match cursor.u8("mode")? {
            0 => ResponseMode::References,
            1 => ResponseMode::Fallback,
            _ => return Err(WalTagError::Invalid { field: "mode" }),
        };
        let count = cursor.count("objects", REFERENCE_LENGTH_MIN, RESPONSE_OBJECTS_MAX)?;
        let objects = (0..count).map(|_| ReferencedObject::decode(&mut cursor)).collect::<Result<Vec<_>, _>>()?;
        let referenced = IndexSet::decode(&mut cursor, "referenced partitions")?;
        let indexes = IndexSet::decode(&mut cursor, "updated partitions")?;
        cursor.ensure_remaining("watermark updates", indexes.len(), 1)?;
        let updates =
            indexes.iter().map(|index| WatermarkUpdate::decode(index, &mut cursor)).collect::<Result<Vec<_>, _>>()?;
        cursor.finish()?;
        Ok(Self { mode, objects, referenced, updates })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wal::reference::ObjectReference;
    use sakia_protocol::ids::{BrokerEpoch, BrokerId};

    fn request() -> WalRequest {
        let change =
            |index, offset_delta, state| PartitionDelta { index, offset_delta: OffsetDelta::new(offset_delta), state };
        let is_paused = FollowerFetchState {
            is_paused: true,
            last_epoch: Some(LeaderEpoch::new(9)),
            ..FollowerFetchState::default()
        };
        let wants_bytes = FollowerFetchState {
            log_start: Some(Offset::new(0x0708)),
            fallback_until: Some(Offset::new(i64::MAX)),
            ..FollowerFetchState::default()
        };
        let changes = vec![
            change(0, 3, None),
            change(1, 100, None),
            change(2, 0, Some(is_paused)),
            change(900, i64::MAX, Some(wants_bytes)),
        ];
        let sequence = FetchSequence { session: 3, number: 0x0102_0304_0506 };
        WalRequest { sequence, wants: FetchPreference::References, changes }
    }

    fn response() -> WalResponse {
        let object = |sequence, excluded: &[u32]| ReferencedObject {
            object: ObjectReference {
                bucket: 1,
                broker: BrokerId::new(2),
                broker_epoch: BrokerEpoch::new(0x0102_0304),
                sequence,
                object_length: 5000,
                manifest_length: 141,
                manifest_crc32c: 0xdead_beef,
            },
            get_end: 4000,
            excluded: excluded.to_vec(),
        };
        let updates = |index, high_watermark, log_start| WatermarkUpdate {
            index,
            high_watermark: OffsetDelta::new(high_watermark),
            log_start: OffsetDelta::new(log_start),
        };
        WalResponse {
            mode: ResponseMode::References,
            objects: vec![object(5, &[]), object(6, &[0, 3])],
            referenced: [0, 1, 2, 7].into_iter().collect(),
            updates: vec![updates(1, 5, 0), updates(4, 0, 7), updates(5, i64::MAX, i64::MAX)],
        }
    }

    fn golden(name: &str, bytes: &[u8]) {
        let path = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata").join(name);
        let expected = std::fs::read(&path).unwrap_or_else(|e| panic!("{}: {e}; bytes: {bytes:02x?}", path.display()));
        assert_eq!(bytes, expected, "{name}");
    }

    #[test]
    fn tags_match_golden_bytes_and_round_trip() {
        golden("fetch-request-tag-1.bin", &request().encode());
        golden("fetch-response-tag-1.bin", &response().encode());
        assert_eq!(WalRequest::decode(&request().encode()), Ok(request()));
        assert_eq!(WalResponse::decode(&response().encode()), Ok(response()));
    }

    #[test]
    fn reference_without_exclusions_is_38_bytes() {
        let mut one = response();
        one.objects.truncate(1);
        let none = WalResponse { objects: Vec::new(), ..one.clone() };
        assert_eq!(one.encode().len() - none.encode().len(), REFERENCE_LENGTH_MIN);
        assert_eq!(WalResponse::decode(&none.encode()), Ok(none));
    }

    #[test]
    fn rejects_truncated_input_and_trailing_bytes() {
        let (request_tag, response_tag) = (request().encode(), response().encode());
        for end in 0..request_tag.len() {
            assert!(WalRequest::decode(&request_tag[..end]).is_err(), "request of {end} bytes");
        }
        for end in 0..response_tag.len() {
            assert!(WalResponse::decode(&response_tag[..end]).is_err(), "response of {end} bytes");
        }
        let mut long = request().encode().to_vec();
        long.push(0);
        assert_eq!(WalRequest::decode(&long), Err(WalTagError::Trailing { count: 1 }));
    }

    #[test]
    fn small_delta_takes_one_byte_per_partition() {
        let changes = (0..1000).map(|index| PartitionDelta { index, offset_delta: OffsetDelta::new(60), state: None });
        let request_tag = WalRequest { changes: changes.collect(), ..request() };
        assert!(request_tag.encode().len() < 1030, "{} bytes", request_tag.encode().len());
        let (high_watermark, log_start) = (OffsetDelta::new(60), OffsetDelta::ZERO);
        let updates = (0..1000).map(|index| WatermarkUpdate { index, high_watermark, log_start });
        let response_tag = WalResponse { referenced: (0..1000).collect(), updates: updates.collect(), ..response() };
        assert!(response_tag.encode().len() < 1110, "{} bytes", response_tag.encode().len());
    }

    #[test]
    fn corrupt_input_never_panics() {
        let (request_tag, response_tag) = (request().encode(), response().encode());
        for (bytes, bit) in
            [&request_tag, &response_tag].into_iter().flat_map(|bytes| (0..8).map(move |bit| (bytes, bit)))
        {
            for position in 0..bytes.len() {
                let mut corrupt = bytes.to_vec();
                corrupt[position] ^= 1 << bit;
                if let Ok(read) = WalRequest::decode(&corrupt) {
                    assert_eq!(WalRequest::decode(&read.encode()), Ok(read));
                }
                for object in WalResponse::decode(&corrupt).map_or(Vec::new(), |read| read.objects) {
                    assert!(object.get_end <= object.object.object_length);
                    assert!(object.get_end > object.object.head_length());
                }
            }
        }
    }

    #[test]
    fn distinguishes_unsupported_version_from_corruption() {
        let mut bytes = request().encode().to_vec();
        bytes[0] = 3;
        assert_eq!(WalRequest::decode(&bytes), Err(WalTagError::Version { version: 3 }));
    }

    #[test]
    fn rejects_huge_count_before_allocating() {
        assert!(WalResponse::decode(&[1, 0, 0xff, 0xff, 0xff, 0xff, 0x0f]).is_err());
        // This encodes one run of 200,000 indexes, with no entry for any of them.
        let run = [1, 1, 0xbe, 0x9a, 0x0c];
        let request_tag = [&[1, 1][..], &[0; 16], &run].concat();
        assert_eq!(WalRequest::decode(&request_tag), Err(WalTagError::Truncated { field: "changes" }));
        let response_tag = [&[1, 0, 0][..], &run, &run].concat();
        assert_eq!(WalResponse::decode(&response_tag), Err(WalTagError::Truncated { field: "watermark updates" }));
    }
}
