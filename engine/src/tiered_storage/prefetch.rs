//! Prefetches the parts that a sequential reader will need next.
//!
//! Prefetching continues across segment boundaries, so that a new segment does not add round trips. A reader that seeks
//! randomly triggers no prefetch and is charged only for the parts that it reads.

use sakia_protocol::ids::Offset;
use sakia_remote::tiered::Contents;

use super::Tiered;
use super::read_cache::PartPlace;
use super::reader::SegmentReader;

/// The number of parts that are downloaded ahead of a sequential reader. Four hide the latency of an object store.
pub const PREFETCH_PARTS: usize = 4;

/// Starts to download the parts after `current` if the read is sequential. The next segment starts at `next_offset`.
pub(super) fn prefetch(reader: &SegmentReader<'_>, current: PartPlace<'_>, mut next_offset: Offset) {
    if !is_sequential(reader, current) {
        return;
    }
    let SegmentReader { cache, state, attribution } = reader;
    let prefetch_segment = |tiered: &Tiered, contents: &Contents, first: usize, parts_ahead: usize| {
        let numbers = first..contents.parts.len();
        for number in numbers.clone().take(PREFETCH_PARTS.saturating_sub(parts_ahead)) {
            cache.begin_part(PartPlace { key: current.key, tiered, contents, number }, attribution);
        }
        parts_ahead + numbers.len()
    };
    let mut parts_ahead = prefetch_segment(current.tiered, current.contents, current.number + 1, 0);
    // A segment's parts cannot be requested without its manifest, so manifests are prefetched twice as far ahead.
    while parts_ahead < 2 * PREFETCH_PARTS && next_offset < state.log().local_start() {
        let Some((remote, end)) = state.segment_at(next_offset) else { return };
        parts_ahead = match cache.begin_contents(current.key, &remote, attribution) {
            Some(contents) => prefetch_segment(&remote, &contents, 0, parts_ahead),
            None => parts_ahead + 1,
        };
        next_offset = end;
    }
}

/// Whether the preceding part is cached or, for the first part of a segment, the preceding manifest.
fn is_sequential(reader: &SegmentReader<'_>, PartPlace { tiered, number, .. }: PartPlace<'_>) -> bool {
    if number > 0 {
        return reader.cache.holds_part(tiered, number - 1);
    }
    let previous = tiered.segment.base.previous().and_then(|offset| reader.state.segment_at(offset));
    previous.is_some_and(|(previous, _)| reader.cache.holds_contents(&previous))
}
