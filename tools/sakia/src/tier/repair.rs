//! `sakia tier repair`: what to do about what `verify` finds.
//!
//! Path: segments that cannot be read → an event that their deletion begins, to `__remote_log_metadata` → their leaders delete what is left of
//! them, and copy again what their disks still have. Objects that belong to nothing are deleted here, once they are old, and only where brokers
//! know of all records: if `__remote_log_metadata` has lost something, the store is all that is left.
//!
//! Invariant: unless loss is accepted, nothing is forgotten that the leader's disk lacks. Another replica may have it, also one that is down,
//! or an older version of the bucket.
//!
//! Invariant: a leader copies on from where its log stands in the store. So with a damaged segment that is still on its disk all later ones are
//! given up, too; else the disk would be the only place of those records, and nobody would know. What it copied while it was told of them is
//! found by another look.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use clap::Args;
use sakia_engine::remote_wal::gc::incarnations::FORGOTTEN_KEPT;
use sakia_engine::tiered_storage::patiently;
use sakia_protocol::epoch_cache::EpochCache;
use sakia_protocol::ids::{BrokerId, Offset, PartitionKey, Uuid};
use sakia_protocol::messages::describe_configs::{DescribeConfigsRequest, DescribeConfigsResource};
use sakia_protocol::messages::metadata::MetadataResponse;
use sakia_remote::limits::DELETE_KEYS_MAX;
use sakia_remote::store::pages::delete_all;
use sakia_remote::tier::event::{Subject, encode, place_of, produce_request};
use sakia_remote::tier::{SegmentChange, SegmentState, TIER_METADATA_TOPIC, TierEvent};
use sakia_remote::{ObjectStore, StoreError};
use serde_json::json;

use super::look::{Difference, LEFT_FOR, StoreArguments, What, look_at_store, still};
use super::{Cluster, Tier, connect, leaders, read_again, read_once, row_of, since_1970, until_led};
use crate::Asking;
use crate::client::{Client, check};
use crate::config::TOPIC;
use crate::failure::Failure;
use crate::output::print;
use crate::store::{on_a_shard, open};

const WAL_ACK: &str = "remote.wal.ack";
const COPY_DISABLE: &str = "remote.log.copy.disable";

/// Which cluster, and which store.
#[derive(Args)]
pub(crate) struct RepairArguments {
    #[command(flatten)]
    store: StoreArguments,
    /// Changes nothing, and only says what would be done
    #[arg(long)]
    dry_run: bool,
    /// Has brokers also forget records that the store does not give any more, and that the disk of their leader lacks
    #[arg(long)]
    accept_loss: bool,
    #[command(flatten)]
    asking: Asking,
}

/// A segment that brokers are to forget.
struct GivenUp<'a> {
    tier: &'a Tier,
    segment: Uuid,
    line: String,
}

/// What becomes of segments that cannot be read.
#[derive(Default)]
struct Plan<'a> {
    given_up: Vec<GivenUp<'a>>,
    /// They stay as they are: a line for each.
    unreadable: Vec<String>,
}

pub(super) fn run(arguments: &RepairArguments) -> Result<(), Failure> {
    let RepairArguments { store, dry_run, asking, .. } = arguments;
    let begun = Instant::now();
    let mut cluster = super::read(asking)?;
    let differences = look_at_store(store, &mut cluster)?;
    let looked_for = begun.elapsed();
    let latest = until_led(|| read_again(asking, &cluster))?;
    let differences = still(differences, &latest, looked_for);
    let whole: BTreeSet<PartitionKey> =
        latest.tiers.iter().filter(|tier| is_whole(tier)).map(|tier| tier.key).collect();
    let (mut lines, unreadable) = give_up_broken(arguments, &differences)?;
    let left: Vec<Difference> =
        differences.into_iter().filter(|difference| is_left_for_long(difference, &whole, looked_for)).collect();
    lines.extend(left.iter().map(|left| format!("{} belongs to no segment and is deleted", left.object)));
    if !dry_run {
        delete(&store.url, left)?;
    }
    let value = json!({ "done": !dry_run, "repairs": lines, "unreadable": unreadable });
    print(asking.shown.form(), &value, || {
        let end = match (lines.is_empty(), dry_run) {
            (true, _) => "nothing is to be repaired",
            (false, true) => "nothing was changed",
            (false, false) => "leaders delete and copy at their next look (remote.log.manager.task.interval.ms)",
        };
        lines.iter().chain(&unreadable).map(String::as_str).chain([end]).map(|line| format!("{line}\n")).collect()
    })?;
    if unreadable.is_empty() {
        return Ok(());
    }
    let what = "make a replica the leader that has them, or bring back the objects, and repair again";
    Err(Failure::failed(format!("{} segments cannot be read: {what}; --accept-loss forgets them", unreadable.len())))
}

/// Has brokers read no more what cannot be read, and says what that means; and of what stays as it is.
fn give_up_broken(
    arguments: &RepairArguments,
    differences: &[Difference],
) -> Result<(Vec<String>, Vec<String>), Failure> {
    let mut lines = Vec::new();
    loop {
        if let Some(unreadable) = until_led(|| give_up(arguments, differences, &mut lines))? {
            return Ok((lines, unreadable));
        }
    }
}

/// By what brokers know now: the look at the store may have taken hours. `None`: they may have copied more meanwhile.
fn give_up(
    arguments: &RepairArguments,
    differences: &[Difference],
    lines: &mut Vec<String>,
) -> Result<Option<Vec<String>>, Failure> {
    let RepairArguments { dry_run, accept_loss, asking, .. } = arguments;
    let cluster = read_once(asking)?;
    let Plan { given_up, unreadable } = plan(&cluster, differences, *accept_loss);
    if given_up.is_empty() {
        return Ok(Some(unreadable));
    }
    check_topics(&mut asking.connect()?, &given_up)?;
    for given_up in given_up.iter().rev() {
        if !dry_run {
            tell(given_up, &cluster.metadata)?;
        }
        lines.push(given_up.line.clone());
    }
    Ok(dry_run.then_some(unreadable))
}

fn plan<'a>(cluster: &'a Cluster, differences: &[Difference], accepts_loss: bool) -> Plan<'a> {
    let mut broken: BTreeMap<PartitionKey, BTreeMap<Uuid, &Difference>> = BTreeMap::new();
    for difference in differences {
        if let What::Missing { segment } | What::Damaged { segment } | What::Unindexed { segment } = difference.what {
            broken.entry(difference.key).or_default().insert(segment, difference);
        }
    }
    let (mut plan, none) = (Plan::default(), BTreeMap::new());
    for tier in &cluster.tiers {
        plan.add(tier, broken.get(&tier.key).unwrap_or(&none), accepts_loss, &others(&cluster.metadata, tier));
    }
    plan
}

/// Who else may have records of a partition.
fn others(metadata: &MetadataResponse, tier: &Tier) -> String {
    let others = row_of(metadata, &tier.key).into_iter().flat_map(|(_, partition)| {
        partition.replica_nodes.iter().filter(|replica| **replica != partition.leader_id).map(ToString::to_string)
    });
    let others: Vec<String> = others.collect();
    if others.is_empty() { String::new() } else { format!(" (it may be on broker {})", others.join(" or ")) }
}

impl<'a> Plan<'a> {
    /// Which segments of a partition are to be forgotten, and what that means for each. Also those behind a gap that the disk can fill: its
    /// leader would not go back to it.
    fn add(&mut self, tier: &'a Tier, broken: &BTreeMap<Uuid, &Difference>, accepts_loss: bool, others: &str) {
        let start = tier.start.unwrap_or_default();
        // Up to here the store has what the disk has.
        let mut end = tier.start.zip(tier.local_start).map(|(start, local_start)| start.max(local_start));
        let mut is_copied_again = false;
        let segments = tier.segments().into_iter().map(|tiered| &tiered.segment);
        // Nobody misses what lies below the start: its leader deletes it.
        for segment in segments.filter(|segment| segment.next.get() > start) {
            let (broken, base, next) = (broken.get(&segment.id), segment.base.get().max(start), segment.next.get());
            is_copied_again |= broken.is_some() && tier.local_start.is_some_and(|local_start| local_start <= base);
            is_copied_again |= end.is_some_and(|end| end < base);
            let (until, what) = match (broken, tier.local_start) {
                _ if is_copied_again => (next, "are copied again"),
                // Without a leader nobody knows what its disk has. Where that begins in the midst of a segment the next ones are behind a gap.
                (Some(_), Some(local_start)) if accepts_loss => (next.min(local_start), "are lost"),
                (broken, local_start) => {
                    end = end.map(|end| end.max(next));
                    if let Some(broken) = broken {
                        let why = if local_start.is_some() { "their leader lacks them" } else { "nobody leads them" };
                        let line = format!("{broken}; offsets {base}..{next} cannot be read: {why}{others}");
                        self.unreadable.push(line);
                    }
                    continue;
                }
            };
            let line = format!("{}: offsets {base}..{until} {what}", tier.name());
            self.given_up.push(GivenUp { tier, segment: segment.id, line });
        }
    }
}

/// Whether brokers know where every record is that the leader's disk lacks. What somebody gave up may as well have been forgotten.
fn is_whole(tier: &Tier) -> bool {
    let starts = [tier.start, tier.local_start].map(|start| start.and_then(Offset::from_wire));
    let [Some(start), Some(local_start)] = starts else { return false };
    tier.index.reach(start..local_start, &EpochCache::default()) >= local_start
}

/// `whole`: partitions of which brokers know where all records are. What they did not know `looked_for` ago they may have begun since.
fn is_left_for_long(difference: &Difference, whole: &BTreeSet<PartitionKey>, looked_for: Duration) -> bool {
    match difference.what {
        What::Left { age, .. } => age >= LEFT_FOR + looked_for && whole.contains(&difference.key),
        // Brokers wait as long: a controller may have been restored from an old copy, and know the topic again one day.
        What::Forgotten { age, .. } => age >= FORGOTTEN_KEPT,
        What::Missing { .. } | What::Damaged { .. } | What::Unindexed { .. } | What::Unfinished { .. } => false,
    }
}

/// Refuses what would leave records in one place, or lose more than what is damaged.
fn check_topics(client: &mut Client, given_up: &[GivenUp<'_>]) -> Result<(), Failure> {
    let topics: BTreeSet<&str> = given_up.iter().map(|given_up| given_up.tier.topic.as_str()).collect();
    let resources = topics.into_iter().map(|topic| DescribeConfigsResource {
        resource_type: TOPIC,
        resource_name: topic.to_owned(),
        configuration_keys: Some(vec![WAL_ACK.to_owned(), COPY_DISABLE.to_owned()]),
    });
    let request = DescribeConfigsRequest { resources: resources.collect(), ..Default::default() };
    for topic in client.ask(&request)?.results {
        check(topic.error_code, &format!("topic {}", topic.resource_name), topic.error_message.as_deref())?;
        if let Some(why) = topic.configs.iter().find_map(|config| obstacle(&config.name, config.value.as_deref())) {
            return Err(Failure::refused(format!("topic {} cannot be repaired while {why}", topic.resource_name)));
        }
    }
    Ok(())
}

/// A setting of a topic that is to be another one first.
fn obstacle(name: &str, value: Option<&str>) -> Option<&'static str> {
    match (name, value) {
        // The bucket keeps no more than the slow store lacks: until that has it again one disk would be its only place.
        (WAL_ACK, Some("object")) => {
            Some("the bucket confirms it: set remote.wal.ack=replica first, and back afterwards")
        }
        // Nothing would be copied again, and the log would start behind whatever is lost.
        (COPY_DISABLE, Some("true")) => {
            Some("nothing of it is copied: set remote.log.copy.disable=false first, and back afterwards")
        }
        _ => None,
    }
}

/// Its leader does the rest.
fn tell(given_up: &GivenUp<'_>, metadata: &MetadataResponse) -> Result<(), Failure> {
    let GivenUp { tier, segment, .. } = given_up;
    let partitions = leaders(metadata, TIER_METADATA_TOPIC);
    let number = place_of(&tier.key, partitions.len());
    let found = partitions.iter().find(|(partition, _)| *partition == number.get());
    let (_, leader) = found.ok_or_else(|| Failure::failed(format!("{TIER_METADATA_TOPIC} lacks a partition")))?;
    let broker = BrokerId::from_wire(*leader).ok_or_else(|| Failure::failed("a partition has no leader at present"))?;
    let change = SegmentChange { id: *segment, state: SegmentState::DeleteStarted, copied: None, broker };
    let subject = Subject { key: tier.key, topic: tier.topic.clone() };
    let now_ms = i64::try_from(since_1970().as_millis()).unwrap_or(i64::MAX);
    let value = encode(&subject, &TierEvent::Changed(change), now_ms).map_err(Failure::failed)?;
    let request = produce_request(number, &value, now_ms, Duration::from_secs(10));
    let answer = connect(metadata, *leader)?.produce_by_name(&request)?;
    for row in answer.responses.iter().flat_map(|topic| &topic.partition_responses) {
        check(row.error_code, &format!("writing to {TIER_METADATA_TOPIC}"), row.error_message.as_deref())?;
    }
    Ok(())
}

fn delete(url: &str, left: Vec<Difference>) -> Result<(), Failure> {
    if left.is_empty() {
        return Ok(());
    }
    let store = open(url)?.store;
    let deleted = on_a_shard(move || async move {
        let (whole, single): (Vec<Difference>, Vec<Difference>) =
            left.into_iter().partition(|left| matches!(left.what, What::Forgotten { .. }));
        for partition in whole {
            patiently(async || delete_all(&store, partition.object.as_str()).await).await?;
        }
        for some in single.chunks(DELETE_KEYS_MAX) {
            patiently(async || store.delete(some.iter().map(|left| left.object.clone()).collect()).await).await?;
        }
        Ok(())
    })?;
    deleted.map_err(|error: StoreError| Failure::failed(format!("objects cannot be deleted: {error}")))
}

#[cfg(test)]
mod tests {
    use sakia_engine::tiered_storage::TierIndex;
    use sakia_protocol::ids::PartitionIndex;
    use sakia_remote::ObjectKey;
    use sakia_remote::tier::{Copied, TierSegment};

    use super::*;

    fn id(number: u8) -> Uuid {
        Uuid::from_bytes([number; 16])
    }

    /// Three segments of ten records, and a disk that begins at 10.
    fn tier() -> Tier {
        let (mut index, mut at) = (TierIndex::default(), Offset::ZERO);
        for number in 0..3 {
            let base = i64::from(number) * 10;
            let segment = TierSegment {
                id: id(number),
                base: Offset::new(base),
                next: Offset::new(base + 10),
                epochs: Vec::new(),
                max_timestamp_ms: -1,
                length: 9,
                broker: BrokerId::new(1),
            };
            let copied = Some(Copied { length: 9, contents_length: 9 });
            let change =
                SegmentChange { id: id(number), state: SegmentState::CopyFinished, copied, broker: BrokerId::new(1) };
            for event in [TierEvent::Begun(segment), TierEvent::Changed(change)] {
                index.take(at, &event, Duration::ZERO);
                at = at.next();
            }
        }
        let key = PartitionKey { topic_id: id(9), partition: PartitionIndex::new(0) };
        Tier { topic: "cold".to_owned(), key, index, start: Some(0), local_start: Some(10) }
    }

    fn planned(tier: &Tier, broken: Option<u8>, accepts_loss: bool) -> (Vec<String>, Vec<String>) {
        let object = ObjectKey::new("o");
        let differs = |segment| Difference {
            key: tier.key,
            partition: tier.name(),
            object: object.clone(),
            what: What::Missing { segment },
        };
        let found = broken.map(|broken| (id(broken), differs(id(broken))));
        let mut plan = Plan::default();
        plan.add(
            tier,
            &found.iter().map(|(id, found)| (*id, found)).collect(),
            accepts_loss,
            " (it may be on broker 2)",
        );
        (plan.given_up.into_iter().map(|given_up| given_up.line).collect(), plan.unreadable)
    }

    #[test]
    fn what_a_disk_still_has_is_copied_again_with_all_that_follows_and_the_rest_is_given_up_only_if_loss_is_accepted() {
        let mut tier = tier();
        let again = |offsets: &[&str]| -> Vec<String> {
            offsets.iter().map(|offsets| format!("cold-0: offsets {offsets} are copied again")).collect()
        };
        let none = Vec::<String>::new;
        for accepts_loss in [false, true] {
            assert_eq!(planned(&tier, Some(1), accepts_loss), (again(&["10..20", "20..30"]), none()));
            assert_eq!(planned(&tier, Some(2), accepts_loss), (again(&["20..30"]), none()));
            assert_eq!(planned(&tier, Some(7), accepts_loss), (none(), none()));
        }
        let (given_up, unreadable) = planned(&tier, Some(0), false);
        assert!(given_up.is_empty() && unreadable[0].contains("offsets 0..10 cannot be read"), "{unreadable:?}");
        assert!(unreadable[0].ends_with("their leader lacks them (it may be on broker 2)"), "{unreadable:?}");
        assert_eq!(planned(&tier, Some(0), true), (vec!["cold-0: offsets 0..10 are lost".to_owned()], none()));
        tier.local_start = Some(15);
        assert!(planned(&tier, Some(1), false).0.is_empty(), "the disk has but a part of it");
        let part = ["cold-0: offsets 10..15 are lost", "cold-0: offsets 20..30 are copied again"];
        assert_eq!(planned(&tier, Some(1), true).0, part, "behind the part that the disk has");
        tier.start = Some(15);
        assert_eq!(planned(&tier, Some(1), false), (again(&["15..20", "20..30"]), none()), "it has what is left of it");
        assert_eq!(planned(&tier, Some(0), false), (none(), none()), "nobody reads it any more");
        tier.start = Some(0);
        tier.local_start = None;
        assert!(planned(&tier, Some(1), true).0.is_empty(), "nobody knows what its leader's disk has");
    }

    #[test]
    fn what_was_copied_behind_a_gap_that_the_disk_can_fill_is_copied_again() {
        let mut tier = tier();
        let broker = BrokerId::new(1);
        let change = SegmentChange { id: id(1), state: SegmentState::DeleteStarted, copied: None, broker };
        tier.index.take(Offset::new(9), &TierEvent::Changed(change), Duration::ZERO);
        let lines = |tier: &Tier| planned(tier, None, false).0;
        assert_eq!(lines(&tier), ["cold-0: offsets 20..30 are copied again"]);
        tier.local_start = Some(20);
        assert!(lines(&tier).is_empty(), "no disk has them any more");
        (tier.start, tier.local_start) = (Some(20), Some(10));
        assert!(lines(&tier).is_empty(), "they were deleted");
    }

    #[test]
    fn brokers_know_all_records_unless_something_was_given_up_or_is_in_no_segment() {
        let mut tier = tier();
        assert!(is_whole(&tier));
        tier.local_start = Some(40);
        assert!(!is_whole(&tier), "nobody knows where offsets 30..40 are");
        tier.local_start = Some(30);
        assert!(is_whole(&tier));
        let (id, broker) = (id(1), BrokerId::new(1));
        let change = SegmentChange { id, state: SegmentState::DeleteStarted, copied: None, broker };
        tier.index.take(Offset::new(9), &TierEvent::Changed(change), Duration::ZERO);
        assert!(!is_whole(&tier));
        tier.start = Some(20);
        assert!(is_whole(&tier), "what was given up is below the start");
        tier.start = None;
        assert!(!is_whole(&tier), "nobody leads it");
    }

    #[test]
    fn a_topic_that_the_bucket_confirms_or_that_is_not_copied_is_not_repaired() {
        assert!(obstacle(WAL_ACK, Some("object")).is_some() && obstacle(COPY_DISABLE, Some("true")).is_some());
        assert!(obstacle(WAL_ACK, Some("replica")).is_none() && obstacle(COPY_DISABLE, Some("false")).is_none());
    }

    #[test]
    fn what_belongs_to_nothing_goes_once_it_is_old_unless_it_may_be_all_that_is_left() {
        let key = tier().key;
        let goes = |what| {
            let difference = Difference { key, partition: String::new(), object: ObjectKey::new("o"), what };
            let looked_for = Duration::from_hours(2);
            [BTreeSet::from([key]), BTreeSet::new()].map(|whole| is_left_for_long(&difference, &whole, looked_for))
        };
        let old = |hours| Duration::from_hours(hours);
        assert_eq!(
            goes(What::Left { segment: None, age: old(2) }),
            [false, false],
            "nobody had heard of it when the look began"
        );
        assert_eq!(goes(What::Left { segment: None, age: old(3) }), [true, false]);
        let forgotten = |age| What::Forgotten { objects: 1, bytes: 1, age };
        assert_eq!(goes(forgotten(old(6 * 24))), [false, false]);
        assert_eq!(goes(forgotten(old(7 * 24))), [true, true]);
    }
}
