//! Request frames without their length prefix. Whatever decodes must encode to bytes that decode to the same message.

use bytes::Bytes;
use sakia_protocol::api::ApiKey;
use sakia_protocol::codec::Reader;
use sakia_protocol::fetch_view::{FETCH_VERSIONS, FetchView};
use sakia_protocol::header::RequestHeader;
use sakia_protocol::produce_view::{PRODUCE_VERSIONS, ProduceView};
use sakia_protocol_oracle::frame::{Tags, message};
use sakia_protocol_oracle::random::Random;
use sakia_protocol_oracle::{Side, ours};
use sakia_remote::wal::fetch_tags::WalRequest;

/// Returns a random request for every version of every API.
pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let mut random = Random::new(1);
    let mut seeds = Vec::new();
    for api in sakia_codegen::read_schemas().unwrap() {
        for version in api.versions.first..=api.versions.last {
            // The correlation ID is 0, and the client ID is empty.
            let mut frame = [&api.key.to_be_bytes()[..], &version.to_be_bytes(), &[0; 6]].concat();
            if ApiKey::from_wire(api.key).unwrap().request_header_version(version) >= 2 {
                frame.push(0);
            }
            frame.extend(message(&api, Side::Request, version, Tags::Loose, &mut random));
            seeds.push(frame);
        }
    }
    seeds
}

pub(crate) fn run(input: &[u8]) -> bool {
    let frame = Bytes::copy_from_slice(input);
    let mut reader = Reader::new(&frame);
    let Ok(RequestHeader { api_key, api_version, .. }) = RequestHeader::decode(&mut reader) else { return false };
    let body = frame.slice(reader.position()..);
    decode_view(api_key, api_version, &body);
    let Ok(encoded) = ours::reencode(api_key, Side::Request, api_version, &body) else { return false };
    assert_eq!(ours::reencode(api_key, Side::Request, api_version, &encoded), Ok(encoded));
    true
}

/// Decodes Produce and Fetch requests in place, as the broker does.
fn decode_view(key: ApiKey, version: i16, body: &Bytes) {
    if key == ApiKey::Produce && PRODUCE_VERSIONS.contains(&version) {
        let mut view = ProduceView::default();
        if view.decode(body, 0, version).is_ok() {
            let partitions = view.topics().flat_map(|topic| topic.partitions());
            assert!(partitions.map(|partition| partition.records().len()).sum::<usize>() <= body.len());
        }
    }
    if key == ApiKey::Fetch && FETCH_VERSIONS.contains(&version) {
        let mut view = FetchView::default();
        if view.decode(body, 0, version).is_ok() {
            assert_eq!(view.topics().map(|topic| topic.partitions.len()).sum::<usize>(), view.partition_count());
            drop(view.private_field().map(|field| WalRequest::decode(&field)));
        }
    }
}
