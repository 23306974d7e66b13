//! `sakia log dump`: validates and lists the record batches of a segment file.

use std::path::PathBuf;

use clap::Subcommand;
use sakia_protocol::batch::{ScanEnd, StoredBatch, scan};
use sakia_protocol::ids::LeaderEpoch;
use serde_json::{Value, json};

use crate::OutputArgs;
use crate::error::CliError;
use crate::output::{or_none, print, row, table};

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

pub(crate) fn run(command: &LogCommand) -> Result<(), CliError> {
    let LogCommand::Dump { file, output } = command;
    let bytes =
        std::fs::read(file).map_err(|error| CliError::failed(format!("cannot read {}: {error}", file.display())))?;
    let mut scanner = scan(&bytes);
    let batches: Vec<StoredBatch<'_>> = scanner.by_ref().collect();
    let valid_bytes = scanner.position();
    let end = scanner.finish();
    let value = json!({
        "file": file.display().to_string(),
        "file_bytes": bytes.len(),
        "batch_bytes": valid_bytes,
        "next_offset": scanner.next_offset().map(|offset| offset.get()),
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

fn to_json(batch: &StoredBatch<'_>) -> Value {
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

fn codec(batch: &StoredBatch<'_>) -> String {
    format!("{:?}", batch.header.compression()).to_lowercase()
}

fn to_text(batches: &[StoredBatch<'_>], valid_bytes: usize, end: &ScanEnd) -> String {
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
