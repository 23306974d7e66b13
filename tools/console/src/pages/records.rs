//! The record browser. [`crate::records`] describes how a page of records is read.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use sakia_admin::metadata::TopicMetadata;
use sakia_admin::parse;
use sakia_admin::replicas::ReplicaRequests;
use sakia_io::{blocking_clock, now, wall_clock_ms};
use sakia_metadata::acl::AclOperation;
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::ids::BrokerId;
use sakia_protocol::list_offsets::LATEST;
use sakia_protocol::messages::list_offsets::{ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic};
use serde::Serialize;

use super::topic::{TopicTabs, find_topic};
use crate::config::RecordAccess;
use crate::records::decode::{DisplayLimits, Entry};
use crate::records::reader::{PartitionLog, READ_COMMITTED, REMOTE_TIMEOUT, RecordReader};
use crate::records::schemas::PageDecoder;
use crate::records::search::{Search, SearchProgress, TEXT_BYTES_MAX};
use crate::records::{Direction, InvalidPosition, PARTITIONS_MAX, Position, merge};
use crate::{Level, Page, PageContext, PageError, join_all};

const RECORDS_PER_PAGE: usize = 25;

/// The number of partitions that are read concurrently, which bounds the memory for responses.
const CONCURRENT_READS: usize = 4;

/// The time after which a page settles for the records that it has.
const READ_TIME: Duration = Duration::from_secs(3);

/// The form, with the text that the user has entered.
#[derive(Serialize)]
struct Form<'a> {
    topic: TopicTabs,
    partition_count: usize,
    partition: Option<&'a str>,
    offset: Option<&'a str>,
    time: Option<&'a str>,
    search: Option<&'a str>,
    /// What is wrong with these values. The page then has no records.
    mistake: Option<String>,
}

impl<'a> Form<'a> {
    fn new(context: &'a PageContext, topic: &TopicMetadata) -> Self {
        Self {
            topic: TopicTabs::new(context, topic),
            partition_count: topic.partitions.len(),
            partition: context.param("partition"),
            offset: context.param("offset"),
            time: context.param("time"),
            search: context.param("q"),
            mistake: None,
        }
    }
}

#[derive(Serialize)]
struct View<'a> {
    #[serde(flatten)]
    form: Form<'a>,
    progress: Option<SearchProgress>,
    /// The partition at which a search goes on once it has finished those of this page.
    rest: Option<i32>,
    is_live: bool,
    is_single: bool,
    is_oldest_first: bool,
    /// Whether all partitions have responded and are empty.
    is_empty: bool,
    records: Vec<Entry>,
    older: Option<String>,
    newer: Option<String>,
}

enum Start {
    Newest,
    Oldest,
    Offset(i64),
    /// Milliseconds since the epoch.
    Time(i64),
    Position(Position, Direction),
}

impl Start {
    fn parse(context: &PageContext) -> Result<Self, PageError> {
        for (name, direction) in [("before", Direction::Backward), ("from", Direction::Forward)] {
            if let Some(text) = context.param(name) {
                let invalid = |error: InvalidPosition| PageError::bad_parameter(name, error.to_string());
                return Ok(Self::Position(text.parse().map_err(invalid)?, direction));
            }
        }
        match (context.param("offset"), context.param("time")) {
            (Some(_), Some(_)) => Err(PageError::bad_parameter("time", "cannot be combined with an offset")),
            (Some(text), None) => {
                let offset = text.trim().replace(',', "").parse::<i64>().ok().filter(|offset| *offset >= 0);
                offset.map(Self::Offset).ok_or_else(|| PageError::bad_parameter("offset", "must be a number from 0 up"))
            }
            (None, Some(text)) => parse_time(text, wall_clock_ms()).map(Self::Time).ok_or_else(|| {
                let forms =
                    "a time in UTC such as 2026-01-31 14:00, seconds or milliseconds since 1970, or an age such as 15m";
                PageError::bad_parameter("time", format!("must be {forms}"))
            }),
            (None, None) if context.flag("oldest") || context.param("q").is_some() => Ok(Self::Oldest),
            (None, None) => Ok(Self::Newest),
        }
    }

    fn direction(&self) -> Direction {
        match self {
            Self::Newest => Direction::Backward,
            Self::Oldest | Self::Offset(_) | Self::Time(_) => Direction::Forward,
            Self::Position(_, direction) => *direction,
        }
    }
}

pub(crate) async fn render(context: &PageContext) -> Result<Page, PageError> {
    match context.services().config.records {
        RecordAccess::Shown => {}
        RecordAccess::Disabled => {
            return Err(PageError::NotFound("The record browser is disabled by console.records=none.".to_owned()));
        }
        RecordAccess::NeedsConsent => return Err(PageError::AnonymousRecordsDisabled),
    }
    let topic = find_topic(context, context.required("topic")?, AclOperation::Read)?;
    Ok(read_page(context, &topic).await.unwrap_or_else(|error| {
        let form = Form { mistake: Some(error.to_string()), ..Form::new(context, &topic) };
        let page = Page::new("records.html", topic.name.as_str(), form).without_refresh();
        Page { status: error.into_page().status, ..page }
    }))
}

/// Fails only if a parameter is wrong.
async fn read_page(context: &PageContext, topic: &TopicMetadata) -> Result<Page, PageError> {
    let start = Start::parse(context)?;
    let partition = context.parsed::<i32>("partition")?;
    let search = parse_search(context, &start)?;
    let rest = context.parsed::<i32>("rest")?.filter(|_| search.is_some());
    let candidates: Vec<i32> = match (&start, partition) {
        (_, Some(index)) => vec![index],
        (Start::Position(position, _), None) => position.0.keys().copied().collect(),
        _ => (0..).take(topic.partitions.len()).filter(|index| *index >= rest.unwrap_or(0)).collect(),
    };
    if let Some(index) = candidates.iter().find(|index| topic.partition(**index).is_none()) {
        let name = &topic.name;
        let last = topic.partitions.len().saturating_sub(1);
        return Err(PageError::NotFound(format!("The topic {name} has the partitions 0 to {last}, but not {index}.")));
    }
    let SelectedLogs { logs, with_records, first_omitted, is_empty } = select_logs(context, topic, &candidates).await;
    if first_omitted.is_some() && search.is_none() {
        let text = format!("Only the first {PARTITIONS_MAX} of {with_records} partitions with records are read.");
        context.notice(Level::Info, format!("{text} Enter a partition to read another one."));
    }
    let position = resolve(context, &topic.name, &logs, &start).await;
    let is_single = context.flag("single") && partition.is_some() && matches!(start, Start::Offset(_));
    let (limit, display) = if is_single { (1, DisplayLimits::SINGLE) } else { (RECORDS_PER_PAGE, DisplayLimits::LIST) };
    let direction = start.direction();
    let reader = RecordReader {
        context,
        topic: &topic.name,
        direction,
        limit,
        display,
        search: search.map(|text| Search::new(text, blocking_clock())),
        decoder: context.services().schemas.clone().map(|it| Arc::new(PageDecoder::new(it))),
        partitions: with_records.clamp(1, PARTITIONS_MAX),
        deadline: now() + READ_TIME,
    };
    let mut reads = Vec::new();
    for chunk in logs.chunks(CONCURRENT_READS) {
        let chunk = chunk.iter().filter_map(|log| Some(reader.read(log, *position.0.get(&log.partition)?)));
        reads.extend(join_all(chunk).await);
    }
    let (mut records, reached) = merge(reads, direction, limit, wall_clock_ms());
    let progress = search.map(|_| {
        if let Some(error) = reader.decoder.as_ref().and_then(|decoder| decoder.first_error()) {
            let text = "Some keys or values were searched only as raw bytes, because they could not be decoded";
            context.notice(Level::Warning, format!("{text}: {error}."));
        }
        let mut first =
            if let Start::Position(requested, _) = &start { requested.clone() } else { Position::default() };
        first.0.extend(&position.0);
        SearchProgress::new(&logs, &first, &reached)
    });
    let is_live = context.flag("live") && matches!(start, Start::Newest);
    let is_oldest_first =
        context.flag("oldest") || search.is_some() || matches!(start, Start::Offset(_) | Start::Time(_));
    if is_oldest_first != (direction == Direction::Forward) {
        records.reverse();
    }
    let (older, newer) = if direction == Direction::Forward { (position, reached) } else { (reached, position) };
    let has_older = logs.iter().any(|log| older.0.get(&log.partition).is_some_and(|at| *at > log.offsets.start));
    let has_newer = logs.iter().any(|log| newer.0.get(&log.partition).is_some_and(|at| *at < log.offsets.end));
    let view = View {
        form: Form::new(context, topic),
        progress,
        rest: if matches!(start, Start::Position(..)) { rest } else { first_omitted },
        is_live,
        is_single,
        is_oldest_first,
        is_empty,
        records,
        older: has_older.then(|| older.to_string()),
        newer: has_newer.then(|| newer.to_string()),
    };
    let page = Page::new("records.html", topic.name.as_str(), view);
    // Records must stay in place while they are being read, and a fetch from tiered storage costs money.
    Ok(if is_live { page } else { page.without_refresh() })
}

fn parse_search<'a>(context: &'a PageContext, start: &Start) -> Result<Option<&'a str>, PageError> {
    match context.param("q") {
        Some(text) if text.len() > TEXT_BYTES_MAX => {
            Err(PageError::bad_parameter("q", format!("must have at most {TEXT_BYTES_MAX} bytes")))
        }
        Some(_) if start.direction() == Direction::Backward => {
            Err(PageError::bad_parameter("before", "cannot be combined with a search, which runs forward"))
        }
        text => Ok(text),
    }
}

struct SelectedLogs {
    logs: Vec<PartitionLog>,
    /// The number of candidates that have records.
    with_records: usize,
    /// The first partition with records that is not among `logs` because of [`PARTITIONS_MAX`].
    first_omitted: Option<i32>,
    /// Whether all candidates have responded and are empty.
    is_empty: bool,
}

/// Chooses the partitions to read, preferring those with records.
async fn select_logs(context: &PageContext, topic: &TopicMetadata, candidates: &[i32]) -> SelectedLogs {
    let mut requests = ReplicaRequests::default();
    candidates.iter().for_each(|index| requests.add_leader(topic, *index));
    let replicas = context.describe_replicas(requests).await;
    let logs = candidates.iter().filter_map(|&partition| {
        let leader = topic.partition(partition)?.leader?;
        let log = replicas.leader(topic, partition)?;
        Some(PartitionLog { partition, leader, offsets: log.log_start_offset..log.high_watermark })
    });
    let mut logs: Vec<PartitionLog> = logs.collect();
    let unavailable = candidates.len() - logs.len();
    if unavailable > 0 {
        let subject = if unavailable == 1 { "partition has" } else { "partitions have" };
        let text = format!("Records may be missing, because {unavailable} {subject} no available leader.");
        context.notice(Level::Warning, text);
    }
    let with_records = logs.iter().filter(|log| !log.offsets.is_empty()).count();
    logs.sort_by_key(|log| log.offsets.is_empty());
    let first_omitted = logs.get(PARTITIONS_MAX).filter(|log| !log.offsets.is_empty()).map(|log| log.partition);
    logs.truncate(PARTITIONS_MAX);
    let stable_offsets = list_offsets(context, &topic.name, &logs, LATEST).await;
    logs.retain(|log| stable_offsets.contains_key(&log.partition));
    for log in &mut logs {
        let stable = stable_offsets[&log.partition];
        if stable < log.offsets.end {
            let text = format!("Partition {} has an open transaction at offset {stable}.", log.partition);
            context.notice(Level::Info, format!("{text} Later records are shown once it has ended."));
        }
        log.offsets.end = stable.max(log.offsets.start);
    }
    SelectedLogs { logs, with_records, first_omitted, is_empty: unavailable == 0 && with_records == 0 }
}

/// Returns the offset at which the page starts in each partition.
async fn resolve(context: &PageContext, topic: &str, logs: &[PartitionLog], start: &Start) -> Position {
    let by_time = match start {
        Start::Time(timestamp_ms) => list_offsets(context, topic, logs, *timestamp_ms).await,
        _ => BTreeMap::new(),
    };
    let offsets = logs.iter().filter_map(|log| {
        let offset = match start {
            Start::Newest => log.offsets.end,
            Start::Oldest => log.offsets.start,
            Start::Offset(offset) => *offset,
            // The offset is -1 if all records are older.
            Start::Time(_) if *by_time.get(&log.partition)? < 0 => i64::MAX,
            Start::Time(_) => by_time[&log.partition],
            Start::Position(position, _) => *position.0.get(&log.partition)?,
        };
        if matches!(start, Start::Offset(_)) && logs.len() == 1 && offset < log.offsets.start {
            let text = format!("Offset {offset} has been deleted. The log starts at offset {}.", log.offsets.start);
            context.notice(Level::Info, text);
        }
        Some((log.partition, offset.clamp(log.offsets.start, log.offsets.end)))
    });
    Position(offsets.collect())
}

/// Looks up an offset in each partition. A partition for which that fails is omitted, and the page gets a notice.
async fn list_offsets(context: &PageContext, topic: &str, logs: &[PartitionLog], timestamp: i64) -> BTreeMap<i32, i64> {
    let mut by_leader: BTreeMap<BrokerId, Vec<ListOffsetsPartition>> = BTreeMap::new();
    for log in logs {
        let entry = ListOffsetsPartition { partition_index: log.partition, timestamp, ..Default::default() };
        by_leader.entry(log.leader).or_default().push(entry);
    }
    let calls = by_leader.into_iter().map(|(leader, partitions)| async move {
        let topics = vec![ListOffsetsTopic { name: topic.to_owned(), partitions }];
        let request = ListOffsetsRequest { replica_id: -1, isolation_level: READ_COMMITTED, topics, timeout_ms: 0 };
        let response = context.call_within(leader, &request, REMOTE_TIMEOUT).await;
        response.inspect_err(|error| context.report(leader, error)).ok()
    });
    let mut offsets = BTreeMap::new();
    let topics = join_all(calls).await.into_iter().flatten().flat_map(|response| response.topics);
    for entry in topics.flat_map(|topic| topic.partitions) {
        let error = ErrorCode::from_wire(entry.error_code);
        if error.is_none() {
            offsets.insert(entry.partition_index, entry.offset);
        } else {
            context.notice(Level::Warning, format!("Partition {} cannot be read: {error}.", entry.partition_index));
        }
    }
    offsets
}

/// Parses a number since the epoch, a date with an optional time in UTC, or an age.
fn parse_time(text: &str, now_ms: i64) -> Option<i64> {
    parse::epoch_ms(text.trim()).or_else(|| parse::timestamp_ms(text.trim(), now_ms))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_is_a_date_a_timestamp_or_an_age() {
        let times = [" 1970-01-02", "1234", "1800000000", "15m", "-1"].map(|text| parse_time(text, 1_000_000));
        assert_eq!(times, [Some(86_400_000), Some(1234), Some(1_800_000_000_000), Some(100_000), None]);
    }
}
