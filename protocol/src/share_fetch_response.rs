//! Encodes ShareFetch responses without copying the records. `schema/share_fetch.txt` has the layout.

use bytes::Bytes;

use crate::api::ApiKey;
use crate::codec::{Encode, Form, WireError, Writer};
use crate::header::encode_response_header;
use crate::messages::share_fetch::ShareFetchResponse;
use crate::spliced_frame::SplicedFrame;

/// Returns the buffers of a response frame. `records` has the batches of each partition in the order of `body`, and
/// replaces its fields of that name.
///
/// # Errors
/// [`WireError::TooLarge`] if the response is 2 GiB or larger.
pub fn encode_share_fetch_response(
    version: i16,
    correlation_id: i32,
    body: &ShareFetchResponse,
    records: impl IntoIterator<Item = Vec<Bytes>>,
) -> Result<Vec<Bytes>, WireError> {
    let mut records = records.into_iter();
    let mut out = Writer::new();
    out.i32(0);
    encode_response_header(&mut out, ApiKey::ShareFetch, version, correlation_id);
    out.set_form(Form::of(version, 0));
    out.i32(body.throttle_time_ms);
    out.i16(body.error_code);
    out.nullable_string(body.error_message.as_deref())?;
    out.i32(body.acquisition_lock_timeout_ms);
    out.length(Some(body.responses.len()))?;
    let mut frame = SplicedFrame::new(out);
    for topic in &body.responses {
        frame.out.uuid(topic.topic_id);
        frame.out.length(Some(topic.partitions.len()))?;
        for partition in &topic.partitions {
            frame.out.i32(partition.partition_index);
            frame.out.i16(partition.error_code);
            frame.out.nullable_string(partition.error_message.as_deref())?;
            frame.out.i16(partition.acknowledge_error_code);
            frame.out.nullable_string(partition.acknowledge_error_message.as_deref())?;
            partition.current_leader.encode(&mut frame.out, version)?;
            frame.records(records.next().unwrap_or_default())?;
            frame.out.array(&partition.acquired_records, version)?;
            frame.out.no_tagged();
        }
        frame.out.no_tagged();
    }
    frame.out.array(&body.node_endpoints, version)?;
    frame.out.no_tagged();
    frame.finish()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::header::encode_response;
    use crate::messages::share_fetch::{AcquiredRecords, NodeEndpoint, PartitionData, ShareFetchableTopicResponse};

    #[test]
    fn frame_equals_that_of_the_generated_encoder_and_shares_the_records() {
        let batches = vec![Bytes::from(vec![1; 200]), Bytes::from(vec![2; 3])];
        let filled = PartitionData {
            partition_index: 3,
            acknowledge_error_code: 121,
            acknowledge_error_message: Some("late".to_owned()),
            records: batches.concat().into(),
            acquired_records: vec![AcquiredRecords { first_offset: 5, last_offset: 9, delivery_count: 2 }],
            ..Default::default()
        };
        let partitions = vec![PartitionData { error_code: 6, ..Default::default() }, filled];
        let body = ShareFetchResponse {
            throttle_time_ms: 7,
            acquisition_lock_timeout_ms: 30_000,
            responses: vec![ShareFetchableTopicResponse { partitions, ..Default::default() }, Default::default()],
            node_endpoints: vec![NodeEndpoint { node_id: 2, host: "host".to_owned(), port: 9092, rack: None }],
            ..Default::default()
        };
        for version in 1..=2 {
            let frame = encode_share_fetch_response(version, 42, &body, [Vec::new(), batches.clone()]).unwrap();
            assert_eq!(frame.concat(), encode_response(ApiKey::ShareFetch, version, 42, &body).unwrap());
            assert_eq!(frame[1].as_ptr(), batches[0].as_ptr());
        }
    }
}
