//! Reads and sets `throttle_time_ms` in an encoded response. This module performs no I/O.
//!
//! The throttle time depends on the time that encoding takes, and a forwarded response is never decoded. Changing the
//! frame covers both cases, and no handler can forget the field.

use std::time::Duration;

use bytes::Bytes;
use sakia_protocol::api::ApiKey;
use sakia_protocol::codec::{Decode, Encode, Reader, decode_exact};
use sakia_protocol::header::{LENGTH_BYTES, decode_response_header, encode_response};
use sakia_protocol::messages::api_versions::ApiVersionsResponse;
use sakia_protocol::messages::produce::ProduceResponse;

const FIELD_BYTES: usize = size_of::<i32>();

/// Rounds a throttle time up to milliseconds.
pub(super) fn to_wire_millis(time: Duration) -> i32 {
    i32::try_from(time.as_nanos().div_ceil(1_000_000)).unwrap_or(i32::MAX)
}

/// Returns the position of the field in the body, or `None` if it has no fixed position or does not exist.
fn position_in_body(api_key: ApiKey, version: i16) -> Option<usize> {
    let first_version = match api_key {
        ApiKey::Produce
        | ApiKey::ApiVersions
        | ApiKey::WriteTxnMarkers
        | ApiKey::DescribeQuorum
        | ApiKey::SaslHandshake
        | ApiKey::SaslAuthenticate
        | ApiKey::InitializeShareGroupState
        | ApiKey::ReadShareGroupState
        | ApiKey::WriteShareGroupState
        | ApiKey::DeleteShareGroupState
        | ApiKey::ReadShareGroupStateSummary
        | ApiKey::Envelope => return None,
        key if key.is_private() => return None,
        ApiKey::OffsetDelete => return Some(size_of::<i16>()),
        ApiKey::Metadata | ApiKey::OffsetCommit | ApiKey::OffsetFetch => 3,
        ApiKey::ListOffsets | ApiKey::JoinGroup => 2,
        ApiKey::FindCoordinator
        | ApiKey::Heartbeat
        | ApiKey::LeaveGroup
        | ApiKey::SyncGroup
        | ApiKey::DescribeGroups
        | ApiKey::ListGroups => 1,
        _ => 0,
    };
    (version >= first_version).then_some(0)
}

/// Returns the correlation ID and the position of the body in the first buffer of a frame.
fn parse_header(api_key: ApiKey, version: i16, first: &Bytes) -> Option<(i32, usize)> {
    let mut reader = Reader::new(first);
    reader.take(LENGTH_BYTES).ok()?;
    let correlation_id = decode_response_header(&mut reader, api_key, version).ok()?;
    Some((correlation_id, reader.position()))
}

/// Returns the position of the field in the first buffer of a frame, and its value.
fn find_field(api_key: ApiKey, version: i16, frame: &[Bytes]) -> Option<(usize, i32)> {
    let first = frame.first()?;
    let position = position_in_body(api_key, version)? + parse_header(api_key, version, first)?.1;
    Some((position, i32::from_be_bytes(*first.get(position..)?.first_chunk()?)))
}

/// Returns the throttle time of a response, or zero if the field has no fixed position.
pub(super) fn read_throttle_time(api_key: ApiKey, version: i16, frame: &[Bytes]) -> Duration {
    let millis = find_field(api_key, version, frame).and_then(|(_, millis)| u64::try_from(millis).ok());
    Duration::from_millis(millis.unwrap_or(0))
}

/// Sets the throttle time of a response, unless its version has no such field.
pub(super) fn set_throttle_time(api_key: ApiKey, version: i16, frame: &mut Vec<Bytes>, time: Duration) {
    let millis = to_wire_millis(time);
    if let Some((position, _)) = find_field(api_key, version, frame) {
        let first = frame[0].clone();
        let field = Bytes::copy_from_slice(&millis.to_be_bytes());
        let parts = [first.slice(..position), field, first.slice(position + FIELD_BYTES..)];
        frame.splice(..1, parts.into_iter().filter(|part| !part.is_empty()));
        return;
    }
    let changed = match api_key {
        ApiKey::Produce => reencode(api_key, version, frame, |body: &mut ProduceResponse| {
            body.throttle_time_ms = millis;
        }),
        ApiKey::ApiVersions => reencode(api_key, version, frame, |body: &mut ApiVersionsResponse| {
            body.throttle_time_ms = millis;
        }),
        _ => None,
    };
    if let Some(changed) = changed {
        *frame = vec![changed];
    }
}

/// Changes the body of a frame in one buffer. Returns `None` if the body is not in `version`, which is the case if
/// ApiVersions rejects that version.
fn reencode<T: Decode + Encode>(
    api_key: ApiKey,
    version: i16,
    frame: &[Bytes],
    change: impl FnOnce(&mut T),
) -> Option<Bytes> {
    let [frame] = frame else { return None };
    let (correlation_id, body_start) = parse_header(api_key, version, frame)?;
    let mut body: T = decode_exact(&frame.slice(body_start..), version).ok()?;
    change(&mut body);
    encode_response(api_key, version, correlation_id, &body).ok()
}

#[cfg(test)]
mod tests {
    use sakia_protocol::messages::metadata::MetadataResponse;
    use sakia_protocol::messages::offset_delete::OffsetDeleteResponse;

    use super::*;

    /// Checks that setting the field gives the same bytes as encoding a body that has it.
    fn check<T: Encode>(api_key: ApiKey, versions: std::ops::RangeInclusive<i16>, body: impl Fn(i32) -> T) {
        for version in versions {
            let mut frame = vec![encode_response(api_key, version, 7, &body(0)).unwrap()];
            set_throttle_time(api_key, version, &mut frame, Duration::from_micros(1_233_001));
            let expected = encode_response(api_key, version, 7, &body(1234)).unwrap();
            assert_eq!(frame.concat(), expected, "{api_key:?} version {version}");
        }
    }

    #[test]
    fn field_is_set_at_the_start_in_the_middle_and_at_the_end() {
        check(ApiKey::Metadata, 0..=13, |throttle_time_ms| MetadataResponse { throttle_time_ms, ..Default::default() });
        check(ApiKey::Produce, 3..=13, |throttle_time_ms| ProduceResponse { throttle_time_ms, ..Default::default() });
        check(ApiKey::OffsetDelete, 0..=0, |ms| OffsetDeleteResponse { throttle_time_ms: ms, ..Default::default() });
        check(ApiKey::ApiVersions, 0..=5, |ms| ApiVersionsResponse { throttle_time_ms: ms, ..Default::default() });
    }

    #[test]
    fn positions_agree_with_every_schema() {
        let mut checked = 0;
        for entry in std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../../protocol/schema")).unwrap() {
            let schema = std::fs::read_to_string(entry.unwrap().path()).unwrap();
            let Some(api) = schema.lines().find(|line| line.starts_with("api ")) else { continue };
            let words: Vec<&str> = api.split(' ').collect();
            let api_key = ApiKey::from_wire(words[2].parse().unwrap()).unwrap();
            let Some((_, response)) = schema.split_once("\nresponse\n").filter(|_| !api_key.is_private()) else {
                continue;
            };
            let fields = response.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
            let fields: Vec<_> = fields.filter(|field| field.first().is_some_and(|name| *name != "#")).collect();
            let versions: Vec<i16> = words[4].split('-').map(|version| version.parse().unwrap()).collect();
            for version in versions[0]..=versions[versions.len() - 1] {
                let is_present = |since: &str| since.trim_end_matches('+').parse::<i16>().unwrap() <= version;
                let expected = match &fields[0][..] {
                    ["throttle_time_ms", "i32"] => Some(0),
                    ["throttle_time_ms", "i32", since] => is_present(since).then_some(0),
                    ["error_code", "i16"] if fields.get(1).is_some_and(|next| next[0] == "throttle_time_ms") => Some(2),
                    _ => None,
                };
                assert_eq!(position_in_body(api_key, version), expected, "{api_key:?} version {version}");
                checked += 1;
            }
        }
        assert!(checked > 200, "only {checked} versions were found");
    }
}
