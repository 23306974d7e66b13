//! Checks that Sakia and the `kafka-protocol` crate encode every version of every request and response identically.

use std::collections::BTreeMap;
use std::fmt::Debug;

use bytes::{Bytes, BytesMut};
use kafka_protocol::ResponseError;
use kafka_protocol::messages::{ApiKey as TheirKey, RequestKind, ResponseKind};
use sakia_codegen::schema::Api;
use sakia_protocol::api::ApiKey;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol_oracle::frame::{Tags, message};
use sakia_protocol_oracle::random::Random;
use sakia_protocol_oracle::{Side, ours};

const SEED: u64 = 0x5a61_6b69;
const MESSAGES_PER_VERSION: usize = 200;

/// The versions that `kafka-protocol` does not support: those not final in Kafka 4.1, and Sakia-specific APIs.
const UNSUPPORTED_BY_REFERENCE: [(ApiKey, i16); 30] = [
    (ApiKey::ListOffsets, 11),
    (ApiKey::OffsetCommit, 10),
    (ApiKey::OffsetFetch, 10),
    (ApiKey::ApiVersions, 5),
    (ApiKey::WriteTxnMarkers, 2),
    (ApiKey::TxnOffsetCommit, 6),
    (ApiKey::DeleteGroups, 3),
    (ApiKey::DescribeLogDirs, 5),
    (ApiKey::ShareFetch, 2),
    (ApiKey::ShareAcknowledge, 2),
    (ApiKey::AddRaftVoter, 1),
    (ApiKey::WriteShareGroupState, 1),
    (ApiKey::ReadShareGroupStateSummary, 1),
    (ApiKey::StreamsGroupHeartbeat, 0),
    (ApiKey::StreamsGroupHeartbeat, 1),
    (ApiKey::StreamsGroupDescribe, 0),
    (ApiKey::StreamsGroupDescribe, 1),
    (ApiKey::DescribeShareGroupOffsets, 1),
    (ApiKey::MetadataStream, 0),
    (ApiKey::OpenWalEpoch, 0),
    (ApiKey::StreamFloor, 0),
    (ApiKey::DescribePlacement, 0),
    (ApiKey::MovePartition, 0),
    (ApiKey::DescribeMetrics, 0),
    (ApiKey::DescribeReplicas, 0),
    (ApiKey::Relay, 0),
    (ApiKey::MirrorAppend, 0),
    (ApiKey::MirrorHeartbeat, 0),
    (ApiKey::DescribeLag, 0),
    (ApiKey::DescribeControllers, 0),
];

fn theirs(key: i16, side: Side, version: i16, frame: &Bytes) -> Result<Bytes, String> {
    let key = TheirKey::try_from(key).expect("kafka-protocol must know the API key");
    let mut rest = frame.clone();
    let mut out = BytesMut::new();
    match side {
        Side::Request => RequestKind::decode(key, &mut rest, version).and_then(|kind| kind.encode(&mut out, version)),
        Side::Response => ResponseKind::decode(key, &mut rest, version).and_then(|kind| kind.encode(&mut out, version)),
    }
    .map_err(|error| format!("{error:#}"))?;
    if rest.is_empty() { Ok(out.freeze()) } else { Err(format!("{} trailing bytes", rest.len())) }
}

fn each_message(tags: Tags, mut check: impl FnMut(&Api, ApiKey, Side, i16, &Bytes)) {
    let mut random = Random::new(SEED);
    for api in sakia_codegen::read_schemas().expect("schema files must be valid") {
        let key = ApiKey::from_wire(api.key).expect("schema must have a known API key");
        assert_eq!(key.name(), api.name);
        for version in api.versions.first..=api.versions.last {
            for side in Side::BOTH {
                for _ in 0..MESSAGES_PER_VERSION {
                    let frame = message(&api, side, version, tags, &mut random);
                    check(&api, key, side, version, &frame);
                }
            }
        }
    }
}

/// Collects one mismatch per message type and version, and fails the test when dropped if there are any.
#[derive(Default)]
struct Differences(BTreeMap<String, String>);

impl Differences {
    fn compare<T: PartialEq + Debug>(&mut self, api: &Api, side: Side, version: i16, one: &T, other: &T) {
        if one != other {
            let message = format!("{} {side:?} version {version}", api.name);
            self.0.entry(message).or_insert_with(|| format!("{one:02x?}\n  {other:02x?}"));
        }
    }
}

impl Drop for Differences {
    fn drop(&mut self) {
        for (message, difference) in &self.0 {
            eprintln!("{message}:\n  {difference}");
        }
        assert!(self.0.is_empty(), "{} message versions differ", self.0.len());
    }
}

#[test]
fn generated_types_round_trip_canonical_messages() {
    let mut differences = Differences::default();
    each_message(Tags::Canonical, |api, key, side, version, frame| {
        differences.compare(api, side, version, &ours::reencode(key, side, version, frame), &Ok(frame.clone()));
    });
}

#[test]
fn reference_crate_round_trips_canonical_messages() {
    let mut differences = Differences::default();
    each_message(Tags::Canonical, |api, key, side, version, frame| {
        if !UNSUPPORTED_BY_REFERENCE.contains(&(key, version)) {
            differences.compare(api, side, version, &theirs(api.key, side, version, frame), &Ok(frame.clone()));
        }
    });
}

#[test]
fn explicit_defaults_reencode_like_reference_crate() {
    let mut differences = Differences::default();
    each_message(Tags::Loose, |api, key, side, version, frame| {
        // `kafka-protocol` preserves Sakia-specific tags as unknown fields, so it would not drop their explicit
        // defaults.
        let private = matches!(
            (key, version),
            (ApiKey::Fetch, 17..)
                | (ApiKey::BrokerRegistration | ApiKey::BrokerHeartbeat | ApiKey::Envelope, _)
                | (ApiKey::AlterPartition, 3)
        );
        if !UNSUPPORTED_BY_REFERENCE.contains(&(key, version)) && !private {
            let ours = ours::reencode(key, side, version, frame).map_err(|error| error.to_string());
            differences.compare(api, side, version, &theirs(api.key, side, version, frame), &ours);
        }
    });
}

#[test]
fn error_code_names_match_reference_crate() {
    let mut shared = 0;
    for error in ErrorCode::ALL {
        let camel_case: String =
            error.name().split('_').map(|word| format!("{}{}", &word[..1], word[1..].to_lowercase())).collect();
        assert_eq!(camel_case, format!("{error:?}"));
        match ResponseError::try_from_code(error.code()) {
            Some(ResponseError::Unknown(_)) => {}
            Some(theirs) => {
                assert_eq!(format!("{theirs:?}"), camel_case, "code {}", error.code());
                shared += 1;
            }
            None => assert_eq!(*error, ErrorCode::None),
        }
    }
    assert!(shared > 120, "only {shared} codes are shared");
}
