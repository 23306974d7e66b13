//! Forwards the parts of a member's requests for which this broker is its relay. See docs/design/relay.md.
//!
//! The member's session is checked by the group's leader on this broker, which rejects the partitions of other leaders.
//! Each of those leaders gets its part in an `Upstream` session, and its results replace the rejections.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use sakia_coordinator::Ticket;
use sakia_coordinator::share::leader::{
    AcquiredRecords, FetchParams, ForeignPartitions, ShareGroupLeader, ShareRequest,
};
use sakia_io::sync::join::{join, join_all};
use sakia_io::sync::notify::Notify;
use sakia_io::sync::select::alongside;
use sakia_io::{OneshotReceiver, now, random_u64};
use sakia_network::forwarded_client::ForwardedClient;
use sakia_protocol::ids::{BrokerId, TopicIdPartition};
use usize_cast::IntoUsize;

use super::ShareReply;
use super::group::LedGroup;
use super::upstream::{Upstream, UpstreamRequest};
use crate::partition::relay_route::{remote_leader, uses_relays};
use crate::replica_manager::ReplicaManager;

/// The client in whose name a relay sends requests.
pub struct RelayedClient {
    pub identity: ForwardedClient,
    pub client_id: String,
}

/// The upstream sessions of a group's members, by member ID and leader. They end with the member's session here.
#[derive(Default)]
pub(super) struct Upstreams(RefCell<BTreeMap<String, BTreeMap<BrokerId, Rc<Upstream>>>>);

impl Upstreams {
    pub(super) fn close_orphans(&self, leader: &ShareGroupLeader) {
        for (_, upstreams) in self.0.borrow_mut().extract_if(.., |member_id, _| !leader.has_session(member_id)) {
            upstreams.values().for_each(|upstream| upstream.close());
        }
    }

    /// Returns a member's session at the current address of a leader, unless that is not registered or this broker
    /// has too many sessions.
    fn get(&self, group: &LedGroup, member: &RelayedMember, leader: BrokerId) -> Option<Rc<Upstream>> {
        let replicas = &group.manager.replicas;
        let address = replicas.metadata().peer_address(leader)?;
        let mut members = self.0.borrow_mut();
        let upstreams = members.entry(member.id.clone()).or_default();
        if upstreams.get(&leader).is_none_or(|upstream| !upstream.has_address(&address)) {
            upstreams.insert(leader, Rc::new(Upstream::new(&group.manager, address, &group.id, &member.client)?));
        }
        upstreams.get(&leader).cloned()
    }
}

/// What a relay needs of a member's request, apart from its partitions.
pub(super) struct RelayedMember {
    id: String,
    client: RelayedClient,
    /// The limits of a fetch, without its partitions.
    fetch: Option<FetchParams>,
}

impl RelayedMember {
    pub(super) fn of(request: &ShareRequest, client: RelayedClient) -> Self {
        let limits = |fetch: &FetchParams| FetchParams { added: Vec::new(), forgotten: Vec::new(), ..*fetch };
        let fetch = request.fetch.as_ref().map(limits);
        Self { id: request.member_id.clone(), client, fetch }
    }
}

/// A request of which other leaders have a part.
pub(super) struct RelayedRequest {
    ticket: Ticket,
    parts: Vec<(Rc<Upstream>, UpstreamRequest)>,
}

impl RelayedRequest {
    /// Splits the `foreign` partitions of a request by leader, and divides its limits among them and this broker.
    /// Returns `None` if this broker is not the relay of any.
    pub(super) fn plan(
        group: &LedGroup,
        ticket: Ticket,
        member: &RelayedMember,
        foreign: ForeignPartitions,
    ) -> Option<Self> {
        let replicas = &group.manager.replicas;
        let mut by_leader: BTreeMap<BrokerId, UpstreamRequest> = BTreeMap::new();
        for key in foreign.fetched {
            let Some(leader) = relayed_leader(replicas, &key) else { continue };
            let new_part = || UpstreamRequest { fetch: member.fetch.clone(), ..Default::default() };
            if let Some(fetch) = &mut by_leader.entry(leader).or_insert_with(new_part).fetch {
                fetch.added.push(key);
            }
        }
        for (key, acknowledgements) in foreign.acknowledgements {
            let Some(leader) = relayed_leader(replicas, &key) else { continue };
            by_leader.entry(leader).or_default().acknowledgements.insert(key, acknowledgements);
        }
        let connect = |(leader, part)| Some((group.upstreams.get(group, member, leader)?, part));
        let mut parts: Vec<_> = by_leader.into_iter().filter_map(connect).collect();
        if parts.is_empty() {
            return None;
        }
        let mut local = if foreign.has_local_fetch { member.fetch.clone() } else { None };
        let remote = parts.iter_mut().filter_map(|(_, part)| part.fetch.as_mut());
        divide(remote.chain(&mut local).collect(), random_u64().into_usize());
        if let Some(fetch) = &local {
            group.update(|leader| leader.limit_fetch(ticket, fetch, now().as_duration()));
        }
        Some(Self { ticket, parts })
    }

    /// Sends the parts, and merges their results into the `local` reply. Once any leader has returned records, the
    /// others stop waiting.
    pub(super) async fn complete(self, group: &LedGroup, local: OneshotReceiver<ShareReply>) -> Option<ShareReply> {
        let first_records_at = Cell::new(None);
        let has_records = Notify::default();
        let note_records = || {
            first_records_at.update(|first| first.or(Some(now())));
            has_records.notify();
        };
        let local = async {
            let reply = local.await?;
            if reply.response.iter().flatten().any(|(_, partition)| !partition.records.ranges.is_empty()) {
                note_records();
            }
            Some(reply)
        };
        let remote = join_all(self.parts.iter().map(async |(upstream, part)| {
            let results = upstream.exchange(part).await?;
            if results.values().any(|partition| !partition.records.ranges.is_empty()) {
                note_records();
            }
            Some(results)
        }));
        let interrupt = async {
            has_records.wait().await;
            group.update(|leader| leader.end_wait(self.ticket, now().as_duration()));
            self.parts.iter().for_each(|(upstream, _)| upstream.interrupt());
        };
        let (reply, remote) = alongside(join(local, remote), interrupt).await;
        let mut reply = reply?;
        let Ok(response) = &mut reply.response else { return Some(reply) };
        for ((_, part), results) in self.parts.iter().zip(remote) {
            part.merge(results, response);
        }
        let has_expired = first_records_at.get().is_some_and(|at| now() >= at + reply.lock_duration);
        let is_released = self.parts.iter().any(|(upstream, _)| upstream.is_closed());
        if has_expired || is_released {
            response.values_mut().for_each(|partition| partition.records = AcquiredRecords::default());
        }
        Some(reply)
    }
}

/// Returns the leader of a partition, if this broker is its relay.
fn relayed_leader(replicas: &ReplicaManager, key: &TopicIdPartition) -> Option<BrokerId> {
    replicas.with_image(|image| {
        let topic = image.topic(&key.topic_id)?;
        let is_enabled = uses_relays(&replicas.config, &topic.name, &replicas.metadata().topic_config(topic));
        remote_leader(image, key, replicas.config.node_id).filter(|_| is_enabled)
    })
}

/// Divides the limits of one fetch, of which each leader has a copy. Each still returns at least one batch.
///
/// The remainder of the records goes to the leaders from `first` on. That is chosen at random, because a fixed turn could
/// keep step with the rotation of a leader's partitions. If some leaders get no records, the others wait less long.
fn divide(mut fetches: Vec<&mut FetchParams>, first: usize) {
    let count = fetches.len();
    fetches.rotate_left(first.checked_rem(count).unwrap_or(0));
    for (position, fetch) in fetches.into_iter().enumerate() {
        let records = fetch.budget.records;
        fetch.budget.records = records / count + usize::from(position < records % count);
        fetch.budget.bytes /= count;
        fetch.min_bytes /= count;
        if records < count {
            fetch.max_wait /= u32::try_from(count).unwrap_or(u32::MAX);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use sakia_coordinator::share::leader::FetchBudget;

    use super::*;

    #[test]
    fn leaders_together_acquire_no_more_than_the_member_asked_for_and_take_turns() {
        let shares = |records, first| {
            let budget = FetchBudget { records, bytes: 900, is_record_limit: true, range_records: 1 };
            let max_wait = Duration::from_millis(600);
            let fetch = FetchParams { added: Vec::new(), forgotten: Vec::new(), budget, min_bytes: 1, max_wait };
            let mut fetches = [(); 3].map(|()| fetch.clone());
            divide(fetches.iter_mut().collect(), first);
            (fetches.each_ref().map(|it| it.budget.records), fetches[0].budget.bytes, fetches[0].max_wait.as_millis())
        };
        assert_eq!(shares(500, 0), ([167, 167, 166], 300, 600));
        assert_eq!([0, 1, 2].map(|first| shares(1, first).0), [[1, 0, 0], [0, 1, 0], [0, 0, 1]]);
        assert_eq!(shares(2, 7).2, 200);
    }
}
