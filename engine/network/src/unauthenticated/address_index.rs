//! Groups connections by their address, to find the address that has the most in logarithmic time.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// The number of connections of an address, the ID of its oldest, and the address.
type Rank = (usize, Reverse<u64>, IpAddr);

/// A set of connections. A connection with a lower ID is older.
#[derive(Default)]
pub(super) struct AddressIndex {
    /// No inner set is empty.
    by_address: BTreeMap<IpAddr, BTreeSet<u64>>,
    ranks: BTreeSet<Rank>,
    len: usize,
}

impl AddressIndex {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn count(&self, address: IpAddr) -> usize {
        self.by_address.get(&address).map_or(0, BTreeSet::len)
    }

    pub(super) fn contains(&self, address: IpAddr, id: u64) -> bool {
        self.by_address.get(&address).is_some_and(|ids| ids.contains(&id))
    }

    pub(super) fn newest(&self, address: IpAddr) -> Option<u64> {
        self.by_address.get(&address)?.last().copied()
    }

    /// Returns the oldest connection of the address that has the most.
    pub(super) fn oldest_of_busiest(&self) -> Option<u64> {
        self.ranks.last().map(|(_, Reverse(id), _)| *id)
    }

    /// Adds or removes a connection.
    pub(super) fn set(&mut self, address: IpAddr, id: u64, is_member: bool) {
        if self.contains(address, id) == is_member {
            return;
        }
        let ids = self.by_address.entry(address).or_default();
        if let Some(oldest) = ids.first() {
            self.ranks.remove(&(ids.len(), Reverse(*oldest), address));
        }
        if is_member {
            ids.insert(id);
            self.len += 1;
        } else {
            ids.remove(&id);
            self.len -= 1;
        }
        match ids.first() {
            Some(oldest) => _ = self.ranks.insert((ids.len(), Reverse(*oldest), address)),
            None => _ = self.by_address.remove(&address),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn busiest_address_comes_first_and_age_breaks_ties() {
        let address = |id: u64| IpAddr::from([10, 0, 0, u8::from(id >= 3)]);
        let mut index = AddressIndex::default();
        for id in [1, 2, 3, 4, 5, 5] {
            index.set(address(id), id, true);
        }
        assert_eq!((index.len(), index.count(address(3)), index.newest(address(1))), (5, 3, Some(2)));
        let mut order = Vec::new();
        while let Some(id) = index.oldest_of_busiest() {
            index.set(address(id), id, false);
            order.push(id);
        }
        assert_eq!((order, index.by_address.len()), (vec![3, 1, 4, 2, 5], 0));
    }
}
