//! The file `intact-since`, which names the broker epoch since which a log directory has lost no writes (R3).
//!
//! Writes are not synced, so a power loss can remove the end of a log without a trace. At startup, a broker knows that
//! this has not happened to the previous process if that shut down cleanly, or if the file system has stayed mounted.
//! This file carries that knowledge across any number of restarts. A broker removes it at a start that may follow a
//! loss, and writes its own broker epoch after registering if there is no file.
//!
//! A returning leader in object mode compares that epoch with the one in which it last led a partition. If the file is
//! at least as old, the log has every acknowledged record, even one whose WAL object is corrupt (R17).
//!
//! The file holds the broker epoch in decimal and a newline. A missing or invalid file means that writes may be lost.

use std::io;
use std::path::Path;

use sakia_io::fs;
use sakia_protocol::ids::BrokerEpoch;

const FILE: &str = "intact-since";

/// Reads the file at startup, or removes it if the directory may have lost writes since the previous start.
///
/// # Errors
/// Returns an I/O error if the file cannot be read or removed. Malformed contents yield `None`.
pub async fn load(log_dir: &Path, has_kept_writes: bool) -> io::Result<Option<BrokerEpoch>> {
    let path = log_dir.join(FILE);
    if !fs::exists(&path).await? {
        return Ok(None);
    }
    if has_kept_writes {
        return Ok(decode(&fs::read_file(&path).await?));
    }
    // The removal need not be synced. If it is lost, the next start is an unclean one too.
    fs::remove_file(&path).await?;
    Ok(None)
}

pub(crate) async fn write(log_dir: &Path, epoch: BrokerEpoch) -> io::Result<()> {
    fs::replace_file(&log_dir.join(FILE), format!("{}\n", epoch.get()).into_bytes()).await
}

fn decode(bytes: &[u8]) -> Option<BrokerEpoch> {
    BrokerEpoch::from_wire(str::from_utf8(bytes).ok()?.strip_suffix('\n')?.parse().ok()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn truncated_or_malformed_epoch_is_rejected() {
        assert_eq!(decode(b"42\n"), Some(BrokerEpoch::new(42)));
        assert_eq!(["", "4", "42", "-1\n", "4x\n"].map(|text| decode(text.as_bytes())), [None; 5]);
    }
}
