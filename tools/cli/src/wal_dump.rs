//! `sakia wal dump`: shows the header and the slices of a WAL object.

use std::fs::File;
use std::io::{self, Read};

use clap::Subcommand;
use sakia_admin::format::quantity;
use sakia_remote::key::ObjectKey;
use sakia_remote::wal::object::{HeadView, ObjectError, SliceHeader, read_head};
use sakia_store::ObjectStore as _;
use serde_json::{Value, json};
use usize_cast::FromUsize;

use crate::error::CliError;
use crate::output::{print, row, table};
use crate::{OutputArgs, store};

/// The size of the first GET. Most object headers are shorter.
const FIRST_READ_BYTES: usize = 4096;

const DUMP_EXAMPLES: &str = "\
Examples:
  # Inspect an object that you have downloaded.
  sakia wal dump ./object
  # Inspect an object in its bucket.
  sakia wal dump \"$KEY\" --storage-url 's3://my-wal/prod?region=us-east-1'";

#[derive(Subcommand)]
pub enum WalCommand {
    /// Show the header and the slices of a WAL object
    #[command(after_help = DUMP_EXAMPLES)]
    Dump {
        /// Path of a file or, with --storage-url, key of an object, with or without the bucket's prefix
        object: String,
        /// URL of the bucket, as in remote.wal.storage.url; credentials come from the environment
        #[arg(long, value_name = "URL")]
        storage_url: Option<String>,
        #[command(flatten)]
        output: OutputArgs,
    },
}

pub(crate) fn run(command: &WalCommand) -> Result<(), CliError> {
    let WalCommand::Dump { object, storage_url, output } = command;
    let bytes = match storage_url {
        Some(url) => fetch(object, url)?,
        None => read_file(object).map_err(|error| {
            CliError::failed(format!("failed to read {object} (use --storage-url if it is in a bucket): {error}"))
        })?,
    };
    let head = read_head(&bytes).map_err(|error| CliError::failed(format!("{object}: {error}")))?;
    print(output.format(), &to_json(&head), || to_text(&head))
}

/// Reads a file from its start until the header is complete.
fn read_file(path: &str) -> io::Result<Vec<u8>> {
    let mut file = File::open(path)?;
    let mut bytes = Vec::new();
    let mut missing = FIRST_READ_BYTES;
    while file.by_ref().take(u64::from_usize(missing)).read_to_end(&mut bytes)? > 0
        && let Err(ObjectError::Truncated { got, needed }) = read_head(&bytes)
    {
        missing = needed.saturating_sub(got);
    }
    Ok(bytes)
}

/// Reads an object from its start until the header is complete.
fn fetch(key: &str, url: &str) -> Result<Vec<u8>, CliError> {
    let opened = store::open(url)?;
    let key = ObjectKey::new(&full_key(key, &opened.prefix));
    let name = key.to_string();
    let result = store::block_on_shard(move || async move {
        let mut read_len = FIRST_READ_BYTES;
        loop {
            let end = u64::from_usize(read_len);
            let bytes = match opened.store.get(&key, 0..end).await {
                Ok(bytes) => bytes,
                // The object is shorter than the requested range.
                Err(sakia_remote::request::StoreError::OutOfRange { length: Some(length), .. }) => {
                    opened.store.get(&key, 0..length).await?
                }
                Err(error) => return Err(error),
            };
            match read_head(&bytes) {
                Err(ObjectError::Truncated { got, needed }) if needed > got && needed != read_len => read_len = needed,
                _ => return Ok(bytes.to_vec()),
            }
        }
    })?;
    result.map_err(|error| CliError::failed(format!("{name}: {error}")))
}

/// Returns the full key for a name that a user gave. The name may omit the prefix, and may be a path of the file store,
/// whose last component begins with `=`.
fn full_key(given: &str, prefix: &str) -> String {
    let given = given.trim_start_matches('/');
    let name = match given.rsplit_once('/') {
        Some((dir, last)) => format!("{dir}/{}", last.trim_start_matches('=')),
        None => given.trim_start_matches('=').to_owned(),
    };
    let has_prefix = prefix.is_empty() || name.starts_with(&format!("{prefix}/"));
    if has_prefix { name } else { format!("{prefix}/{name}") }
}

fn to_json(head: &HeadView<'_>) -> Value {
    let prelude = head.prelude();
    json!({
        "object_id": head.object_id().to_string(),
        "broker": head.stream().broker.get(),
        "stream_epoch": head.stream().stream_epoch.get(),
        "sequence": head.sequence(),
        "created_at_ms": head.created_at_ms(),
        "metadata_index": head.metadata_index().get(),
        "object_length": prelude.object_length,
        "manifest_length": prelude.manifest_length,
        "relayed_bytes": head.relayed_bytes(),
        "slices": head.slices().map(|slice| slice_to_json(&slice)).collect::<Vec<_>>(),
    })
}

fn slice_to_json(slice: &SliceHeader) -> Value {
    json!({
        "topic_id": slice.key.topic_id.to_string(),
        "partition": slice.key.partition.get(),
        "leader_epoch": slice.leader_epoch.get(),
        "base_offset": slice.base.get(),
        "next_offset": slice.next.get(),
        "start": slice.start,
        "end": slice.end,
        "crc32c": format!("{:08x}", slice.crc32c),
        "max_timestamp_ms": slice.max_timestamp_ms,
        "log_start": slice.log_start.get(),
        "codec": slice.codec.name(),
        "raw_length": slice.raw_length,
    })
}

fn to_text(head: &HeadView<'_>) -> String {
    let stream = head.stream();
    let header = ["topic id", "partition", "epoch", "offsets", "bytes", "codec", "crc32c", "max timestamp"];
    let rows = head.slices().map(|slice| {
        let offsets = format!("{}..{}", slice.base, slice.next);
        let bytes = format!("{}..{}", slice.start, slice.end);
        let crc = format!("{:08x}", slice.crc32c);
        let SliceHeader { key, leader_epoch, codec, max_timestamp_ms, .. } = slice;
        row([&key.topic_id, &key.partition, &leader_epoch, &offsets, &bytes, &codec.name(), &crc, &max_timestamp_ms])
    });
    let relayed = match head.relayed_bytes() {
        0 => String::new(),
        bytes => format!(", {bytes} bytes of relayed requests"),
    };
    format!(
        "object {} of broker {}, stream epoch {}, id {}, {} bytes, {}{relayed}\n{}",
        head.sequence(),
        stream.broker,
        stream.stream_epoch,
        head.object_id(),
        head.prelude().object_length,
        quantity(head.slice_count(), "slice"),
        table(&header, rows)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn object_key_is_accepted_in_every_form() {
        for given in ["dev/c/wal/1/7/003", "c/wal/1/7/003", "c/wal/1/7/=003", "/dev/c/wal/1/7/=003"] {
            assert_eq!(full_key(given, "dev"), "dev/c/wal/1/7/003");
        }
        assert_eq!(full_key("developers/wal/=003", "dev"), "dev/developers/wal/003");
        assert_eq!(full_key("c/wal/=003", ""), "c/wal/003");
        assert_eq!(full_key("=003", ""), "003");
    }
}
