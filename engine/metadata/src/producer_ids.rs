//! The range from which a cluster issues producer IDs.
//!
//! A mirrored topic has the producer IDs of its source. If this cluster issued one of them too, a leader could take
//! new records for duplicates of copied ones. Apache Kafka counts its IDs from zero, so each Sakia cluster counts from
//! a large random number.

use std::ops::Range;

use crate::image::Image;

/// A cluster's first ID is between this number and twice as much. All IDs stay below 2^53, so JSON represents them.
const FIRST_ID_MIN: i64 = 1 << 51;

/// More IDs than a cluster issues in its lifetime: a thousand per second for two years.
const LIFETIME_IDS: i64 = 1 << 36;

/// Returns the producer IDs that the controller will allocate next.
pub fn future_producer_ids(image: &Image) -> Range<i64> {
    // The cluster ID is not used, because operators can give two clusters the same one.
    let random = image.incarnation.as_bytes().last_chunk().copied().map_or(0, i64::from_be_bytes);
    let first = image.next_producer_id.max(FIRST_ID_MIN + random.rem_euclid(FIRST_ID_MIN));
    first..first.saturating_add(LIFETIME_IDS)
}

#[cfg(test)]
mod tests {
    use sakia_protocol::ids::Uuid;

    use super::*;

    #[test]
    fn clusters_count_from_different_large_ids_and_never_go_back() {
        let image = |byte, next_producer_id| {
            let mut image = Image::default();
            image.incarnation = Uuid::from_bytes([byte; 16]);
            image.next_producer_id = next_producer_id;
            future_producer_ids(&image)
        };
        assert!(image(1, 0).start >= FIRST_ID_MIN && image(1, 0).end < image(2, 0).start);
        assert!(image(0xff, 0).end < 1 << 53);
        assert_eq!(image(1, 5000), image(1, 0));
        assert_eq!(image(1, image(2, 0).start), image(2, 0));
    }
}
