//! The key map, which holds the latest offset of each key among the dirty records.
//!
//! A key is represented by its 128-bit SipHash. The hash is keyed with a secret, so that a producer cannot construct
//! colliding keys and delete the records of others.
//!
//! The map consists of many small hash tables that grow separately. It therefore uses only the memory that its keys
//! need, and growing never takes long or needs much more than the limit.

use sakia_protocol::ids::Offset;
use siphasher::sip128::SipHasher13;

/// The size that a table reaches before the map is divided into more of them.
const TABLE_BYTES: usize = 256 * 1024;

/// The size of the largest map, as in Kafka. It bounds the number of tables, which all exist from the start.
const MAP_BYTES_MAX: usize = 2 << 30;

/// The smallest table, which holds three keys.
const TABLE_SLOTS_MIN: usize = 4;

/// The hash of a key and the offset of its latest record, in 20 bytes.
#[derive(Clone, Copy, Default)]
#[repr(Rust, packed(4))]
struct Slot {
    hash: u128,
    /// One more than the distance of the offset from the map's base offset, or zero if the slot is free.
    relative: u32,
}

/// A hash table with linear probing, which is at most three quarters full.
struct Table {
    slots: Vec<Slot>,
    keys: usize,
}

impl Table {
    fn new(slots: usize) -> Self {
        Self { slots: vec![Slot::default(); slots], keys: 0 }
    }

    /// Returns the index of the slot that has `hash`, or else of the free slot where it belongs.
    fn find(&self, hash: u128) -> usize {
        let mut at = scale(hash, self.slots.len());
        while self.slots[at].relative != 0 && { self.slots[at].hash } != hash {
            at = if at + 1 == self.slots.len() { 0 } else { at + 1 };
        }
        at
    }

    fn resize(&mut self, slots: usize) {
        for slot in std::mem::replace(&mut self.slots, vec![Slot::default(); slots]) {
            if slot.relative != 0 {
                let at = self.find(slot.hash);
                self.slots[at] = slot;
            }
        }
    }
}

fn capacity(slots: usize) -> usize {
    slots * 3 / 4
}

/// Maps the low 64 bits of a hash to `0..len` without a division.
fn scale(hash: u128, len: usize) -> usize {
    let scaled = ((hash & u128::from(u64::MAX)) * u128::try_from(len).expect("usize fits in u128")) >> 64;
    usize::try_from(scaled).expect("the result is below `len`")
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct KeyMapFull;

pub(super) struct KeyMap {
    hasher: SipHasher13,
    base: Offset,
    tables: Vec<Table>,
    table_slots_max: usize,
}

impl KeyMap {
    /// Creates a map of at most `bytes_max` bytes, but for at least three keys, for the offsets from `base` on.
    pub(super) fn new(bytes_max: usize, base: Offset, secret: &[u8; 16]) -> Self {
        let bytes_max = bytes_max.min(MAP_BYTES_MAX);
        let tables = (bytes_max / TABLE_BYTES).max(1);
        Self {
            hasher: SipHasher13::new_with_key(secret),
            base,
            tables: (0..tables).map(|_| Table::new(TABLE_SLOTS_MIN)).collect(),
            table_slots_max: (bytes_max / tables / size_of::<Slot>()).max(TABLE_SLOTS_MIN),
        }
    }

    /// Records that the latest record of `key` is at `offset`.
    ///
    /// # Errors
    /// [`KeyMapFull`] if the key is new and has no space, or if the offset is 2^32 - 1 or more above the base offset.
    pub(super) fn insert(&mut self, key: &[u8], offset: Offset) -> Result<(), KeyMapFull> {
        let relative = u32::try_from(offset.get() - self.base.get() + 1).map_err(|_| KeyMapFull)?;
        let (hash, table) = self.locate(key);
        let table = &mut self.tables[table];
        let mut at = table.find(hash);
        if table.slots[at].relative == 0 {
            if table.keys == capacity(table.slots.len()) {
                let slots = (2 * table.slots.len()).min(self.table_slots_max);
                if table.keys == capacity(slots) {
                    return Err(KeyMapFull);
                }
                table.resize(slots);
                at = table.find(hash);
            }
            table.keys += 1;
        }
        table.slots[at] = Slot { hash, relative };
        Ok(())
    }

    /// Returns whether the map has a later record with the same key, which makes the record at `offset` obsolete.
    pub(super) fn is_superseded(&self, key: &[u8], offset: Offset) -> bool {
        let (hash, table) = self.locate(key);
        let table = &self.tables[table];
        let relative = table.slots[table.find(hash)].relative;
        relative != 0 && i64::from(relative - 1) > offset.get() - self.base.get()
    }

    /// Returns the number of keys as a percentage of the most that the map can hold.
    pub(super) fn utilization_percent(&self) -> usize {
        let keys: usize = self.tables.iter().map(|table| table.keys).sum();
        100 * keys / (self.tables.len() * capacity(self.table_slots_max))
    }

    /// Returns the hash of a key and the index of its table.
    fn locate(&self, key: &[u8]) -> (u128, usize) {
        let hash = self.hasher.hash(key).as_u128();
        (hash, scale(hash >> 64, self.tables.len()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn allocated_bytes(map: &KeyMap) -> usize {
        map.tables.iter().map(|table| table.slots.capacity() * size_of::<Slot>()).sum()
    }

    #[test]
    fn map_grows_up_to_its_limit_and_then_accepts_only_known_keys() {
        for bytes_max in [80, 100, 1000, 600_000] {
            let mut map = KeyMap::new(bytes_max, Offset::new(50), &[7; 16]);
            assert!(allocated_bytes(&map) <= 160);
            let keys = (50..).take_while(|n: &i64| map.insert(&n.to_be_bytes(), Offset::new(*n)).is_ok()).count();
            assert!(allocated_bytes(&map) <= bytes_max && keys >= bytes_max / 30, "{keys} keys in {bytes_max} bytes");
            assert!(map.utilization_percent() > 90);
            for n in (50_i64..).take(keys) {
                let is_superseded = |offset| map.is_superseded(&n.to_be_bytes(), Offset::new(offset));
                assert_eq!([0, n - 1, n, n + 1].map(is_superseded), [true, true, false, false]);
            }
            assert!(!map.is_superseded(b"unknown", Offset::ZERO));
            assert_eq!(map.insert(&50_i64.to_be_bytes(), Offset::new(1 << 31)), Ok(()));
            assert!(map.is_superseded(&50_i64.to_be_bytes(), Offset::new(50)));
        }
    }

    #[test]
    fn empty_map_is_small_whatever_its_limit() {
        assert!(allocated_bytes(&KeyMap::new(usize::MAX, Offset::ZERO, &[7; 16])) < 1 << 20);
    }

    #[test]
    fn offset_too_far_from_the_base_fills_the_map() {
        let mut map = KeyMap::new(1000, Offset::ZERO, &[7; 16]);
        let last = i64::from(u32::MAX) - 1;
        assert_eq!(map.insert(b"a", Offset::new(last)), Ok(()));
        assert_eq!(map.insert(b"a", Offset::new(last + 1)), Err(KeyMapFull));
    }
}
