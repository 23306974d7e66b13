//! A generational slab of in-flight operations. Freed slots are reused in LIFO order, so IDs depend only on the
//! sequence of calls.

use usize_cast::IntoUsize;

use crate::driver::OpId;

pub(crate) struct Slab<T> {
    entries: Vec<Entry<T>>,
    free: Vec<u32>,
}

struct Entry<T> {
    generation: u32,
    value: Option<T>,
}

impl<T> Slab<T> {
    pub(crate) fn new() -> Slab<T> {
        Slab { entries: Vec::new(), free: Vec::new() }
    }

    pub(crate) fn insert(&mut self, value: T) -> OpId {
        let slot = self.free.pop().unwrap_or_else(|| {
            self.entries.push(Entry { generation: 0, value: None });
            u32::try_from(self.entries.len() - 1).expect("slot count fits in u32")
        });
        let entry = &mut self.entries[slot.into_usize()];
        assert!(entry.value.is_none(), "free slot is occupied");
        entry.generation = entry.generation.wrapping_add(1);
        entry.value = Some(value);
        OpId::new(slot, entry.generation)
    }

    pub(crate) fn get_mut(&mut self, id: OpId) -> Option<&mut T> {
        let entry = self.entries.get_mut(id.slot())?;
        let slot = u32::try_from(id.slot()).ok()?;
        if OpId::new(slot, entry.generation) == id { entry.value.as_mut() } else { None }
    }

    pub(crate) fn remove(&mut self, id: OpId) -> Option<T> {
        self.get_mut(id)?;
        let value = self.entries[id.slot()].value.take();
        self.free.push(u32::try_from(id.slot()).expect("slot index fits in u32"));
        value
    }

    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        self.entries.len() - self.free.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stale_id_does_not_match_reused_slot() {
        let mut slots = Slab::new();
        let first = slots.insert('a');
        assert_eq!(slots.remove(first), Some('a'));
        let second = slots.insert('b');
        assert_eq!(first.slot(), second.slot());
        assert!(slots.get_mut(first).is_none());
        assert!(slots.remove(first).is_none());
        assert_eq!(slots.remove(second), Some('b'));
        assert_eq!(slots.len(), 0);
    }
}
