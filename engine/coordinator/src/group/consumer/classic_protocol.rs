//! The subscriptions and assignments that classic consumers embed in `JoinGroup` and `SyncGroup`.
//!
//! ```text
//! subscription  version i16 · topics []string · user data bytes or null · [1+] owned partitions ·
//!               [2+] generation i32 · [3+] rack string or null
//! assignment    version i16 · partitions · user data bytes or null
//! partitions    count i32, each { topic string · indexes []i32 }
//! ```
//! Later versions only append fields, so trailing bytes are ignored.

use std::collections::BTreeSet;

use bytes::Bytes;
use sakia_protocol::codec::{Reader, WireError, Writer};

use crate::group::metadata::TopicCatalog;
use crate::group::modern::partitions::{Partitions, by_topic, of_topic};

const VERSION_MAX: i16 = 3;

/// A classic member's metadata for one protocol.
pub(super) struct ClassicSubscription {
    pub(super) topics: BTreeSet<String>,
    /// The partitions that a cooperative member keeps during the rebalance. An eager member has revoked them all.
    pub(super) owned: Partitions,
    pub(super) rack_id: Option<String>,
}

pub(super) fn read_subscription(bytes: &Bytes, catalog: &TopicCatalog) -> Result<ClassicSubscription, WireError> {
    let mut r = Reader::new(bytes);
    let version = r.i16()?;
    let topics = r.array::<String>(0)?.into_iter().collect();
    r.nullable_bytes()?;
    let owned = if version >= 1 { read_partitions(&mut r, catalog)? } else { Partitions::new() };
    if version >= 2 {
        r.i32()?;
    }
    let rack_id = if version >= 3 { r.nullable_string()?.filter(|rack| !rack.is_empty()) } else { None };
    Ok(ClassicSubscription { topics, owned, rack_id })
}

/// Returns the partitions of an assignment, and whether the client's assignor has attached data of its own.
pub(super) fn read_assignment(bytes: &Bytes, catalog: &TopicCatalog) -> Result<(Partitions, bool), WireError> {
    if bytes.is_empty() {
        return Ok((Partitions::new(), false));
    }
    let mut r = Reader::new(bytes);
    r.i16()?;
    let partitions = read_partitions(&mut r, catalog)?;
    Ok((partitions, r.nullable_bytes()?.is_some_and(|user_data| !user_data.is_empty())))
}

/// Reads a list of partitions and skips those of unknown topics.
fn read_partitions(r: &mut Reader<'_>, catalog: &TopicCatalog) -> Result<Partitions, WireError> {
    let mut partitions = Partitions::new();
    for _ in 0..r.count(6)? {
        let name = r.str()?;
        let indexes = r.array::<i32>(0)?;
        if let Some(topic) = catalog.source().topic(name) {
            partitions.extend(of_topic(topic.id, indexes.into_iter().filter(|index| *index < topic.partitions)));
        }
    }
    Ok(partitions)
}

/// Encodes an assignment in the version of the member's subscription. Deleted topics are left out.
pub(super) fn write_assignment(partitions: &Partitions, subscription: &Bytes, catalog: &TopicCatalog) -> Bytes {
    let named = by_topic(partitions).into_iter();
    let topics: Vec<_> = named.filter_map(|(id, indexes)| Some((catalog.source().topic_name(id)?, indexes))).collect();
    let write = || -> Result<Bytes, WireError> {
        let mut w = Writer::new();
        w.i16(Reader::new(subscription).i16().map_or(0, |version| version.clamp(0, VERSION_MAX)));
        w.length(Some(topics.len()))?;
        for (name, indexes) in &topics {
            w.string(name)?;
            w.array(indexes, 0)?;
        }
        w.nullable_bytes(None)?;
        Ok(w.into_bytes())
    };
    write().expect("topic names and partition counts are within the limits of the format")
}
