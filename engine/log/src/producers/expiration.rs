//! The last check that has expired producers of a log, which is kept in the partition directory.
//! ```text
//! 0               version
//! 4500            producers that have appended at or above this offset were kept
//! 1700000000000   so were those with a later timestamp (ms)
//! ```
//! Recovery and truncation rebuild the producer state from a snapshot and the batches after it, which can be much older
//! than the check. They repeat the check, so that the state is no larger than it was before. Without the file, the
//! producers expire at the next regular check.

use std::io;
use std::path::Path;

use sakia_io::{fs, maybe_yield};
use sakia_protocol::ids::{Offset, ProducerId};

use super::ProducerState;
use crate::checkpoint::{CheckpointParseError, as_text};
use crate::files::{read_or_warn, remove_if_exists, sync_parent_dir};

pub(crate) const EXPIRATION_FILE: &str = "producer-expiration";

/// Selects the producers that one check removes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Expiration {
    /// The log end offset at the check before this one.
    pub(crate) recent: Offset,
    /// The time of the check minus `producer.id.expiration.ms`.
    pub(crate) cutoff_ms: i64,
}

impl Expiration {
    pub(crate) async fn read(dir: &Path) -> io::Result<Option<Self>> {
        read_or_warn(&dir.join(EXPIRATION_FILE), Self::decode).await
    }

    pub(crate) async fn write(self, dir: &Path) -> io::Result<()> {
        fs::replace_file(&dir.join(EXPIRATION_FILE), self.encode()).await
    }

    /// Forgets a check before records below [`Self::recent`] are replaced, because it has not seen the new ones.
    pub(crate) async fn remove(dir: &Path) -> io::Result<()> {
        let path = dir.join(EXPIRATION_FILE);
        remove_if_exists(&path).await?;
        sync_parent_dir(&path).await
    }

    /// Checks a few producers around the ID `from`, and returns the ID with which the next call continues.
    pub(crate) fn apply_to_page(self, state: &mut ProducerState, from: ProducerId) -> Option<ProducerId> {
        state.expire(from, self.cutoff_ms, 0, self.recent)
    }

    pub(crate) async fn apply(self, state: &mut ProducerState) {
        let mut next = Some(ProducerId::ZERO);
        while let Some(from) = next {
            next = self.apply_to_page(state, from);
            maybe_yield().await;
        }
    }

    fn encode(self) -> Vec<u8> {
        format!("0\n{}\n{}\n", self.recent, self.cutoff_ms).into_bytes()
    }

    fn decode(bytes: &[u8]) -> Result<Self, CheckpointParseError> {
        let text = as_text(bytes)?.strip_prefix("0\n").ok_or(CheckpointParseError { line: 1 })?;
        let (recent, rest) = text.split_once('\n').ok_or(CheckpointParseError { line: 2 })?;
        let recent = recent.parse().ok().and_then(Offset::from_wire).ok_or(CheckpointParseError { line: 2 })?;
        let cutoff_ms = rest.strip_suffix('\n').and_then(|cutoff| cutoff.parse().ok());
        Ok(Self { recent, cutoff_ms: cutoff_ms.ok_or(CheckpointParseError { line: 3 })? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_has_golden_bytes_and_no_prefix_of_it_is_valid() {
        let expiration = Expiration { recent: Offset::new(4500), cutoff_ms: 1_700_000_000_000 };
        let golden = b"0\n4500\n1700000000000\n";
        assert_eq!(expiration.encode(), golden);
        assert_eq!(Expiration::decode(golden).ok(), Some(expiration));
        assert!((0..golden.len()).all(|len| Expiration::decode(&golden[..len]).is_err()));
    }
}
