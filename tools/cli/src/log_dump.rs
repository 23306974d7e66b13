//! `sakia log dump`: validates and lists the record batches of a segment file.

use std::fs::File;
use std::io::{self, Read};
use std::path::PathBuf;

use clap::Subcommand;
use sakia_protocol::batch::{BatchHeader, HEADER_LEN, ScanEnd, scan};
use sakia_protocol::ids::LeaderEpoch;
use serde_json::{Value, json};
use usize_cast::FromUsize;

use crate::OutputArgs;
use crate::error::CliError;
use crate::output::{or_none, print, row, table};

/// How much of a segment is read at a time.
const READ_BYTES: u64 = 8 << 20;

const DUMP_EXAMPLES: &str = "\
Examples:
  # List and validate the batches of a segment.
  sakia log dump /var/lib/sakia/orders-0/00000000000000000000.log";

#[derive(Subcommand)]
pub enum LogCommand {
    /// List the record batches of a segment file
    #[command(after_help = DUMP_EXAMPLES)]
    Dump {
        /// Segment file, such as 00000000000000000000.log
        file: PathBuf,
        #[command(flatten)]
        output: OutputArgs,
    },
}

struct ListedBatch {
    header: BatchHeader,
    position: usize,
}

/// The valid batches at the start of a segment.
struct Segment {
    batches: Vec<ListedBatch>,
    /// The bytes that were read, which is all that is known about the size of a pipe.
    file_bytes: u64,
    end: ScanEnd,
}

impl Segment {
    /// Scans `input` in pieces of `read_bytes`, because a segment can have 2 GiB.
    fn read(mut input: impl Read, read_bytes: u64) -> io::Result<Self> {
        let mut batches: Vec<ListedBatch> = Vec::new();
        // The window begins with the last listed batch, against which the scan checks the offsets of the next one.
        let mut window = Vec::new();
        let mut start = 0;
        loop {
            let is_at_end = input.by_ref().take(read_bytes).read_to_end(&mut window)? == 0;
            let mut scanner = scan(&window);
            let new = scanner.by_ref().skip(usize::from(!batches.is_empty()));
            batches.extend(new.map(|batch| ListedBatch { header: batch.header, position: start + batch.position }));
            let end = scanner.finish();
            let needs_more = matches!(end, ScanEnd::Torn { .. }) || window.len() - scanner.position() < HEADER_LEN;
            if is_at_end || !needs_more {
                return Ok(Self { batches, file_bytes: u64::from_usize(start + window.len()), end });
            }
            let last = batches.last().map_or(0, |batch| batch.position);
            window.drain(..last - start);
            start = last;
        }
    }
}

pub(crate) fn run(command: &LogCommand) -> Result<(), CliError> {
    let LogCommand::Dump { file, output } = command;
    let segment = File::open(file).and_then(|input| Segment::read(input, READ_BYTES));
    let Segment { batches, file_bytes, end } =
        segment.map_err(|error| CliError::failed(format!("cannot read {}: {error}", file.display())))?;
    let file_bytes = file.metadata().map_or(0, |metadata| metadata.len()).max(file_bytes);
    let valid_bytes = batches.last().map_or(0, |batch| batch.position + batch.header.len);
    let value = json!({
        "file": file.display().to_string(),
        "file_bytes": file_bytes,
        "batch_bytes": valid_bytes,
        "next_offset": batches.last().map(|batch| batch.header.next_offset().get()),
        "end": end.to_string(),
        "batches": batches.iter().map(to_json).collect::<Vec<_>>(),
    });
    print(output.format(), &value, || to_text(&batches, valid_bytes, &end))?;
    match end {
        // The active segment is padded with zeros after its last batch.
        ScanEnd::Complete | ScanEnd::Zeros => Ok(()),
        _ => Err(CliError::failed(format!("{}: after {valid_bytes} bytes: {end}", file.display()))),
    }
}

fn to_json(batch: &ListedBatch) -> Value {
    let header = &batch.header;
    let attributes = header.attributes;
    json!({
        "position": batch.position,
        "base_offset": header.base_offset.get(),
        "last_offset": header.last_offset().get(),
        "records": header.record_count,
        "bytes": header.len,
        "leader_epoch": header.leader_epoch.map(LeaderEpoch::get),
        "codec": codec(batch),
        "timestamp_type": format!("{:?}", attributes.timestamp_type()),
        "base_timestamp_ms": header.base_timestamp_ms,
        "max_timestamp_ms": header.max_timestamp_ms,
        "producer_id": header.producer.map(|producer| producer.id.get()),
        "producer_epoch": header.producer.map(|producer| producer.epoch.get()),
        "base_sequence": header.producer.and_then(|producer| producer.base_sequence),
        "transactional": attributes.is_transactional(),
        "control": attributes.is_control(),
        "crc32c": format!("{:08x}", header.crc),
    })
}

fn codec(batch: &ListedBatch) -> String {
    format!("{:?}", batch.header.compression()).to_lowercase()
}

fn to_text(batches: &[ListedBatch], valid_bytes: usize, end: &ScanEnd) -> String {
    let header = ["position", "offsets", "records", "bytes", "epoch", "codec", "producer", "sequence", "max timestamp"];
    let rows = batches.iter().map(|batch| {
        let header = &batch.header;
        let offsets = format!("{}..{}", header.base_offset, header.next_offset());
        let epoch = or_none(header.leader_epoch);
        let producer = or_none(header.producer.map(|producer| format!("{}/{}", producer.id, producer.epoch)));
        let sequence = or_none(header.producer.and_then(|producer| producer.base_sequence));
        row([
            &batch.position,
            &offsets,
            &header.record_count,
            &header.len,
            &epoch,
            &codec(batch),
            &producer,
            &sequence,
            &header.max_timestamp_ms,
        ])
    });
    format!("{}{} batches, {valid_bytes} bytes, then {end}\n", table(&header, rows), batches.len())
}

#[cfg(test)]
mod tests {
    use sakia_protocol::batch::{BatchBuilder, Compression, NewRecord};

    use super::*;

    #[test]
    fn pieces_of_any_size_give_the_result_of_one_scan() {
        let batch = |base: i64| {
            let mut builder = BatchBuilder::new(Compression::None);
            builder.push(NewRecord::default());
            [&base.to_be_bytes(), &builder.build().bytes()[8..]].concat()
        };
        for tail in [Vec::new(), vec![0; 100], batch(1), batch(3)[..65].to_vec()] {
            let bytes = [batch(0), batch(1), batch(2), tail].concat();
            let positions = Vec::from_iter(scan(&bytes).map(|batch| batch.position));
            assert_eq!(positions.len(), 3);
            for read_bytes in 1..400 {
                let segment = Segment::read(bytes.as_slice(), read_bytes).unwrap();
                assert_eq!(Vec::from_iter(segment.batches.iter().map(|batch| batch.position)), positions);
                assert_eq!(segment.end, scan(&bytes).finish());
            }
        }
        assert_eq!(Segment::read(io::repeat(0), READ_BYTES).unwrap().end, ScanEnd::Zeros);
    }
}
