//! The `--format` of `topic consume`, which has the placeholders of kcat.

use std::io::{self, Write};
use std::str::FromStr;

use sakia_client::TopicPartition;
use sakia_protocol::batch::PlacedRecord;

pub(super) const SYNTAX: &str = "%t (topic), %p (partition), %o (offset), %T (timestamp in ms), %k (key), %s (value), \
                                 %K and %S (their sizes, or -1 for null), %h (headers), %%, \\n, \\r, \\t and \\\\";

#[derive(Clone)]
pub(super) struct Template(Vec<Piece>);

#[derive(Clone)]
enum Piece {
    Literal(char),
    Topic,
    Partition,
    Offset,
    Timestamp,
    Key,
    Value,
    KeySize,
    ValueSize,
    Headers,
}

impl FromStr for Template {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut pieces = Vec::new();
        let mut characters = text.chars();
        while let Some(first) = characters.next() {
            let second = if matches!(first, '%' | '\\') { characters.next() } else { None };
            pieces.push(match (first, second) {
                ('%', Some('t')) => Piece::Topic,
                ('%', Some('p')) => Piece::Partition,
                ('%', Some('o')) => Piece::Offset,
                ('%', Some('T')) => Piece::Timestamp,
                ('%', Some('k')) => Piece::Key,
                ('%', Some('s')) => Piece::Value,
                ('%', Some('K')) => Piece::KeySize,
                ('%', Some('S')) => Piece::ValueSize,
                ('%', Some('h')) => Piece::Headers,
                ('\\', Some('n')) => Piece::Literal('\n'),
                ('\\', Some('r')) => Piece::Literal('\r'),
                ('\\', Some('t')) => Piece::Literal('\t'),
                ('%' | '\\', _) if second != Some(first) => return Err(format!("the placeholders are {SYNTAX}")),
                _ => Piece::Literal(first),
            });
        }
        Ok(Self(pieces))
    }
}

impl Template {
    /// Returns the template for a line with the value, after the key and the separator if there is one.
    pub(super) fn line(key_separator: Option<&str>) -> Self {
        let mut pieces = Vec::new();
        if let Some(separator) = key_separator {
            pieces.push(Piece::Key);
            pieces.extend(separator.chars().map(Piece::Literal));
        }
        pieces.extend([Piece::Value, Piece::Literal('\n')]);
        Self(pieces)
    }

    /// Writes one record. The bytes that its producer chose pass through `write_bytes`.
    pub(super) fn write(
        &self,
        out: &mut dyn Write,
        (topic, index): &TopicPartition,
        placed: &PlacedRecord<'_>,
        write_bytes: fn(&mut dyn Write, &[u8]) -> io::Result<()>,
    ) -> io::Result<()> {
        let size = |bytes: Option<&[u8]>| bytes.map_or_else(|| "-1".to_owned(), |bytes| bytes.len().to_string());
        for piece in &self.0 {
            match piece {
                Piece::Literal(character) => write!(out, "{character}")?,
                Piece::Topic => write!(out, "{topic}")?,
                Piece::Partition => write!(out, "{index}")?,
                Piece::Offset => write!(out, "{}", placed.offset)?,
                Piece::Timestamp => write!(out, "{}", placed.timestamp_ms)?,
                Piece::Key => write_bytes(out, placed.record.key.unwrap_or_default())?,
                Piece::Value => write_bytes(out, placed.record.value.unwrap_or_default())?,
                Piece::KeySize => write!(out, "{}", size(placed.record.key))?,
                Piece::ValueSize => write!(out, "{}", size(placed.record.value))?,
                Piece::Headers => {
                    for (position, header) in placed.record.headers.into_iter().enumerate() {
                        out.write_all(if position > 0 { b"," } else { b"" })?;
                        write_bytes(out, header.key)?;
                        if let Some(value) = header.value {
                            out.write_all(b"=")?;
                            write_bytes(out, value)?;
                        }
                    }
                }
            }
        }
        Ok(())
    }
}
