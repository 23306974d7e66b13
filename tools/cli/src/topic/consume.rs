//! `sakia topic consume`: prints records, and optionally resumes from and commits the offsets of a group.
//!
//! An offset is committed only after all records before it have been written to standard output.

use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::ops::ControlFlow;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use clap::Args;
use sakia_admin::format::quantity;
use sakia_admin::parse;
use sakia_bench::interrupt::watch_signals;
use sakia_client::{ClusterClient, Consumer, ConsumerEnd, Isolation, PartitionOffsets, TopicPartition, partition_name};
use sakia_protocol::batch::PlacedRecord;
use sakia_schemas::{SchemaDecoder, SchemaRegistryConfig};

use super::record_format::{DecodedRecord, RecordFormat, parse_separator};
use super::template::{self, Template};
use crate::error::CliError;
use crate::output::{self, OutputFormat};
use crate::position::{self, LogRanges, PartitionArgs, Position};
use crate::progress::{Progress, Unit};
use crate::{ConnectionArgs, group};

pub(super) const EXAMPLES: &str = "\
Examples:
  # Print the values of all records.
  sakia topic consume orders

  # Show the last 10 records of each partition in detail, and wait for more.
  sakia topic consume orders --from -10 --metadata --follow

  # Choose the fields of each line.
  sakia topic consume orders --format '%p:%o %k=%s\\n'

  # Print Avro, Protobuf and JSON Schema records as JSON.
  sakia topic consume orders -X schema.registry.url=http://registry:8081

  # Save the committed records of the last hour.
  sakia topic consume orders --from 1h --read-committed --json > orders.jsonl

  # Print the next 100 records of a group, and commit its offsets.
  sakia topic consume orders --group audit --num 100";

const COMMIT_INTERVAL: Duration = Duration::from_secs(5);

const OUTPUT_BUFFER_BYTES: usize = 64 << 10;

#[derive(Args)]
pub struct ConsumeArgs {
    /// Topic names
    #[arg(required = true)]
    topics: Vec<String>,
    #[arg(long, value_name = "POSITION", default_value = "start", allow_hyphen_values = true)]
    #[arg(help = format!("Begin each partition at {}", position::SYNTAX))]
    from: Position,
    /// Stop each partition before this position [default: end]
    #[arg(long, value_name = "POSITION", allow_hyphen_values = true, conflicts_with = "follow")]
    until: Option<Position>,
    /// Wait for new records instead of stopping at the current end; implied by `--from end`
    #[arg(short, long)]
    follow: bool,
    /// Stop after this many records in total
    #[arg(short, long, value_name = "N")]
    num: Option<u64>,
    #[command(flatten)]
    partitions: PartitionArgs,
    /// Omit the records of aborted and open transactions
    #[arg(long)]
    read_committed: bool,
    /// Resume from this group's offsets and commit new ones; --from applies to partitions without an offset. The
    /// command does not join the group, so the group must have no active members
    #[arg(short, long)]
    group: Option<String>,
    /// Also print the partition, offset, timestamp, key and headers
    #[arg(short, long, conflicts_with_all = ["json", "raw", "key_separator"])]
    metadata: bool,
    /// Print the key and this separator before the value; \t is a tab
    #[arg(short = 's', long, value_name = "TEXT", value_parser = parse_separator, conflicts_with = "json")]
    key_separator: Option<String>,
    #[arg(long, value_name = "TEXT", conflicts_with_all = ["json", "metadata", "key_separator"])]
    #[arg(help = format!("Print this text for each record, with {}", template::SYNTAX))]
    format: Option<Template>,
    /// Do not print control characters and invalid UTF-8 as \xHH. Records can then control your terminal
    #[arg(long, conflicts_with = "json")]
    raw: bool,
    /// How long to wait for an unavailable partition. Once it is following, the command waits without a limit
    #[arg(long, value_name = "DURATION", default_value = "60s", value_parser = parse::duration)]
    timeout: Duration,
    #[command(flatten)]
    connection: ConnectionArgs,
}

/// The group whose offsets the command commits.
struct GroupOffsets<'a> {
    group: &'a str,
    committed: PartitionOffsets,
    committed_at: Instant,
}

impl<'a> GroupOffsets<'a> {
    fn load(cluster: &mut ClusterClient, group: &'a str) -> Result<Self, CliError> {
        group::check_inactive(cluster, group)?;
        Ok(Self { group, committed: group::committed_offsets(cluster, group)?, committed_at: Instant::now() })
    }

    /// Commits the positions that have changed.
    fn commit(&mut self, consumer: &mut Consumer) -> Result<(), CliError> {
        let mut changed = consumer.positions();
        changed.retain(|partition, position| self.committed.get(partition).copied() != Some(*position));
        if !changed.is_empty() {
            consumer.cluster().on_coordinator(self.group, |client| client.commit_offsets(self.group, &changed))?;
        }
        self.committed.append(&mut changed);
        self.committed_at = Instant::now();
        Ok(())
    }
}

/// Decodes keys and values with the schema registry of the client properties, if they name one.
struct RecordDecoder {
    schemas: Option<SchemaDecoder>,
    has_warned: bool,
}

impl RecordDecoder {
    fn new(connection: &ConnectionArgs) -> Result<Self, CliError> {
        let config = SchemaRegistryConfig::from_properties(&connection.client_properties()?);
        let config = config.map_err(|error| CliError::invalid(error.to_string()))?;
        Ok(Self { schemas: config.map(SchemaDecoder::new), has_warned: false })
    }

    fn decode(&mut self, partition: &TopicPartition, placed: &PlacedRecord<'_>) -> DecodedRecord {
        let mut decode = |bytes: Option<&[u8]>| match self.schemas.as_ref()?.decode(bytes?)? {
            Ok(decoded) => Some(decoded.json),
            Err(error) => {
                if !self.has_warned {
                    self.has_warned = true;
                    eprintln!(
                        "warning: cannot decode offset {} of {}: {}. Such records are printed as they are, without \
                         further warnings",
                        placed.offset,
                        partition_name(partition),
                        output::printable(&error.to_string())
                    );
                }
                None
            }
        };
        DecodedRecord { key: decode(placed.record.key), value: decode(placed.record.value) }
    }
}

pub(super) fn run(args: &ConsumeArgs) -> Result<(), CliError> {
    let mut cluster = ClusterClient::connect(args.connection.bootstrap()?, args.timeout)?;
    let mut decoder = RecordDecoder::new(&args.connection)?;
    let isolation = if args.read_committed { Isolation::ReadCommitted } else { Isolation::ReadUncommitted };
    let partitions = args.partitions.select(&mut cluster, &args.topics)?;
    let mut group = args.group.as_deref().map(|group| GroupOffsets::load(&mut cluster, group)).transpose()?;
    let ranges = LogRanges::fetch(&mut cluster, &partitions, isolation)?;
    let positions = start_positions(&mut cluster, &ranges, group.as_ref(), args.from)?;
    let end = match args.until {
        None if args.follow || args.from == Position::End => {
            ConsumerEnd::Never { includes_new_partitions: args.partitions.is_all() }
        }
        until => {
            let mut ends = ranges.resolve(&mut cluster, until.unwrap_or(Position::End))?;
            ends.iter_mut().for_each(|(partition, end)| *end = ranges.by_partition[partition].end.min(*end));
            ConsumerEnd::Offsets(ends)
        }
    };
    let interrupt = watch_signals().map_err(CliError::failed)?;
    let mut consumer = Consumer::new(cluster.with_interrupt(Arc::clone(&interrupt)), positions, &end, isolation);

    let output_format = args.connection.output.format();
    let format = match output_format {
        OutputFormat::Json => RecordFormat::Json,
        OutputFormat::Text if args.metadata => RecordFormat::Metadata,
        OutputFormat::Text => {
            let template = args.format.clone().unwrap_or_else(|| Template::line(args.key_separator.as_deref()));
            RecordFormat::Text { template, is_raw: args.raw }
        }
    };
    // Standard output holds only records, so an error must not be printed there as JSON.
    output::mark_written();
    let stdout = File::from(io::stdout().as_fd().try_clone_to_owned().map_err(CliError::failed)?);
    // Unless the records go to a file, they or a pager are on the terminal, and a bar would garble them.
    let shows_progress = args.num.is_none() && stdout.metadata().is_ok_and(|file| file.is_file());
    let total = if shows_progress { consumer.remaining() } else { None };
    let progress = total.map(|total| (Progress::new(output_format, "reading", Unit::Items, Some(total)), total));
    let mut out = BufWriter::with_capacity(OUTPUT_BUFFER_BYTES, stdout);
    let mut wanted = args.num.unwrap_or(u64::MAX);
    let mut result = Ok(());
    while result.is_ok() && wanted > 0 && consumer.remaining() != Some(0) && !interrupt.load(Ordering::Relaxed) {
        let mut written = Ok(());
        result = consumer.poll(|partition, record| {
            written = format.write(&mut out, partition, record, &decoder.decode(partition, record));
            wanted -= 1;
            let is_done = written.is_err() || wanted == 0 || interrupt.load(Ordering::Relaxed);
            if is_done { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        });
        match written.and_then(|()| out.flush()) {
            // The reader has not seen all records before the positions, so they must not be committed.
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => return Ok(()),
            Err(error) => return Err(CliError::failed(format!("cannot write to standard output: {error}"))),
            Ok(()) => {}
        }
        if let Some((progress, total)) = &progress {
            progress.set(total.saturating_sub(consumer.remaining().unwrap_or(0)), *total);
        }
        if let Some(group) = group.as_mut().filter(|group| group.committed_at.elapsed() >= COMMIT_INTERVAL) {
            group.commit(&mut consumer)?;
        }
    }
    let committed = group.map_or(Ok(()), |mut group| group.commit(&mut consumer));
    result.map_err(CliError::from).and(committed)
}

/// Returns the first offset to read in each partition, and warns if a requested offset is outside the log.
fn start_positions(
    cluster: &mut ClusterClient,
    ranges: &LogRanges,
    group: Option<&GroupOffsets<'_>>,
    from: Position,
) -> Result<PartitionOffsets, CliError> {
    let mut positions = ranges.resolve(cluster, from)?;
    let explicit = if let Position::Offset(offset) = from { Some(offset) } else { None };
    let mut outside = Vec::new();
    for (partition, range) in &ranges.by_partition {
        let committed = group.and_then(|group| group.committed.get(partition).copied());
        let Some(requested) = committed.or(explicit) else { continue };
        let position = range.clamp(requested);
        positions.insert(partition.clone(), position);
        if position != requested {
            outside.push((partition, requested, position));
        }
    }
    if let Some(((partition, requested, position), others)) = outside.split_first() {
        let name = partition_name(partition);
        let others = match others.len() {
            0 => String::new(),
            count => format!(", and likewise in {}", quantity(count, "other partition")),
        };
        eprintln!("warning: {name} does not have offset {requested}; starting at {position}{others}");
    }
    Ok(positions)
}
