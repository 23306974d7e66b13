//! Reads the local files that the user adds to a bundle.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::path::Path;

use usize_cast::IntoUsize;

use crate::cluster::redact::Redactor;
use crate::error::CliError;
use crate::properties::{self, Properties};

/// The size of the start of a file that is searched for a zero byte. Segments, indexes, journals and WAL objects all
/// have one in their first header.
const SNIFF_BYTES: u64 = 512;

/// Returns a unique and harmless name in the archive for the `index`th file of a kind.
pub(super) fn entry_name(dir: &str, index: usize, path: &Path) -> String {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let is_unsafe = |character: char| !character.is_ascii_alphanumeric() && !"._-".contains(character);
    format!("{dir}/{}-{}", index + 1, name.replace(is_unsafe, "_"))
}

/// Reads a properties file as it is, and teaches the redactor its secrets, including those behind placeholders.
pub(super) fn read_properties(path: &Path, redactor: &mut Redactor) -> Result<Properties, CliError> {
    // A pipe cannot be read twice.
    if path.is_file() {
        open_text(path).map_err(|error| unreadable(path, &error))?;
    }
    let properties = properties::read_file(path)?;
    redactor.learn(properties.clone());
    redactor.learn(properties::resolve_placeholders(properties.clone()).unwrap_or_default());
    Ok(properties)
}

/// Returns the whole lines within the last `limit` bytes of a text file or a pipe.
pub(super) fn read_log(path: &Path, limit: u64) -> Result<String, CliError> {
    read_tail(path, limit).map_err(|error| unreadable(path, &error))
}

fn read_tail(path: &Path, limit: u64) -> io::Result<String> {
    let (mut file, mut bytes) = open_text(path)?;
    let mut is_truncated = false;
    if let Some(start) = file.metadata()?.len().checked_sub(limit).filter(|start| *start > SNIFF_BYTES) {
        file.seek(SeekFrom::Start(start))?;
        bytes = Vec::new();
        is_truncated = true;
    }
    let keep = limit.into_usize();
    while (&mut file).take(limit).read_to_end(&mut bytes)? > 0 {
        is_truncated |= bytes.drain(..bytes.len().saturating_sub(keep)).len() > 0;
    }
    let text = String::from_utf8_lossy(&bytes);
    // The rest of a line may be a secret without the key that identifies it.
    let lines = if is_truncated { text.split_once('\n').unwrap_or_default().1 } else { &text };
    Ok(lines.to_owned())
}

/// Opens a file and returns its first bytes, unless it is binary and may therefore contain records.
fn open_text(path: &Path) -> io::Result<(File, Vec<u8>)> {
    let mut file = File::open(path)?;
    let mut start = Vec::new();
    (&mut file).take(SNIFF_BYTES).read_to_end(&mut start)?;
    if start.contains(&0) {
        return Err(io::Error::other("it is not a text file, so it may contain records"));
    }
    Ok((file, start))
}

fn unreadable(path: &Path, error: &io::Error) -> CliError {
    CliError::failed(format!("cannot include {}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_is_cut_at_a_line_and_a_segment_is_rejected() {
        let path = std::env::temp_dir().join(format!("sakia-bundle-log-{}", std::process::id()));
        let read = |content: &[u8], limit| std::fs::write(&path, content).map(|()| read_log(&path, limit)).unwrap();
        assert_eq!(read(b"one\ntwo\n", 1000).unwrap(), "one\ntwo\n");
        for padding in [1000, 5000] {
            let log = format!("password={}\nlast\n", "x".repeat(padding));
            assert_eq!(read(log.as_bytes(), 1000).unwrap(), "last\n");
        }
        let segment = [&[0; 8][..], &[b'r'; 5000]].concat();
        assert!(read(&segment, 1000).unwrap_err().to_string().contains("not a text file"));
        std::fs::remove_file(path).unwrap();
    }
}
