//! `sakia topic produce`: writes the lines of standard input to a topic.
//!
//! A thread reads ahead, and the pending records are sent whenever it has nothing more. Fast input therefore fills
//! whole batches, and a typed line is sent at once. After a failure, the error names the lines that were not written.

use std::io::{self, IsTerminal, Read};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::{Duration, SystemTime};
use std::{fs, thread};

use clap::{Args, ValueEnum};
use encoding_rs::{Encoding, UTF_8};
use sakia_admin::format::quantity;
use sakia_admin::parse;
use sakia_bench::interrupt::watch_signals;
use sakia_client::{Acks, ClientError, ClusterClient, NewTopic, Producer, ProducerRecord, UnwrittenRecords};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::batch::Compression;
use serde_json::json;

use super::record_format::{LineError, parse_json, parse_separator, parse_text};
use crate::ConnectionArgs;
use crate::error::CliError;
use crate::output::{or_none, print, row, table};
use crate::position::timestamp_ms;
use crate::progress::{Progress, Unit};

pub(super) const EXAMPLES: &str = "\
Examples:
  # Write one record with a key and a header.
  echo 'hello' | sakia topic produce orders --key user-1 --header source=cli

  # Write a file of KEY:VALUE lines with compression.
  sakia topic produce orders --key-separator : --compression zstd < orders.txt

  # Delete a key from a compacted topic.
  echo | sakia topic produce users --key user-1 --tombstones

  # Copy a topic with its keys, headers, timestamps and partitions.
  sakia topic consume orders --json | sakia topic produce orders-copy --input json";

/// The size and the number of the chunks that are read ahead.
const CHUNK_BYTES: usize = 64 << 10;
const CHUNKS_MAX: usize = 128;

/// The maximum length of a line. A request with such a record is below the default of `socket.request.max.bytes`.
const LINE_BYTES_MAX: usize = 64 << 20;

/// How often the command checks for a signal while it waits for input.
const SIGNAL_INTERVAL: Duration = Duration::from_millis(100);

/// The number of line ranges that an error message shows.
const RANGES_SHOWN_MAX: usize = 10;

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum InputFormat {
    /// Each line is a value, or a key and a value
    Text,
    /// Each line is a record as `sakia topic consume --json` prints it
    Json,
}

#[derive(Args)]
pub struct ProduceArgs {
    /// Topic name
    topic: String,
    /// Format of the lines
    #[arg(short, long, value_name = "FORMAT", default_value = "text")]
    input: InputFormat,
    /// Key of all records
    #[arg(short, long, conflicts_with = "key_separator")]
    key: Option<String>,
    /// Split each line into key and value at the first occurrence of this text; \t is a tab
    #[arg(short = 's', long, value_name = "TEXT", value_parser = parse_separator)]
    key_separator: Option<String>,
    /// Header to add to all records; may be repeated. Without `=`, its value is null
    #[arg(short = 'H', long = "header", value_name = "KEY=VALUE")]
    headers: Vec<String>,
    /// Write empty values as tombstones (null)
    #[arg(short = 'Z', long)]
    tombstones: bool,
    /// Partition of all records [default: that of a JSON line, or else by key as in the Java producer]
    #[arg(short, long, value_name = "N")]
    partition: Option<i32>,
    /// Ignore the partitions of JSON lines, for a topic with another number of partitions
    #[arg(long, conflicts_with = "partition")]
    repartition: bool,
    /// Acknowledgement to wait for: all, 1 or 0. Only `all` rules out lost and duplicated records
    #[arg(long, default_value = "all", allow_negative_numbers = true, value_parser = parse_acks)]
    acks: Acks,
    /// Codec: none, gzip, snappy, lz4 or zstd
    #[arg(short = 'z', long, value_name = "CODEC", default_value = "none", value_parser = parse_compression)]
    compression: Compression,
    /// Create the topic with the defaults of the cluster if it does not exist
    #[arg(long)]
    create: bool,
    /// How long to retry a batch, for example while its partition has no leader
    #[arg(long, value_name = "DURATION", default_value = "60s", value_parser = parse::duration)]
    timeout: Duration,
    #[command(flatten)]
    connection: ConnectionArgs,
}

fn parse_acks(text: &str) -> Result<Acks, &'static str> {
    match text {
        "all" | "-1" => Ok(Acks::All),
        "1" => Ok(Acks::Leader),
        "0" => Ok(Acks::None),
        _ => Err("expected all, 1 or 0"),
    }
}

fn parse_compression(text: &str) -> Result<Compression, &'static str> {
    let name = if text == "none" { Compression::None.name() } else { text };
    Compression::ALL.into_iter().find(|codec| codec.name() == name).ok_or("expected none, gzip, snappy, lz4 or zstd")
}

impl ProduceArgs {
    /// Parses a line and applies the options to it.
    fn record(&self, line: &[u8], now_ms: i64) -> Result<ProducerRecord, LineError> {
        let mut record = match self.input {
            InputFormat::Text => parse_text(line, self.key_separator.as_deref(), now_ms)?,
            InputFormat::Json => parse_json(line, now_ms)?,
        };
        if self.repartition || self.partition.is_some() {
            record.partition = self.partition;
        }
        if let Some(key) = &self.key {
            record.key = Some(key.as_bytes().to_vec());
        }
        record.value.take_if(|value| self.tombstones && value.is_empty());
        record.headers.extend(self.headers.iter().map(|header| match header.split_once('=') {
            Some((key, value)) => (key.as_bytes().to_vec(), Some(value.as_bytes().to_vec())),
            None => (header.as_bytes().to_vec(), None),
        }));
        Ok(record)
    }
}

/// The reason why the command stopped before the end of its input.
#[derive(Debug, thiserror::Error)]
enum ProduceError {
    #[error(transparent)]
    Client(#[from] ClientError),
    #[error("line {0} is invalid, because {1}")]
    Line(u64, LineError),
    #[error("line {0} is longer than {limit} MiB", limit = LINE_BYTES_MAX >> 20)]
    LongLine(u64),
    #[error("the input is in UTF-16; convert it with `iconv -f UTF-16 -t UTF-8`")]
    Utf16,
    #[error("cannot read standard input: {0}")]
    Input(#[from] io::Error),
    #[error("interrupted")]
    Interrupted,
}

pub(super) fn run(args: &ProduceArgs) -> Result<(), CliError> {
    if args.input == InputFormat::Json && args.key_separator.is_some() {
        return Err(CliError::invalid("--key-separator does not apply to `--input json`"));
    }
    let mut cluster = ClusterClient::connect(args.connection.bootstrap()?, args.timeout)?;
    if args.create {
        create_if_missing(&mut cluster, &args.topic)?;
    }
    let interrupt = watch_signals().map_err(CliError::failed)?;
    let producer =
        Producer::new(cluster.with_interrupt(Arc::clone(&interrupt)), &args.topic, args.acks, args.compression);
    let mut producer = producer.map_err(|error| match error.code() {
        Some(ErrorCode::UnknownTopicOrPartition) => CliError::failed(format!(
            "topic {0} does not exist, so nothing was written; run `sakia topic create {0}`, or pass --create",
            args.topic
        )),
        _ => error.into(),
    })?;
    if let Some(partition) = args.partition {
        producer.check_partition(partition)?;
    }

    let is_interactive = io::stdin().is_terminal();
    if is_interactive {
        eprintln!("type one record per line, and press Ctrl-D to finish");
    }
    let result = match send_input(&mut producer, args, &interrupt, is_interactive) {
        Err(ProduceError::Client(error)) => Err(ProduceError::Client(error)),
        Err(ProduceError::Interrupted) if is_interactive => producer.flush().map_err(ProduceError::from),
        // The lines before an invalid one are written, however fast they have arrived.
        result => producer.flush().map_err(ProduceError::from).and(result),
    };
    report(&producer, result.err(), args)
}

fn create_if_missing(cluster: &mut ClusterClient, topic: &str) -> Result<(), ClientError> {
    let found = cluster.refresh(Some(&[topic.to_owned()]))?.topics;
    if !found.iter().any(|topic| topic.error_code == ErrorCode::UnknownTopicOrPartition.code()) {
        return Ok(());
    }
    let topic = NewTopic { name: topic.to_owned(), ..NewTopic::default() };
    match cluster.on_any_broker(|client| client.create_topic(&topic)) {
        Err(error) if error.code() != Some(ErrorCode::TopicAlreadyExists) => Err(error),
        _ => Ok(()),
    }
}

/// Starts a thread that reads standard input. The channel is closed at the end of the input.
fn read_ahead() -> io::Result<Receiver<io::Result<Vec<u8>>>> {
    let (sender, receiver) = mpsc::sync_channel(CHUNKS_MAX);
    thread::Builder::new().name("input".to_owned()).spawn(move || {
        let mut buffer = vec![0; CHUNK_BYTES];
        loop {
            let chunk = match io::stdin().read(&mut buffer) {
                Ok(0) => return,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                result => result.map(|len| buffer[..len].to_vec()),
            };
            if sender.send(chunk).is_err() {
                return;
            }
        }
    })?;
    Ok(receiver)
}

/// Passes all lines to the producer, with their numbers as ids. The last ones may still be pending afterwards.
fn send_input(
    producer: &mut Producer,
    args: &ProduceArgs,
    interrupt: &AtomicBool,
    is_interactive: bool,
) -> Result<(), ProduceError> {
    let total = fs::metadata("/dev/stdin").ok().filter(fs::Metadata::is_file).map(|file| file.len());
    let progress =
        (!is_interactive).then(|| Progress::new(args.connection.output.format(), "writing", Unit::Bytes, total));
    let chunks = read_ahead()?;
    let mut line = Vec::new();
    let mut number = 1;
    loop {
        let mut received = chunks.recv_timeout(Duration::ZERO);
        if matches!(received, Err(RecvTimeoutError::Timeout)) {
            producer.flush()?;
            received = chunks.recv_timeout(SIGNAL_INTERVAL);
        }
        // Ctrl-C also ends the program that writes the input, so the signal takes precedence over a partial last line.
        if interrupt.load(Ordering::Relaxed) {
            return Err(ProduceError::Interrupted);
        }
        let now_ms = timestamp_ms(SystemTime::now());
        let chunk = match received {
            Ok(chunk) => chunk?,
            Err(RecvTimeoutError::Timeout) => continue,
            Err(RecvTimeoutError::Disconnected) if line.is_empty() => return Ok(()),
            Err(RecvTimeoutError::Disconnected) => return send_line(producer, args, number, &line, now_ms),
        };
        for piece in chunk.split_inclusive(|byte| *byte == b'\n') {
            line.extend_from_slice(piece);
            if line.len() > LINE_BYTES_MAX {
                return Err(ProduceError::LongLine(number));
            }
            if let Some(text) = line.strip_suffix(b"\n") {
                send_line(producer, args, number, text.strip_suffix(b"\r").unwrap_or(text), now_ms)?;
                line.clear();
                number += 1;
            }
        }
        if let Some(progress) = &progress {
            progress.advance(u64::try_from(chunk.len()).unwrap_or(0));
        }
    }
}

/// Records are bytes and are never converted, so only the mark of UTF-8 is accepted.
fn without_byte_order_mark(first_line: &[u8]) -> Result<&[u8], ProduceError> {
    match Encoding::for_bom(first_line) {
        None => Ok(first_line),
        Some((encoding, len)) if encoding == UTF_8 => Ok(&first_line[len..]),
        Some(_) => Err(ProduceError::Utf16),
    }
}

fn send_line(
    producer: &mut Producer,
    args: &ProduceArgs,
    number: u64,
    line: &[u8],
    now_ms: i64,
) -> Result<(), ProduceError> {
    let line = if number == 1 { without_byte_order_mark(line)? } else { line };
    if args.input == InputFormat::Json && line.trim_ascii().is_empty() {
        return Ok(());
    }
    let record = args.record(line, now_ms).map_err(|error| ProduceError::Line(number, error))?;
    Ok(producer.send(number, record)?)
}

/// Prints what was written, and returns the failure together with what was not.
fn report(producer: &Producer, failure: Option<ProduceError>, args: &ProduceArgs) -> Result<(), CliError> {
    let total: u64 = producer.written().values().map(|written| written.count).sum();
    let partitions = producer.written().iter().map(|(partition, written)| {
        let (first, last) = written.offsets.unzip();
        json!({ "partition": partition, "records": written.count, "first_offset": first, "last_offset": last })
    });
    let mut value = json!({ "topic": args.topic, "records": total, "partitions": partitions.collect::<Vec<_>>() });
    let unwritten = producer.unwritten();
    if let Some(failure) = &failure {
        value["failure"] = json!({
            "message": failure.to_string(),
            "unwritten_from_line": unwritten.last_id.unwrap_or(0) + 1,
            "unwritten_lines": unwritten.rejected,
            "unacknowledged_lines": unwritten.unacknowledged,
        });
    }
    print(args.connection.output.format(), &value, || summary(producer, total, args))?;
    let Some(failure) = failure else { return Ok(()) };
    let is_wrong_partition = matches!(failure, ProduceError::Client(ClientError::InvalidArgument(_)));
    let remedy = if is_wrong_partition { "; pass --repartition to choose partitions by key" } else { "" };
    Err(CliError::failed(format!("{failure}{remedy}; {}", describe_unwritten(&unwritten))))
}

fn summary(producer: &Producer, total: u64, args: &ProduceArgs) -> String {
    let records = quantity(total, "record");
    let topic = &args.topic;
    if args.acks == Acks::None {
        return format!("sent {records} to {topic} without waiting for acknowledgements\n");
    }
    let text = format!("wrote {records} to {topic}");
    let written = producer.written();
    if written.len() > 1 {
        let rows = written.iter().map(|(partition, written)| {
            let (first, last) = written.offsets.unzip();
            row([partition, &written.count, &or_none(first), &or_none(last)])
        });
        return format!("{}{text}\n", table(&["partition", "records", "first offset", "last offset"], rows));
    }
    match written.iter().find_map(|(partition, written)| Some((partition, written.offsets?))) {
        Some((partition, (first, last))) if first == last => format!("{text}: partition {partition}, offset {first}\n"),
        Some((partition, (first, last))) => format!("{text}: partition {partition}, offsets {first} to {last}\n"),
        None => format!("{text}\n"),
    }
}

fn describe_unwritten(unwritten: &UnwrittenRecords) -> String {
    let Some(last) = unwritten.last_id else { return "nothing was written".to_owned() };
    let mut text = format!("nothing was written from line {} on", last + 1);
    if !unwritten.rejected.is_empty() {
        text += &format!("; not written: {}", line_ranges(&unwritten.rejected));
    }
    if !unwritten.unacknowledged.is_empty() {
        text += &format!("; not acknowledged but possibly written: {}", line_ranges(&unwritten.unacknowledged));
    }
    text
}

/// Formats ascending line numbers, as in `lines 1-3, 7`.
fn line_ranges(lines: &[u64]) -> String {
    let mut ranges = lines.chunk_by(|a, b| a + 1 == *b);
    let shown = ranges.by_ref().take(RANGES_SHOWN_MAX).map(|range| match range {
        [first, .., last] => format!("{first}-{last}"),
        _ => range[0].to_string(),
    });
    let text = format!("{} {}", if lines.len() == 1 { "line" } else { "lines" }, shown.collect::<Vec<_>>().join(", "));
    match ranges.map(<[u64]>::len).sum::<usize>() {
        0 => text,
        omitted => format!("{text} and {omitted} more up to line {}", lines[lines.len() - 1]),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failure_names_the_unwritten_lines() {
        let describe = |last_id, rejected: &[u64], unacknowledged: &[u64]| {
            describe_unwritten(&UnwrittenRecords {
                last_id,
                rejected: rejected.into(),
                unacknowledged: unacknowledged.into(),
            })
        };
        assert_eq!(describe(None, &[], &[]), "nothing was written");
        assert_eq!(describe(Some(2), &[], &[]), "nothing was written from line 3 on");
        assert_eq!(
            describe(Some(9), &[2, 3, 4, 7], &[9]),
            "nothing was written from line 10 on; not written: lines 2-4, 7; \
             not acknowledged but possibly written: line 9"
        );
        let scattered: Vec<u64> = (1..100).step_by(2).collect();
        assert!(line_ranges(&scattered).ends_with("17, 19 and 40 more up to line 99"));
    }
}
