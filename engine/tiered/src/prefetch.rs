//! Prefetches the parts that a sequential reader will need next.
//!
//! Prefetching continues across segment boundaries, so that a new segment does not add round trips. A reader that seeks
//! randomly triggers no prefetch and is charged only for the parts that it reads.

use sakia_protocol::ids::Offset;
use sakia_remote::tiered::SegmentManifest;

use crate::RemoteSegment;
use crate::read_cache::PartLocation;
use crate::reader::SegmentReader;

/// The number of parts that are downloaded ahead of a sequential reader. Four hide the latency of an object store.
pub const PREFETCH_PARTS: usize = 4;

/// Starts to download the parts after `current` if the read is sequential. The next segment starts at `next_offset`.
pub(crate) fn prefetch(reader: &SegmentReader<'_>, current: PartLocation<'_>, mut next_offset: Offset) {
    if !is_sequential(reader, current) {
        return;
    }
    let SegmentReader { cache, state, attribution } = reader;
    let prefetch_segment = |remote: &RemoteSegment, manifest: &SegmentManifest, first: usize, parts_ahead: usize| {
        let numbers = first..manifest.parts.len();
        for number in numbers.clone().take(PREFETCH_PARTS.saturating_sub(parts_ahead)) {
            cache.prefetch_part(PartLocation { key: current.key, remote, manifest, number }, attribution);
        }
        parts_ahead + numbers.len()
    };
    let mut parts_ahead = prefetch_segment(current.remote, current.manifest, current.number + 1, 0);
    // A segment's parts cannot be requested without its manifest, so manifests are prefetched twice as far ahead.
    while parts_ahead < 2 * PREFETCH_PARTS && next_offset < state.log().local_log_start_offset() {
        let Some((remote, end)) = state.segment_at(next_offset) else { return };
        parts_ahead = match cache.prefetch_manifest(current.key, &remote, attribution) {
            Some(manifest) => prefetch_segment(&remote, &manifest, 0, parts_ahead),
            None => parts_ahead + 1,
        };
        next_offset = end;
    }
}

/// Whether the preceding part is cached or, for the first part of a segment, the preceding manifest.
fn is_sequential(reader: &SegmentReader<'_>, PartLocation { remote, number, .. }: PartLocation<'_>) -> bool {
    if number > 0 {
        return reader.cache.contains_part(remote, number - 1);
    }
    let previous = remote.metadata.base.previous().and_then(|offset| reader.state.segment_at(offset));
    previous.is_some_and(|(previous, _)| reader.cache.contains_manifest(&previous))
}
