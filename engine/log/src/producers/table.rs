//! The compact map in which a partition keeps its producers.
//!
//! The map is a sorted list of *pages*, each with up to 64 producers. A page stores its entries back to back as zigzag
//! varints:
//! ```text
//! epoch | coordinator_epoch | open_transaction | last_marker | batches
//! for each batch: last_sequence | last_offset | offset_delta | timestamp
//! last_timestamp
//! ```
//! The fields of a batch are differences from those of the previous batch, and `last_timestamp` is the difference from
//! the last batch's timestamp. With its ID, its part of the page and unused capacity, a producer typically takes 40
//! bytes with one batch, 50 with two and 80 with five.
//!
//! Clones share their pages until one of them writes. A clone thus costs a reference count per page, and a task can
//! walk it across yields or on another thread.

use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use sakia_io::prefetch::{Prefetch, prefetch_leaf, prefetch_slice};
use sakia_protocol::batch::{read_varlong, write_varlong};
use sakia_protocol::ids::{Offset, OffsetDelta, ProducerEpoch, ProducerId};
use smallvec::SmallVec;

use super::{BatchMetadata, ProducerEntry};

/// The number of entries above which a page is split. A change to an entry moves the bytes of the later ones.
const PAGE_ENTRIES_MAX: usize = 64;

/// The memory of a page apart from the contents of its vectors: the reference counts, the page itself, and the
/// allocator's overhead for four allocations.
const PAGE_OVERHEAD_BYTES: usize = 2 * size_of::<usize>() + size_of::<Page>() + 4 * 16;

/// The inline capacity fits the largest entry, so that encoding does not allocate.
type EncodedEntry = SmallVec<[u8; 256]>;

#[derive(Clone, Default)]
pub(super) struct ProducerTable {
    /// The pages in the order of their IDs. None is empty.
    pages: Vec<Arc<Page>>,
    len: usize,
    /// The sum of [`Page::bytes`].
    page_bytes: usize,
}

impl ProducerTable {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Returns the memory that the table has allocated.
    pub(super) fn bytes(&self) -> usize {
        self.page_bytes + self.pages.capacity() * size_of::<Arc<Page>>()
    }

    pub(super) fn get(&self, id: ProducerId) -> Option<ProducerEntry> {
        let page = self.pages.get(self.page_of(id))?;
        let index = page.ids.binary_search(&id).ok()?;
        Some(decode(page.encoded(index)))
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (ProducerId, ProducerEntry)> {
        self.pages.iter().flat_map(|page| page.iter()).map(|(id, encoded)| (id, decode(encoded)))
    }

    /// Adds or replaces a producer.
    pub(super) fn insert(&mut self, id: ProducerId, entry: &ProducerEntry) {
        let number = self.page_of(id);
        if self.pages.is_empty() {
            self.splice(0..0, vec![Page::from_iter([(id, &encode(entry)[..])])]);
            return;
        }
        let shared = &mut self.pages[number];
        self.len -= shared.ids.len();
        self.page_bytes -= shared.bytes();
        let page = Arc::make_mut(shared);
        page.insert(id, &encode(entry));
        self.len += page.ids.len();
        self.page_bytes += page.bytes();
        if page.ids.len() > PAGE_ENTRIES_MAX {
            let half = PAGE_ENTRIES_MAX / 2;
            let halves = vec![page.iter().take(half).collect(), page.iter().skip(half).collect()];
            self.splice(number..number + 1, halves);
        }
    }

    /// Removes the entries that `keep` rejects from the page that covers `from`. Returns the first ID of the next page.
    pub(super) fn retain_page(
        &mut self,
        from: ProducerId,
        mut keep: impl FnMut(&ProducerEntry) -> bool,
    ) -> Option<ProducerId> {
        let number = self.page_of(from);
        let page = self.pages.get(number)?;
        let next = self.pages.get(number + 1).map(|next| next.ids[0]);
        let kept: Vec<_> = page.iter().filter(|(_, encoded)| keep(&decode(encoded))).collect();
        if kept.len() < page.ids.len() {
            let replacement = if kept.is_empty() { Vec::new() } else { vec![Page::from_iter(kept)] };
            self.splice(number..number + 1, replacement);
            if self.pages.len() <= self.pages.capacity() / 4 {
                self.pages.shrink_to_fit();
            }
        }
        next
    }

    /// Returns the number of the page to which `id` belongs, or 0 if there is no page.
    fn page_of(&self, id: ProducerId) -> usize {
        self.pages.partition_point(|page| page.ids[0] <= id).saturating_sub(1)
    }

    fn splice(&mut self, numbers: Range<usize>, replacement: Vec<Page>) {
        for added in &replacement {
            self.len += added.ids.len();
            self.page_bytes += added.bytes();
        }
        for removed in self.pages.splice(numbers, replacement.into_iter().map(Arc::new)) {
            self.len -= removed.ids.len();
            self.page_bytes -= removed.bytes();
        }
    }
}

/// Covers the only page that most partitions have.
impl Prefetch for ProducerTable {
    #[inline(always)]
    fn prefetch(&self, depth: usize) {
        let [page] = &self.pages[..] else { return };
        match depth {
            0 => prefetch_slice(&self.pages),
            1 => prefetch_leaf::<Page>(page, 0),
            2 => {
                prefetch_slice(&page.ids);
                prefetch_slice(&page.ends);
                prefetch_slice(&page.entries);
            }
            _ => {}
        }
    }
}

impl PartialEq for ProducerTable {
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other.iter())
    }
}

impl Eq for ProducerTable {}

impl fmt::Debug for ProducerTable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter()).finish()
    }
}

#[derive(Clone, Default)]
struct Page {
    /// The producers in ascending order.
    ids: Vec<ProducerId>,
    /// Where the entry of each producer ends in `entries`.
    ends: Vec<u16>,
    entries: Vec<u8>,
}

impl Page {
    fn bytes(&self) -> usize {
        let per_producer = self.ids.capacity() * size_of::<ProducerId>() + self.ends.capacity() * size_of::<u16>();
        PAGE_OVERHEAD_BYTES + per_producer + self.entries.capacity()
    }

    fn start(&self, index: usize) -> u16 {
        if index == 0 { 0 } else { self.ends[index - 1] }
    }

    fn range(&self, index: usize) -> Range<usize> {
        self.start(index).into()..self.ends[index].into()
    }

    fn encoded(&self, index: usize) -> &[u8] {
        &self.entries[self.range(index)]
    }

    fn iter(&self) -> impl Iterator<Item = (ProducerId, &[u8])> {
        self.ids.iter().enumerate().map(|(index, id)| (*id, self.encoded(index)))
    }

    fn insert(&mut self, id: ProducerId, encoded: &[u8]) {
        let index = self.ids.binary_search(&id).unwrap_or_else(|index| {
            reserve(&mut self.ids, 1);
            reserve(&mut self.ends, 1);
            self.ids.insert(index, id);
            self.ends.insert(index, self.start(index));
            index
        });
        let old = self.range(index);
        let old_len = old.len();
        if old_len == encoded.len() {
            self.entries[old].copy_from_slice(encoded);
            return;
        }
        reserve(&mut self.entries, encoded.len().saturating_sub(old_len));
        self.entries.splice(old, encoded.iter().copied());
        for end in &mut self.ends[index..] {
            *end = to_position(usize::from(*end) + encoded.len() - old_len);
        }
    }
}

/// Builds a page without unused capacity from encoded entries in ascending order.
impl<'a> FromIterator<(ProducerId, &'a [u8])> for Page {
    fn from_iter<I: IntoIterator<Item = (ProducerId, &'a [u8])>>(entries: I) -> Self {
        let mut page = Self::default();
        for (id, encoded) in entries {
            page.ids.push(id);
            page.entries.extend_from_slice(encoded);
            page.ends.push(to_position(page.entries.len()));
        }
        // A clone is allocated at its exact size. Shrinking in place would leave gaps in the heap.
        page.clone()
    }
}

fn to_position(position: usize) -> u16 {
    u16::try_from(position).expect("a page is smaller than 64 KiB")
}

/// Reserves `additional` items. The vector grows by an eighth, because doubling would waste up to half of it.
fn reserve<T>(items: &mut Vec<T>, additional: usize) {
    if items.capacity() - items.len() < additional {
        items.reserve_exact(additional + items.len() / 8);
    }
}

fn encode(entry: &ProducerEntry) -> EncodedEntry {
    let mut out = EncodedEntry::new();
    put(&mut out, entry.epoch.get().into());
    put(&mut out, entry.coordinator_epoch.into());
    put(&mut out, Offset::to_wire(entry.open_transaction));
    put(&mut out, Offset::to_wire(entry.last_marker));
    put(&mut out, i64::try_from(entry.window.len()).expect("a window has few batches"));
    let mut previous = [0; 4];
    for batch in &entry.window {
        let fields: [i64; 4] =
            [batch.last_sequence.into(), batch.last_offset.get(), batch.offset_delta.get(), batch.timestamp_ms];
        for (field, previous) in fields.into_iter().zip(previous) {
            put(&mut out, field.wrapping_sub(previous));
        }
        previous = fields;
    }
    let [.., timestamp_ms] = previous;
    put(&mut out, entry.last_timestamp_ms.wrapping_sub(timestamp_ms));
    out
}

fn decode(mut encoded: &[u8]) -> ProducerEntry {
    let input = &mut encoded;
    let mut entry = ProducerEntry::new(ProducerEpoch::new(narrow(take(input))));
    entry.coordinator_epoch = narrow(take(input));
    entry.open_transaction = Offset::from_wire(take(input));
    entry.last_marker = Offset::from_wire(take(input));
    let mut fields = [0_i64; 4];
    for _ in 0..take(input) {
        for field in &mut fields {
            *field = field.wrapping_add(take(input));
        }
        let [last_sequence, last_offset, offset_delta, timestamp_ms] = fields;
        entry.window.push(BatchMetadata {
            last_sequence: narrow(last_sequence),
            last_offset: Offset::new(last_offset),
            offset_delta: OffsetDelta::new(offset_delta),
            timestamp_ms,
        });
    }
    let [.., timestamp_ms] = fields;
    entry.last_timestamp_ms = timestamp_ms.wrapping_add(take(input));
    assert!(input.is_empty(), "an entry must be decoded completely");
    entry
}

fn put(out: &mut EncodedEntry, value: i64) {
    write_varlong(value, |byte| out.push(byte));
}

fn take(input: &mut &[u8]) -> i64 {
    let value = read_varlong(|| input.split_off_first().copied().ok_or(()));
    value.ok().flatten().expect("an entry consists of whole varlongs")
}

fn narrow<T: TryFrom<i64>>(value: i64) -> T {
    T::try_from(value).unwrap_or_else(|_| panic!("{value} does not fit the field that it was encoded from"))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use sakia_io::sim::Random;

    use super::*;

    /// Returns a producer on an old, busy partition, which sends 100 records per second among 1,000 others.
    fn typical(batches: i32) -> ProducerEntry {
        let mut entry = ProducerEntry::new(ProducerEpoch::ZERO);
        for number in 0..batches {
            entry.last_timestamp_ms = 1_800_000_000_000 + i64::from(number) * 1000;
            entry.window.push(BatchMetadata {
                last_sequence: 500_000 + number * 100,
                last_offset: Offset::new(10_000_000_000 + i64::from(number) * 100_000),
                offset_delta: OffsetDelta::new(99),
                timestamp_ms: entry.last_timestamp_ms,
            });
        }
        entry
    }

    /// Returns an entry whose fields are often at the ends of their ranges.
    fn extreme(random: &mut Random) -> ProducerEntry {
        let offsets = [0, 63, 64, 1 << 40, i64::MAX];
        let timestamps = [i64::MIN, -1, 0, 1_800_000_000_000, i64::MAX];
        let mut entry = ProducerEntry::new(ProducerEpoch::new(*random.pick(&[0, 1, i16::MAX])));
        entry.coordinator_epoch = *random.pick(&[i32::MIN, -1, 7, i32::MAX]);
        entry.open_transaction = random.ratio(1, 2).then(|| Offset::new(*random.pick(&offsets)));
        entry.last_marker = random.ratio(1, 2).then(|| Offset::new(*random.pick(&offsets)));
        entry.last_timestamp_ms = *random.pick(&timestamps);
        for _ in 0..random.index(6) {
            entry.window.push(BatchMetadata {
                last_sequence: *random.pick(&[0, 9, i32::MAX]),
                last_offset: Offset::new(*random.pick(&offsets)),
                offset_delta: OffsetDelta::new(*random.pick(&[0, 99, i32::MAX.into()])),
                timestamp_ms: *random.pick(&timestamps),
            });
        }
        entry
    }

    fn retain(table: &mut ProducerTable, keep: impl Fn(&ProducerEntry) -> bool) {
        let mut next = Some(ProducerId::ZERO);
        while let Some(from) = next {
            next = table.retain_page(from, &keep);
        }
    }

    #[test]
    fn producer_takes_at_most_the_documented_memory() {
        const PRODUCERS: i64 = 5000;
        // Multiplying by a number that is coprime to the count shuffles the IDs.
        for step in [1, PRODUCERS - 1, 1777] {
            let mut table = ProducerTable::default();
            // A full window takes less than three times as much as one batch, which the limit of followers relies on.
            for (batches, bytes_max) in [(1, 40), (2, 50), (3, 60), (4, 70), (5, 80)] {
                for number in 0..PRODUCERS {
                    table.insert(ProducerId::new(number * step % PRODUCERS), &typical(batches));
                }
                let bytes = table.bytes() / table.len();
                println!("step {step}: {bytes} bytes with {batches} batches");
                assert!((bytes_max * 3 / 4..=bytes_max).contains(&bytes), "{bytes} bytes with {batches} batches");
            }
        }
    }

    #[test]
    fn table_equals_a_map_and_its_clones_do_not_change() {
        let random = &mut Random::seeded(1);
        let mut table = ProducerTable::default();
        let mut model = BTreeMap::new();
        for _ in 0..20 {
            let earlier_table = table.clone();
            let earlier_model = model.clone();
            for _ in 0..500 {
                let id = ProducerId::new(i64::try_from(random.index(2000)).unwrap());
                assert_eq!(table.get(id).as_ref(), model.get(&id));
                let entry = extreme(random);
                assert!(!encode(&entry).spilled());
                table.insert(id, &entry);
                model.insert(id, entry);
            }
            let removed_batches = random.index(6);
            retain(&mut table, |entry| entry.window.len() != removed_batches);
            model.retain(|_, entry| entry.window.len() != removed_batches);
            assert!(table.iter().eq(model.clone()) && earlier_table.iter().eq(earlier_model));
            assert_eq!(table.len(), model.len());
            assert_eq!(table.page_bytes, table.pages.iter().map(|page| page.bytes()).sum::<usize>());
        }
        retain(&mut table, |_| false);
        assert_eq!((table.len(), table.bytes()), (0, 0));
    }
}
