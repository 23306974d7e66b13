//! Extracts the subscribed topics from a member's protocol metadata.
//!
//! Every version of Kafka's `ConsumerProtocolSubscription` starts with `version i16 · topics: count i32, strings ·
//! user data bytes or null`. Metadata that cannot be decoded is not an error, because other protocol types use other
//! formats.

use bytes::Bytes;
use sakia_protocol::codec::Reader;

/// Returns the sorted topics of a subscription, or `None` if the bytes are not a consumer subscription.
pub(super) fn topics(metadata: &Bytes) -> Option<Vec<String>> {
    let mut reader = Reader::new(metadata);
    reader.i16().ok()?;
    let mut topics = reader.array::<String>(0).ok()?;
    reader.nullable_bytes().ok()?;
    topics.sort_unstable();
    topics.dedup();
    Some(topics)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn topics_are_read_sorted_and_other_bytes_are_not_an_error() {
        let metadata = Bytes::from_static(b"\x00\x01\x00\x00\x00\x02\x00\x01b\x00\x01a\xff\xff\xff\xff");
        assert_eq!(topics(&metadata), Some(vec!["a".to_owned(), "b".to_owned()]));
        assert_eq!(topics(&metadata.slice(..12)), None, "the user data is missing");
        assert_eq!(topics(&Bytes::from_static(b"\x00")), None);
        assert_eq!(topics(&Bytes::from_static(b"\x00\x01\x7f\xff\xff\xff")), None);
    }
}
