//! The remote WAL tagged field (tag 23040) of Fetch requests and responses between Sakia brokers.
//!
//! Every replica fetch carries this field. A fetch that lists partitions in the standard Kafka fields starts a session
//! on its connection, and the partitions are indexed from 0 in request order. Later requests and responses refer to
//! partitions by index and contain only changes. A response uses Kafka's partition entries only for errors, diverging
//! epochs and record bytes.
//!
//! The encoding is big-endian, like the Kafka protocol. `indexes` is an [`IndexSet`]:
//! ```text
//! request:  version u8 = 1 · flags u8 (1 = wants references) · session u64 · number u64 · fetcher u8 ·
//!           download MiB uvarint ·
//!           changes: indexes, each { written offset delta·2 + (1 if state follows) uvarint · state:
//!             flags u8 (1 = paused, 2 = fallback) · last epoch i32 · log start i64 · if 2: fallback until i64 }
//! response: version u8 = 1 · mode u8 (0 references, 1 fallback) · objects: count uvarint, each a reference ·
//!           referenced: indexes · lagging: indexes, each { end offset uvarint } ·
//!           updates: indexes, each { high watermark delta·2 + (1 if log start follows) uvarint ·
//!             log start delta uvarint }
//! ```
//! Deltas are relative to the previous value in the session. The high watermark and the log start offset start at 0.
//! Decoding malformed input returns an error and never panics.

use bytes::Bytes;
use sakia_protocol::binary::{Binary, Cursor, DecodeError, binary_enum, binary_struct, put_uvarint, put_varint_count};
use sakia_protocol::ids::{LeaderEpoch, Offset, OffsetDelta};

use crate::limits::RESPONSE_OBJECTS_MAX;
use crate::wal::index_set::IndexSet;
use crate::wal::reference::{REFERENCE_LENGTH, ReferencedObject};

/// The number of fetcher indexes, and the upper bound of `num.replica.fetchers`.
pub const FETCHERS_MAX: u8 = 16;

const VERSION: u8 = 1;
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
    pub log_start: Option<Offset>,
    /// The leader must send record bytes below this offset, even if it has object references for them (R12).
    pub fallback_until: Option<Offset>,
}

/// The value of the tagged field in a Fetch request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct WalRequest {
    /// The position of this request among the follower's fetches.
    pub sequence: FetchSequence,
    pub wants: FetchPreference,
    /// Which of the follower's fetchers for this leader has sent the request. It is below [`FETCHERS_MAX`].
    pub fetcher: u8,
    /// The memory that the follower has for the downloads of this fetch session, in MiB.
    pub download_mib: u32,
    /// The partitions that changed, in ascending index order.
    pub changes: Vec<PartitionDelta>,
}

/// Indicates whether the leader can currently serve object references.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ResponseMode {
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
    pub mode: ResponseMode,
    /// The objects to download, in the order in which they were written.
    pub objects: Vec<ReferencedObject>,
    /// The partitions that take their slices from `objects`. They may be missing records if a download fails.
    pub referenced: IndexSet,
    /// The referenced partitions that are far behind, in ascending index order, each with the offset at which its
    /// referenced slices end. The follower ignores their later slices in `objects`, which it could not append yet.
    pub lagging: Vec<(u32, Offset)>,
    /// The watermark updates, in ascending index order.
    pub updates: Vec<WatermarkUpdate>,
}

binary_enum!(FetchPreference { Bytes = 0, References = 1 });
binary_enum!(ResponseMode { References = 0, Fallback = 1 });
binary_struct!(FetchSequence { session, number });

impl WalRequest {
    /// Encodes the value of the tagged field, without the tag number and length.
    pub fn encode(&self) -> Bytes {
        let mut out = Vec::with_capacity(32 + self.changes.len() * 2);
        VERSION.put(&mut out);
        self.wants.put(&mut out);
        self.sequence.put(&mut out);
        self.fetcher.put(&mut out);
        put_uvarint(u64::from(self.download_mib), &mut out);
        self.changes.iter().map(|change| change.index).collect::<IndexSet>().put(&mut out);
        for change in &self.changes {
            put_flagged_delta(change.offset_delta, change.state.is_some(), &mut out);
            if let Some(state) = &change.state {
                state.put(&mut out);
            }
        }
        out.into()
    }

    /// # Errors
    /// Fails if the version is unknown, a field is out of range, or the input is truncated or has trailing bytes.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        Cursor::new(bytes).read_to_end(|input| {
            check_version(input)?;
            let wants = input.read()?;
            let sequence = input.read()?;
            let fetcher = input.read()?;
            if fetcher >= FETCHERS_MAX {
                return Err(DecodeError::Invalid("fetcher"));
            }
            let download_mib = u32::try_from(input.uvarint()?).map_err(|_| DecodeError::Invalid("download memory"))?;
            let mut changes = Vec::new();
            for index in input.read::<IndexSet>()?.iter() {
                let (offset_delta, has_state) = take_flagged_delta(input)?;
                let state = if has_state { Some(input.read()?) } else { None };
                changes.push(PartitionDelta { index, offset_delta, state });
            }
            Ok(Self { sequence, wants, fetcher, download_mib, changes })
        })
    }
}

impl Binary for FollowerFetchState {
    fn put(&self, out: &mut Vec<u8>) {
        let is_paused = if self.is_paused { FLAG_PAUSED } else { 0 };
        out.push(is_paused | self.fallback_until.map_or(0, |_| FLAG_FALLBACK_UNTIL));
        LeaderEpoch::to_wire(self.last_epoch).put(out);
        Offset::to_wire(self.log_start).put(out);
        if let Some(until) = self.fallback_until {
            until.put(out);
        }
    }

    fn take(input: &mut Cursor<'_>) -> Result<Self, DecodeError> {
        let flags: u8 = input.read()?;
        if flags & !(FLAG_PAUSED | FLAG_FALLBACK_UNTIL) != 0 {
            return Err(DecodeError::Invalid("partition flags"));
        }
        let last_epoch = LeaderEpoch::from_wire(input.read()?);
        let log_start = Offset::from_wire(input.read()?);
        let fallback_until = if flags & FLAG_FALLBACK_UNTIL == 0 { None } else { Some(input.read()?) };
        Ok(Self { is_paused: flags & FLAG_PAUSED != 0, last_epoch, log_start, fallback_until })
    }
}

impl WalResponse {
    /// Encodes the value of the tagged field, without the tag number and length.
    pub fn encode(&self) -> Bytes {
        assert!(self.objects.len() <= RESPONSE_OBJECTS_MAX, "too many object references in one response");
        let mut out = Vec::with_capacity(16 + self.objects.len() * REFERENCE_LENGTH + self.updates.len() * 2);
        VERSION.put(&mut out);
        self.mode.put(&mut out);
        put_varint_count(self.objects.len(), &mut out);
        for object in &self.objects {
            object.put(&mut out);
        }
        self.referenced.put(&mut out);
        self.lagging.iter().map(|(index, _)| *index).collect::<IndexSet>().put(&mut out);
        for (_, end) in &self.lagging {
            put_uvarint(end.get().unsigned_abs(), &mut out);
        }
        self.updates.iter().map(|update| update.index).collect::<IndexSet>().put(&mut out);
        for update in &self.updates {
            let has_log_start = update.log_start != OffsetDelta::ZERO;
            put_flagged_delta(update.high_watermark, has_log_start, &mut out);
            if has_log_start {
                put_uvarint(update.log_start.get().unsigned_abs(), &mut out);
            }
        }
        out.into()
    }

    /// # Errors
    /// Fails if the version is unknown, a field is out of range, or the input is truncated or has trailing bytes.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        Cursor::new(bytes).read_to_end(|input| {
            check_version(input)?;
            let mode = input.read()?;
            let count = input.varint_count()?;
            if count > RESPONSE_OBJECTS_MAX {
                return Err(DecodeError::Invalid("number of objects"));
            }
            let objects = (0..count).map(|_| input.read()).collect::<Result<_, _>>()?;
            let referenced = input.read()?;
            let mut lagging = Vec::new();
            for index in input.read::<IndexSet>()?.iter() {
                let end = i64::try_from(input.uvarint()?).map_err(|_| DecodeError::Invalid("end offset"))?;
                lagging.push((index, Offset::new(end)));
            }
            let mut updates = Vec::new();
            for index in input.read::<IndexSet>()?.iter() {
                let (high_watermark, has_log_start) = take_flagged_delta(input)?;
                let log_start = if has_log_start { delta(input.uvarint()?)? } else { OffsetDelta::ZERO };
                updates.push(WatermarkUpdate { index, high_watermark, log_start });
            }
            Ok(Self { mode, objects, referenced, lagging, updates })
        })
    }
}

fn check_version(input: &mut Cursor<'_>) -> Result<(), DecodeError> {
    match input.read::<u8>()? {
        VERSION => Ok(()),
        version => Err(DecodeError::UnknownVersion("remote WAL fetch tag", version.into())),
    }
}

/// Appends a varint that holds a delta and, in its lowest bit, whether more fields follow.
fn put_flagged_delta(delta: OffsetDelta, has_more: bool, out: &mut Vec<u8>) {
    put_uvarint(delta.get().unsigned_abs() * 2 + u64::from(has_more), out);
}

fn take_flagged_delta(input: &mut Cursor<'_>) -> Result<(OffsetDelta, bool), DecodeError> {
    let value = input.uvarint()?;
    Ok((delta(value / 2)?, value % 2 == 1))
}

fn delta(value: u64) -> Result<OffsetDelta, DecodeError> {
    i64::try_from(value).map(OffsetDelta::new).map_err(|_| DecodeError::Invalid("offset delta"))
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
        WalRequest { sequence, wants: FetchPreference::References, fetcher: 2, download_mib: 300, changes }
    }

    fn response() -> WalResponse {
        let object = |sequence| ReferencedObject {
            object: ObjectReference {
                bucket: 1,
                broker: BrokerId::new(2),
                stream_epoch: BrokerEpoch::new(0x0102_0304),
                sequence,
                object_length: 5000,
                manifest_length: 141,
                manifest_crc32c: 0xdead_beef,
            },
            get_start: 1000,
            get_end: 4000,
        };
        let updates = |index, high_watermark, log_start| WatermarkUpdate {
            index,
            high_watermark: OffsetDelta::new(high_watermark),
            log_start: OffsetDelta::new(log_start),
        };
        WalResponse {
            mode: ResponseMode::References,
            objects: vec![object(5), object(6)],
            referenced: [0, 1, 2, 7].into_iter().collect(),
            lagging: vec![(7, Offset::new(300))],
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
    fn reference_has_a_fixed_length() {
        let mut one = response();
        one.objects.truncate(1);
        let none = WalResponse { objects: Vec::new(), ..one.clone() };
        assert_eq!(one.encode().len() - none.encode().len(), REFERENCE_LENGTH);
        assert_eq!(WalResponse::decode(&none.encode()), Ok(none));
    }

    #[test]
    fn rejects_truncated_input_and_trailing_bytes() {
        let request_tag = request().encode();
        let response_tag = response().encode();
        for end in 0..request_tag.len() {
            assert!(WalRequest::decode(&request_tag[..end]).is_err(), "request of {end} bytes");
        }
        for end in 0..response_tag.len() {
            assert!(WalResponse::decode(&response_tag[..end]).is_err(), "response of {end} bytes");
        }
        let mut long = request().encode().to_vec();
        long.push(0);
        assert_eq!(WalRequest::decode(&long), Err(DecodeError::Trailing(1)));
    }

    #[test]
    fn small_delta_takes_one_byte_per_partition() {
        let changes = (0..1000).map(|index| PartitionDelta { index, offset_delta: OffsetDelta::new(60), state: None });
        let request_tag = WalRequest { changes: changes.collect(), ..request() };
        assert!(request_tag.encode().len() < 1033, "{} bytes", request_tag.encode().len());
        let high_watermark = OffsetDelta::new(60);
        let log_start = OffsetDelta::ZERO;
        let updates = (0..1000).map(|index| WatermarkUpdate { index, high_watermark, log_start });
        let response_tag = WalResponse {
            referenced: (0..1000).collect(),
            lagging: Vec::new(),
            updates: updates.collect(),
            ..response()
        };
        assert!(response_tag.encode().len() < 1119, "{} bytes", response_tag.encode().len());
    }

    #[test]
    fn corrupt_input_never_panics() {
        let request_tag = request().encode();
        let response_tag = response().encode();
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
                    assert!(object.get_end > object.get_start && object.get_start >= object.object.head_length());
                }
            }
        }
    }

    #[test]
    fn distinguishes_unsupported_version_from_corruption() {
        let mut bytes = request().encode().to_vec();
        bytes[0] = 3;
        assert_eq!(WalRequest::decode(&bytes), Err(DecodeError::UnknownVersion("remote WAL fetch tag", 3)));
    }

    #[test]
    fn rejects_huge_count_before_allocating() {
        assert!(WalResponse::decode(&[1, 0, 0xff, 0xff, 0xff, 0xff, 0x0f]).is_err());
        // This encodes one run of 200,000 indexes, with no entry for any of them.
        let run = [1, 1, 0xbe, 0x9a, 0x0c];
        let request_tag = [&[1, 1][..], &[0; 18], &run].concat();
        assert_eq!(WalRequest::decode(&request_tag), Err(DecodeError::Truncated));
        let response_tag = [&[1, 0, 0][..], &run, &run].concat();
        assert_eq!(WalResponse::decode(&response_tag), Err(DecodeError::Truncated));
    }
}
