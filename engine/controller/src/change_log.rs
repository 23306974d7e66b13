//! Logs the metadata changes that operators look for: broker state changes, leader elections, ISR changes and
//! reassignments.
//!
//! One entry can change thousands of partitions, for example when a broker is fenced. Such changes are summarized at
//! info level and listed individually at debug level.

use sakia_metadata::event::PartitionChanged;
use sakia_metadata::image::{BrokerState, PartitionImage};
use sakia_metadata::impairment::Impairments;
use sakia_metadata::{Event, Image};
use sakia_protocol::ids::{BrokerId, MetadataIndex};
use tracing::{debug, error, info, warn};

/// If an entry has more changes of one kind, they are summarized.
const MAX_INDIVIDUAL_MESSAGES: usize = 5;

/// The most significant change to a partition. An election usually changes the ISR too, but is logged only once.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum PartitionChange {
    ReplicasChanged,
    ReassignmentStarted,
    LeaderElected,
    LeaderLost,
    IsrShrunk,
    IsrExpanded,
}

impl PartitionChange {
    const ALL: [Self; 6] = [
        Self::ReplicasChanged,
        Self::ReassignmentStarted,
        Self::LeaderElected,
        Self::LeaderLost,
        Self::IsrShrunk,
        Self::IsrExpanded,
    ];

    /// Returns `None` if the replicas, the leader and the members of the ISR are unchanged.
    fn between(before: &PartitionImage, after: &PartitionImage) -> Option<Self> {
        if before.replicas != after.replicas || before.reassignment != after.reassignment {
            Some(if after.reassignment.is_some() { Self::ReassignmentStarted } else { Self::ReplicasChanged })
        } else if before.leader != after.leader {
            Some(if after.leader.is_some() { Self::LeaderElected } else { Self::LeaderLost })
        } else if before.isr.iter().any(|member| !after.in_isr(member.broker)) {
            Some(Self::IsrShrunk)
        } else {
            (after.isr.len() > before.isr.len()).then_some(Self::IsrExpanded)
        }
    }

    fn message(self) -> &'static str {
        match self {
            Self::ReplicasChanged => "finished partition reassignment",
            Self::ReassignmentStarted => "started partition reassignment",
            Self::LeaderElected => "elected partition leader",
            Self::LeaderLost => "partition is offline because no replica is eligible to lead",
            Self::IsrShrunk => "shrank ISR",
            Self::IsrExpanded => "expanded ISR",
        }
    }
}

/// Logs the changes of the entry at `index`. `image` must be the state before the entry.
pub(crate) fn log_changes(image: &Image, index: MetadataIndex, events: &[Event]) {
    log_missing_logs(image, events);
    let mut partitions = Vec::new();
    for event in events {
        match event {
            Event::BrokerStateChanged(changed) => {
                let was_shutting_down =
                    image.brokers.get(&changed.broker).is_some_and(|broker| broker.state == BrokerState::ShuttingDown);
                let message = match changed.state {
                    BrokerState::Active => "unfenced broker",
                    BrokerState::ShuttingDown => "broker began controlled shutdown",
                    BrokerState::Fenced if was_shutting_down => "fenced broker after its controlled shutdown",
                    BrokerState::Fenced => "fenced broker",
                };
                info!(broker = %changed.broker, broker_epoch = %changed.broker_epoch, %index, "{message}");
            }
            Event::StoreClaimed(claimed) => info!(url = claimed.claim.url, "claimed {} for the cluster", claimed.store),
            Event::ImpairmentsChanged(changed) if changed.impairments == Impairments::NONE => {
                info!(broker = %changed.broker, "broker is no longer impaired");
            }
            Event::ImpairmentsChanged(changed) => {
                warn!(broker = %changed.broker, "broker is impaired: {}; see its log", changed.impairments);
            }
            Event::PartitionChanged(changed) => {
                let Some(before) = image.partition(&changed.key) else { continue };
                let change = PartitionChange::between(before, &changed.partition);
                partitions.extend(change.map(|change| (change, before, changed)));
            }
            _ => {}
        }
    }
    for kind in PartitionChange::ALL {
        let of_kind = || partitions.iter().filter(|(change, ..)| *change == kind);
        let count = of_kind().count();
        let is_summarized = count > MAX_INDIVIDUAL_MESSAGES;
        if is_summarized {
            info!(partitions = count, %index, "{} (summary)", kind.message());
        }
        for (_, before, changed) in of_kind() {
            log_partition(image, kind, before, changed, is_summarized);
        }
    }
}

/// Logs the partitions that begin to wait for the log of their last eligible replica (R3).
fn log_missing_logs(image: &Image, events: &[Event]) {
    let mut waiting = events.iter().filter_map(|event| {
        let Event::PartitionChanged(PartitionChanged { key, partition: after }) = event else { return None };
        let is_new = image.partition(key)?.awaited_log_dirs.is_empty() && !after.awaited_log_dirs.is_empty();
        if !is_new {
            return None;
        }
        Some((&image.topic(&key.topic_id)?.name, key.partition, after.last_known_leader?))
    });
    if let Some((topic, partition, broker)) = waiting.next() {
        error!(
            %broker, partitions = 1 + waiting.count(), first = %format_args!("{topic}-{partition}"),
            "partitions are offline because the broker is missing the only complete copy of their logs. Mount its \
             volume and restart it. If it last ran without that volume, the copy is under the mount point, so restart \
             it without the volume. If the data is gone for good, accept the loss with `sakia cluster elect --unclean`"
        );
    }
}

fn log_partition(
    image: &Image,
    kind: PartitionChange,
    before: &PartitionImage,
    changed: &PartitionChanged,
    is_summarized: bool,
) {
    let after = &changed.partition;
    let isr = |partition: &PartitionImage| partition.isr.iter().map(|member| member.broker.get()).collect::<Vec<_>>();
    let topic = || image.topic(&changed.key.topic_id).map_or("", |topic| topic.name.as_str());
    let partition = changed.key.partition;
    let leader = BrokerId::to_wire(after.leader);
    let previous_leader = BrokerId::to_wire(before.leader);
    if is_summarized {
        debug!(topic = topic(), %partition, leader, previous_leader, isr = ?isr(after), "{}", kind.message());
    } else {
        info!(
            topic = topic(),
            %partition,
            leader,
            previous_leader,
            leader_epoch = after.leader_epoch.get(),
            isr = ?isr(after),
            previous_isr = ?isr(before),
            replicas = ?after.target_replicas().iter().map(|broker| broker.get()).collect::<Vec<_>>(),
            "{}",
            kind.message()
        );
    }
}

#[cfg(test)]
mod tests {
    use sakia_metadata::image::IsrMember;
    use sakia_protocol::ids::BrokerEpoch;

    use super::*;

    /// Returns a partition that is led by the first member of `isr`.
    fn partition(isr: &[i32]) -> PartitionImage {
        let member = |id: &i32| IsrMember { broker: BrokerId::new(*id), broker_epoch: BrokerEpoch::new(1) };
        PartitionImage {
            isr: isr.iter().map(member).collect(),
            leader: isr.first().copied().map(BrokerId::new),
            ..PartitionImage::new([1, 2, 3].map(BrokerId::new).into())
        }
    }

    #[test]
    fn leader_change_takes_precedence_over_isr_change() {
        let change = |before: &[i32], after: &[i32]| PartitionChange::between(&partition(before), &partition(after));
        assert_eq!(change(&[1, 2], &[2]), Some(PartitionChange::LeaderElected));
        assert_eq!(change(&[], &[2]), Some(PartitionChange::LeaderElected));
        assert_eq!(change(&[1], &[]), Some(PartitionChange::LeaderLost));
        assert_eq!(change(&[1, 2], &[1]), Some(PartitionChange::IsrShrunk));
        assert_eq!(change(&[1], &[1, 3]), Some(PartitionChange::IsrExpanded));
        assert_eq!(change(&[1, 2, 3], &[1, 3, 2]), None);
    }
}
