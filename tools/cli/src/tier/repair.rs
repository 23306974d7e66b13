//! `sakia tier repair`: repairs the differences that `verify` reports.
//!
//! The command first [rebuilds](super::rebuild) the metadata that `__remote_log_metadata` has lost.
//!
//! For an unreadable segment, the command writes a "delete started" event to `__remote_log_metadata`. The leader then
//! deletes the segment's objects and uploads again what its disk still has. The command itself deletes old orphaned
//! objects, but only in partitions whose metadata is complete: if the metadata topic has lost events, those objects may
//! be the only copy.
//!
//! Unless `--accept-loss` is given, no segment is discarded whose records the leader's disk lacks. Another replica,
//! even an offline one, or an older version of the bucket may still have them.
//!
//! A leader resumes uploading from the end of its remote log. When a corrupt segment is to be uploaded again, all later
//! segments are therefore discarded too; otherwise its records would silently exist only on the disk. Segments that the
//! leader uploads in the meantime are found by another pass.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant, SystemTime};

use clap::Args;
use sakia_client::metrics::{BrokerMetrics, collect};
use sakia_client::{Client, check};
use sakia_metadata::image::WAL_ACK;
use sakia_metadata::store_claim::StoreId;
use sakia_protocol::epoch_cache::EpochCache;
use sakia_protocol::ids::{BrokerId, Offset, TopicIdPartition, Uuid};
use sakia_protocol::messages::describe_configs::{DescribeConfigsRequest, DescribeConfigsResource};
use sakia_protocol::messages::metadata::MetadataResponse;
use sakia_remote::StoreError;
use sakia_remote::limits::DELETE_KEYS_MAX;
use sakia_remote::tiered::event::{EventPartition, encode, metadata_partition_for, produce_request};
use sakia_remote::tiered::{RemoteLogEvent, SegmentState, SegmentUpdate, TIER_METADATA_TOPIC};
use sakia_store::ObjectStore;
use sakia_store::pages::delete_all;
use sakia_tiered::with_retry;
use serde_json::json;

use super::inspect::{ABANDONED_AFTER, Difference, DifferenceKind, StoreArgs, inspect_store, retain_current};
use super::rebuild::rebuild_metadata;
use super::{ClusterSnapshot, Routing, TieredPartition, find_partition, leaders, read_again, read_once, with_retries};
use crate::ConnectionArgs;
use crate::config::TOPIC;
use crate::error::CliError;
use crate::output::print;
use crate::position::timestamp_ms;
use crate::progress::{Progress, Unit};
use crate::prompt::ConfirmArgs;
use crate::store::{block_on_shard, open};

/// The age at which the objects of a topic that the cluster does not know are deleted. Until then, an operator may still
/// find a newer copy of the metadata that has the topic.
const UNKNOWN_TOPIC_RETENTION: Duration = Duration::from_hours(7 * 24);

const STORE_OWNED: &str = "sakia_store_owned";

const COPY_DISABLE: &str = "remote.log.copy.disable";

const EXAMPLES: &str = "\
Examples:
  # Show what would be repaired.
  sakia tier repair 's3://my-tier/prod?region=us-east-1' --dry-run
  # Repair it.
  sakia tier repair 's3://my-tier/prod?region=us-east-1'";

#[derive(Args)]
#[command(after_help = EXAMPLES)]
pub struct RepairArgs {
    #[command(flatten)]
    pub(super) store: StoreArgs,
    /// Only show what would be done
    #[arg(long)]
    pub(super) dry_run: bool,
    /// Also discard unreadable segments whose records are not on the leader's disk
    #[arg(long)]
    pub(super) accept_loss: bool,
    #[command(flatten)]
    confirm: ConfirmArgs,
    #[command(flatten)]
    pub(super) connection: ConnectionArgs,
}

struct DiscardedSegment<'a> {
    tier: &'a TieredPartition,
    segment: Uuid,
    line: String,
}

/// The plan for the unreadable segments.
#[derive(Default)]
struct RepairPlan<'a> {
    discarded: Vec<DiscardedSegment<'a>>,
    /// One message for each segment that cannot be repaired and is left unchanged.
    unreadable: Vec<String>,
}

pub(super) fn run(args: &RepairArgs) -> Result<(), CliError> {
    let RepairArgs { store, dry_run, connection, .. } = args;
    // Report a wrong address immediately instead of retrying.
    let mut client = connection.connect()?;
    if !dry_run {
        check_ownership(&mut client, &store.url)?;
        // The command asks before the inspection, which can take hours.
        let loss = if args.accept_loss { ", give up the records that cannot be read," } else { "" };
        args.confirm
            .confirm(&format!("Discard corrupt segments{loss} and delete orphaned objects? --dry-run lists them."))?;
    }
    let (mut lines, mut unreadable) = rebuild_metadata(args)?;
    let started = Instant::now();
    let mut cluster = super::read(connection)?;
    let differences = inspect_store(store, &mut cluster, connection.output.format())?;
    let elapsed = started.elapsed();
    let latest = with_retries(|| read_again(connection, &cluster))?;
    let differences = retain_current(differences, &latest, elapsed);
    let complete: BTreeSet<TopicIdPartition> =
        latest.tiers.iter().filter(|tier| has_complete_metadata(tier)).map(|tier| tier.key).collect();
    loop {
        if let Some(kept) = with_retries(|| discard_pass(args, &differences, &mut lines))? {
            unreadable.extend(kept);
            break;
        }
    }
    let left: Vec<Difference> =
        differences.into_iter().filter(|difference| is_deletable(difference, &complete, elapsed)).collect();
    lines.extend(left.iter().map(|left| format!("{} belongs to no segment and is deleted", left.object)));
    if !dry_run {
        let _progress = Progress::new(connection.output.format(), "deleting orphaned objects", Unit::None, None);
        check_ownership(&mut connection.connect()?, &store.url)?;
        delete(&store.url, left)?;
    }
    let value = json!({ "done": !dry_run, "repairs": lines, "unreadable": unreadable });
    print(connection.output.format(), &value, || {
        let end = match (lines.is_empty(), dry_run) {
            (true, _) => "nothing to repair",
            (false, true) => "nothing was changed",
            (false, false) => "the leaders will apply the repairs within remote.log.manager.task.interval.ms",
        };
        lines.iter().chain(&unreadable).map(String::as_str).chain([end]).map(|line| format!("{line}\n")).collect()
    })?;
    if unreadable.is_empty() {
        return Ok(());
    }
    let advice = "make a replica that has them the leader, or restore the objects, and run the repair again";
    let count = unreadable.len();
    Err(CliError::failed(format!("{count} segments cannot be read: {advice}; --accept-loss discards them")))
}

/// Discards the segments that can be repaired, and adds their messages to `lines`. It reads fresh metadata, because the
/// inspection may have taken hours. Returns the messages for the segments that remain unreadable, or `None` if another
/// pass is needed, because the leaders may have uploaded more in the meantime.
fn discard_pass(
    args: &RepairArgs,
    differences: &[Difference],
    lines: &mut Vec<String>,
) -> Result<Option<Vec<String>>, CliError> {
    let RepairArgs { dry_run, accept_loss, connection, .. } = args;
    let cluster = read_once(connection)?;
    let RepairPlan { discarded, unreadable } = plan(&cluster, differences, *accept_loss);
    if discarded.is_empty() {
        return Ok(Some(unreadable));
    }
    check_topics(&mut connection.connect()?, &discarded)?;
    for DiscardedSegment { tier, segment, line } in discarded.into_iter().rev() {
        if !dry_run {
            // This event starts the deletion. The partition's leader does the rest.
            let update =
                SegmentUpdate { id: segment, state: SegmentState::DeleteStarted, copied: None, broker: BrokerId::ZERO };
            let subject = EventPartition { key: tier.key, topic: tier.topic.clone() };
            publish(&subject, &[RemoteLogEvent::SegmentUpdated(update)], &cluster.routing)?;
        }
        lines.push(line);
    }
    Ok(dry_run.then_some(unreadable))
}

fn plan<'a>(cluster: &'a ClusterSnapshot, differences: &[Difference], accepts_loss: bool) -> RepairPlan<'a> {
    let mut broken: BTreeMap<TopicIdPartition, BTreeMap<Uuid, &Difference>> = BTreeMap::new();
    for difference in differences {
        if let DifferenceKind::Missing { segment }
        | DifferenceKind::Corrupt { segment }
        | DifferenceKind::Unindexed { segment } = difference.kind
        {
            broken.entry(difference.key).or_default().insert(segment, difference);
        }
    }
    let mut plan = RepairPlan::default();
    let none = BTreeMap::new();
    for tier in &cluster.tiers {
        let hint = other_replicas(&cluster.routing.metadata, tier);
        plan.add(tier, broken.get(&tier.key).unwrap_or(&none), accepts_loss, &hint);
    }
    plan
}

/// Returns a hint that names the other replicas of a partition.
fn other_replicas(metadata: &MetadataResponse, tier: &TieredPartition) -> String {
    let Some((_, partition)) = find_partition(metadata, &tier.key) else { return String::new() };
    let others = partition.replica_nodes.iter().filter(|replica| **replica != partition.leader_id);
    let others: Vec<String> = others.map(ToString::to_string).collect();
    if others.is_empty() { String::new() } else { format!(" (it may be on broker {})", others.join(" or ")) }
}

impl<'a> RepairPlan<'a> {
    /// Decides which segments of a partition to discard. This includes intact segments after a gap that the local log
    /// can fill, because the leader would not go back to the gap otherwise.
    fn add(
        &mut self,
        tier: &'a TieredPartition,
        broken: &BTreeMap<Uuid, &Difference>,
        accepts_loss: bool,
        other_replicas: &str,
    ) {
        let start = tier.start.unwrap_or_default();
        // The remote log has no gaps in the local log's range up to this offset.
        let mut end = tier.start.zip(tier.local_start).map(|(start, local_start)| start.max(local_start));
        let mut is_copied_again = false;
        let segments = tier.segments().into_iter().map(|tiered| &tiered.metadata);
        // Segments below the log start offset do not matter, and the leader deletes them.
        for segment in segments.filter(|segment| segment.next.get() > start) {
            let broken = broken.get(&segment.id);
            let base = segment.base.get().max(start);
            let next = segment.next.get();
            is_copied_again |= broken.is_some() && tier.local_start.is_some_and(|local_start| local_start <= base);
            is_copied_again |= end.is_some_and(|end| end < base);
            let (until, advice) = match (broken, tier.local_start) {
                _ if is_copied_again => (next, "will be uploaded again"),
                // Without a leader, the contents of its disk are unknown. If the local log begins within this segment,
                // the following segments come after a gap.
                (Some(_), Some(local_start)) if accepts_loss => (next.min(local_start), "are lost"),
                (broken, local_start) => {
                    end = end.map(|end| end.max(next));
                    if let Some(broken) = broken {
                        let reason = if local_start.is_some() {
                            "the leader does not have them"
                        } else {
                            "the partition has no leader, or its leader is backfilling"
                        };
                        let line = format!("{broken}; offsets {base}..{next} cannot be read: {reason}{other_replicas}");
                        self.unreadable.push(line);
                    }
                    continue;
                }
            };
            let line = format!("{}: offsets {base}..{until} {advice}", tier.name());
            self.discarded.push(DiscardedSegment { tier, segment: segment.id, line });
        }
    }
}

/// Returns whether the metadata covers every record below the local log start offset. A discarded segment cannot be
/// distinguished from lost metadata, so it counts as a gap.
fn has_complete_metadata(tier: &TieredPartition) -> bool {
    let starts = [tier.start, tier.local_start].map(|start| start.and_then(Offset::from_wire));
    let [Some(start), Some(local_start)] = starts else { return false };
    tier.index.contiguous_end(start..local_start, &EpochCache::default()) >= local_start
}

/// Rejects a store that the cluster does not own. Everything that its owner has added would look orphaned.
fn check_ownership(client: &mut Client, url: &str) -> Result<(), CliError> {
    let brokers = collect(client, Some(&[STORE_OWNED]))?.brokers;
    let is_owner = |broker: &&BrokerMetrics| {
        let samples: Vec<_> = sakia_metrics::samples(&broker.page).collect();
        // A release without this metric has no ownership log either.
        samples.is_empty() || samples.iter().any(|it| it.label("store") == StoreId::Tiered.name() && it.value > 0.0)
    };
    let Some(owner) = brokers.iter().find(is_owner) else {
        return Err(CliError::failed("no broker of this cluster owns its tiered storage; see `sakia cluster health`"));
    };
    let key = StoreId::Tiered.config_key();
    let configs = client.connector().connect(&owner.address)?.broker_configs(owner.id, &[key])?;
    let configured = configs.get(key).map_or("", String::as_str);
    if location(configured) != location(url) {
        let (configured, given) = (location(configured), location(url));
        let reason = format!("the brokers use {configured}, not {given}; check that the URL equals {key}");
        return Err(CliError::invalid(reason));
    }
    Ok(())
}

/// Returns a store's URL without its options, which can differ between clients.
fn location(url: &str) -> &str {
    url.split_once('?').map_or(url, |(location, _)| location).trim_end_matches('/')
}

/// Returns whether an object is old enough to delete. `complete` holds the partitions with complete metadata. The
/// inspection took `elapsed`, and uploads may have begun during that time.
fn is_deletable(difference: &Difference, complete: &BTreeSet<TopicIdPartition>, elapsed: Duration) -> bool {
    match difference.kind {
        DifferenceKind::Orphan { age, .. } => age >= ABANDONED_AFTER + elapsed && complete.contains(&difference.key),
        DifferenceKind::DeletedTopic { age, .. } => age >= UNKNOWN_TOPIC_RETENTION,
        DifferenceKind::Missing { .. }
        | DifferenceKind::Corrupt { .. }
        | DifferenceKind::Unindexed { .. }
        | DifferenceKind::Unfinished { .. }
        | DifferenceKind::UnknownTopic { .. } => false,
    }
}

/// Rejects a repair that would leave records with a single copy, or lose more than the corrupt segments.
fn check_topics(client: &mut Client, discarded: &[DiscardedSegment<'_>]) -> Result<(), CliError> {
    let topics: BTreeSet<&str> = discarded.iter().map(|discarded| discarded.tier.topic.as_str()).collect();
    let resources = topics.into_iter().map(|topic| DescribeConfigsResource {
        resource_type: TOPIC,
        resource_name: topic.to_owned(),
        configuration_keys: Some(vec![WAL_ACK.to_owned(), COPY_DISABLE.to_owned()]),
    });
    let request = DescribeConfigsRequest { resources: resources.collect(), ..Default::default() };
    for topic in client.call(&request)?.results {
        check(topic.error_code, &format!("topic {}", topic.resource_name), topic.error_message.as_deref())?;
        if let Some(reason) = topic.configs.iter().find_map(|config| obstacle(&config.name, config.value.as_deref())) {
            return Err(CliError::invalid(format!("topic {} cannot be repaired while {reason}", topic.resource_name)));
        }
    }
    Ok(())
}

/// Returns the reason why a topic config prevents a repair, if it does.
fn obstacle(name: &str, value: Option<&str>) -> Option<&'static str> {
    match (name, value) {
        // The remote WAL keeps only what is not yet tiered, so one disk would hold the only copy until the segment is
        // uploaded again.
        (WAL_ACK, Some("object")) => Some(
            "it uses object acknowledgement: set remote.wal.ack=replica for the repair, and change it back \
                 afterwards",
        ),
        // Nothing would be uploaded again, and the log would start after the lost segment.
        (COPY_DISABLE, Some("true")) => Some(
            "its uploads are disabled: set remote.log.copy.disable=false for the repair, and change it back \
                 afterwards",
        ),
        _ => None,
    }
}

/// Writes the events of one partition to `__remote_log_metadata`, in order.
pub(super) fn publish(subject: &EventPartition, events: &[RemoteLogEvent], routing: &Routing) -> Result<(), CliError> {
    let partitions = leaders(&routing.metadata, TIER_METADATA_TOPIC);
    let number = metadata_partition_for(&subject.key, partitions.len());
    let found = partitions.iter().find(|(partition, _)| *partition == number.get());
    let (_, leader) = found.ok_or_else(|| CliError::failed(format!("{TIER_METADATA_TOPIC} is missing a partition")))?;
    let mut leader = routing.connect(*leader)?;
    for event in events {
        let now_ms = timestamp_ms(SystemTime::now());
        let value = encode(subject, event, now_ms).map_err(CliError::failed)?;
        let response =
            leader.call_with_topic_names(&produce_request(number, &value, now_ms, Duration::from_secs(10)))?;
        for entry in response.responses.iter().flat_map(|topic| &topic.partition_responses) {
            check(entry.error_code, &format!("writing to {TIER_METADATA_TOPIC}"), entry.error_message.as_deref())?;
        }
    }
    Ok(())
}

fn delete(url: &str, left: Vec<Difference>) -> Result<(), CliError> {
    if left.is_empty() {
        return Ok(());
    }
    let store = open(url)?.store;
    let deleted = block_on_shard(move || async move {
        let (partitions, single): (Vec<Difference>, Vec<Difference>) =
            left.into_iter().partition(|left| matches!(left.kind, DifferenceKind::DeletedTopic { .. }));
        for partition in partitions {
            with_retry(async || delete_all(&store, partition.object.as_str()).await).await?;
        }
        for some in single.chunks(DELETE_KEYS_MAX) {
            with_retry(async || store.delete(some.iter().map(|left| left.object.clone()).collect()).await).await?;
        }
        Ok(())
    })?;
    deleted.map_err(|error: StoreError| CliError::failed(format!("failed to delete objects: {error}")))
}

#[cfg(test)]
mod tests {
    use sakia_remote::ObjectKey;

    use super::*;

    fn id(number: u8) -> Uuid {
        Uuid::from_bytes([number; 16])
    }

    /// Returns a partition with three remote segments of ten records each, and a local log that starts at offset 10.
    fn tier() -> TieredPartition {
        let segments = crate::tier::verify::tests::tier(&[(0, 10, 0), (10, 20, 0), (20, 30, 0)]);
        TieredPartition { start: Some(0), local_start: Some(10), ..segments }
    }

    fn planned(tier: &TieredPartition, broken: Option<u8>, accepts_loss: bool) -> (Vec<String>, Vec<String>) {
        let object = ObjectKey::new("o");
        let differs = |segment| Difference {
            key: tier.key,
            partition: tier.name(),
            object: object.clone(),
            kind: DifferenceKind::Missing { segment },
        };
        let found = broken.map(|broken| (id(broken), differs(id(broken))));
        let mut plan = RepairPlan::default();
        plan.add(
            tier,
            &found.iter().map(|(id, found)| (*id, found)).collect(),
            accepts_loss,
            " (it may be on broker 2)",
        );
        (plan.discarded.into_iter().map(|discarded| discarded.line).collect(), plan.unreadable)
    }

    #[test]
    fn local_segments_are_uploaded_again_and_others_need_accept_loss() {
        let mut tier = tier();
        let again = |offsets: &[&str]| -> Vec<String> {
            offsets.iter().map(|offsets| format!("cold-0: offsets {offsets} will be uploaded again")).collect()
        };
        let none = Vec::<String>::new;
        for accepts_loss in [false, true] {
            assert_eq!(planned(&tier, Some(1), accepts_loss), (again(&["10..20", "20..30"]), none()));
            assert_eq!(planned(&tier, Some(2), accepts_loss), (again(&["20..30"]), none()));
            assert_eq!(planned(&tier, Some(7), accepts_loss), (none(), none()));
        }
        let (discarded, unreadable) = planned(&tier, Some(0), false);
        assert!(discarded.is_empty() && unreadable[0].contains("offsets 0..10 cannot be read"), "{unreadable:?}");
        assert!(unreadable[0].ends_with("the leader does not have them (it may be on broker 2)"), "{unreadable:?}");
        assert_eq!(planned(&tier, Some(0), true), (vec!["cold-0: offsets 0..10 are lost".to_owned()], none()));
        tier.local_start = Some(15);
        assert!(planned(&tier, Some(1), false).0.is_empty(), "the disk has only a part of the segment");
        let part = ["cold-0: offsets 10..15 are lost", "cold-0: offsets 20..30 will be uploaded again"];
        assert_eq!(planned(&tier, Some(1), true).0, part, "later segments follow a gap");
        tier.start = Some(15);
        assert_eq!(
            planned(&tier, Some(1), false),
            (again(&["15..20", "20..30"]), none()),
            "the disk has the rest of the segment"
        );
        assert_eq!(planned(&tier, Some(0), false), (none(), none()), "the segment is below the log start offset");
        tier.start = Some(0);
        tier.local_start = None;
        assert!(planned(&tier, Some(1), true).0.is_empty(), "the partition has no leader");
    }

    #[test]
    fn segments_after_a_fillable_gap_are_uploaded_again() {
        let mut tier = tier();
        let broker = BrokerId::new(1);
        let change = SegmentUpdate { id: id(1), state: SegmentState::DeleteStarted, copied: None, broker };
        tier.index.apply(Offset::new(9), &RemoteLogEvent::SegmentUpdated(change), Duration::ZERO);
        let lines = |tier: &TieredPartition| planned(tier, None, false).0;
        assert_eq!(lines(&tier), ["cold-0: offsets 20..30 will be uploaded again"]);
        tier.local_start = Some(20);
        assert!(lines(&tier).is_empty(), "no disk has them any more");
        tier.start = Some(20);
        tier.local_start = Some(10);
        assert!(lines(&tier).is_empty(), "they were deleted");
    }

    #[test]
    fn metadata_is_incomplete_if_offsets_are_in_no_segment() {
        let mut tier = tier();
        assert!(has_complete_metadata(&tier));
        tier.local_start = Some(40);
        assert!(!has_complete_metadata(&tier), "no segment covers offsets 30..40");
        tier.local_start = Some(30);
        assert!(has_complete_metadata(&tier));
        let id = id(1);
        let broker = BrokerId::new(1);
        let change = SegmentUpdate { id, state: SegmentState::DeleteStarted, copied: None, broker };
        tier.index.apply(Offset::new(9), &RemoteLogEvent::SegmentUpdated(change), Duration::ZERO);
        assert!(!has_complete_metadata(&tier));
        tier.start = Some(20);
        assert!(has_complete_metadata(&tier), "the discarded segment is below the log start offset");
        tier.start = None;
        assert!(!has_complete_metadata(&tier), "the partition has no leader");
    }

    #[test]
    fn object_ack_and_disabled_uploads_prevent_a_repair() {
        assert!(obstacle(WAL_ACK, Some("object")).is_some() && obstacle(COPY_DISABLE, Some("true")).is_some());
        assert!(obstacle(WAL_ACK, Some("replica")).is_none() && obstacle(COPY_DISABLE, Some("false")).is_none());
    }

    #[test]
    fn old_orphans_are_deleted_unless_they_may_be_the_only_copy() {
        let key = tier().key;
        let deletable = |advice| {
            let difference = Difference { key, partition: String::new(), object: ObjectKey::new("o"), kind: advice };
            let elapsed = Duration::from_hours(2);
            [BTreeSet::from([key]), BTreeSet::new()].map(|complete| is_deletable(&difference, &complete, elapsed))
        };
        let old = |hours| Duration::from_hours(hours);
        assert_eq!(
            deletable(DifferenceKind::Orphan { segment: None, age: old(2) }),
            [false, false],
            "the upload may have begun during the inspection"
        );
        assert_eq!(deletable(DifferenceKind::Orphan { segment: None, age: old(3) }), [true, false]);
        let forgotten = |age| DifferenceKind::DeletedTopic { objects: 1, bytes: 1, age };
        assert_eq!(deletable(forgotten(old(6 * 24))), [false, false]);
        assert_eq!(deletable(forgotten(old(7 * 24))), [true, true]);
    }
}
