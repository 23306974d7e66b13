//! Records which object stores belong to the cluster.
//!
//! The first broker that uses a store writes an *ownership marker* to it, and the controller commits a [`StoreClaim`]
//! that names the marker. Every broker then looks for that marker at its own URL, so a location is identified by its
//! contents rather than by the spelling of its URL. See docs/design/ownership.md.

use std::fmt;

use sakia_protocol::binary::{binary_as, binary_struct};
use sakia_protocol::ids::{BrokerEpoch, Uuid};

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum StoreId {
    /// The bucket at this position in `remote.wal.storage.url`.
    Wal(u8),
    /// The store in `remote.log.storage.url`.
    Tiered,
}

/// The ownership marker that identifies one of the cluster's stores. A claim never changes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct StoreClaim {
    /// The cluster incarnation in which the marker was written.
    pub incarnation: Uuid,
    /// The registration of the broker that wrote the marker.
    pub broker_epoch: BrokerEpoch,
    /// The URL that this broker used. It appears only in messages.
    pub url: String,
}

impl StoreId {
    pub fn from_wire(number: i8) -> Self {
        u8::try_from(number).map_or(Self::Tiered, Self::Wal)
    }

    /// Returns the index of a WAL bucket, or -1 for tiered storage.
    pub const fn to_wire(self) -> i8 {
        match self {
            Self::Wal(index) => index.cast_signed(),
            Self::Tiered => -1,
        }
    }

    /// Returns the store's name in object keys and metric labels.
    pub fn name(self) -> String {
        match self {
            Self::Wal(index) => format!("wal{index}"),
            Self::Tiered => "tiered".to_owned(),
        }
    }

    pub const fn config_key(self) -> &'static str {
        match self {
            Self::Wal(_) => "remote.wal.storage.url",
            Self::Tiered => "remote.log.storage.url",
        }
    }
}

impl fmt::Display for StoreId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Wal(index) => write!(f, "WAL bucket {index}"),
            Self::Tiered => f.write_str("tiered storage"),
        }
    }
}

binary_as!(StoreId => i8, Self::to_wire, |number| Some(Self::from_wire(number)));
binary_struct!(StoreClaim { incarnation, broker_epoch, url });
