//! Presents the bytes of a key, value or header as JSON, text or hexadecimal.
//!
//! Limits are in bytes of HTML after escaping, because the sender of a record can choose characters that expand.

use std::fmt::Write as _;

use serde::Serialize;
use serde::de::IgnoredAny;

use super::schemas::PageDecoder;
use crate::templates::escaped_len;

/// The size of a preview, which is shown on one line.
const PREVIEW_BYTES: usize = 200;

const HEX_BYTES_PER_LINE: usize = 16;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
pub(crate) enum Format {
    #[serde(rename = "JSON")]
    Json,
    #[serde(rename = "text")]
    Text,
    #[serde(rename = "binary")]
    Binary,
}

/// A key, a value, or a part of a header.
#[derive(Debug, Serialize)]
pub(crate) struct Payload {
    pub(crate) format: Format,
    /// The original size.
    pub(crate) bytes: usize,
    pub(crate) preview: String,
    pub(crate) text: String,
    /// Whether `text` shows only the beginning.
    pub(crate) is_truncated: bool,
    /// The schema with which the bytes were decoded, as in "Avro schema 7".
    schema: Option<String>,
    /// The reason that bytes in the wire format of the schema registry are shown raw.
    decode_error: Option<String>,
}

impl Payload {
    /// Like [`Self::new`], but shows bytes in the wire format of the schema registry as JSON.
    pub(crate) fn decode(bytes: &[u8], limit: usize, decoder: Option<&PageDecoder>) -> Self {
        match decoder.and_then(|decoder| decoder.decode(bytes)) {
            Some(Ok(decoded)) => {
                let schema = Some(format!("{} schema {}", decoded.format, decoded.schema_id));
                Self { bytes: bytes.len(), schema, ..Self::new(&decoded.json, limit) }
            }
            Some(Err(error)) => Self { decode_error: Some(error.to_string()), ..Self::new(bytes, limit) },
            None => Self::new(bytes, limit),
        }
    }

    /// Formats `bytes` so that `text` takes at most `limit` bytes of HTML.
    pub(crate) fn new(bytes: &[u8], limit: usize) -> Self {
        let is_binary = |text: &str| text.bytes().any(|byte| byte.is_ascii_control() && !byte.is_ascii_whitespace());
        let mut preview = BoundedText::new(PREVIEW_BYTES.min(limit));
        let mut text = BoundedText::new(limit);
        let format = match std::str::from_utf8(bytes).ok().filter(|source| !is_binary(source)) {
            Some(source) => {
                preview.extend(source.chars().map(|c| if c.is_ascii_whitespace() { ' ' } else { c }));
                if is_json(source) {
                    indent_json(source, &mut text);
                    Format::Json
                } else {
                    text.extend(source.chars());
                    Format::Text
                }
            }
            None => {
                preview.extend(bytes.iter().flat_map(|byte| format!("{byte:02x} ").into_bytes()).map(char::from));
                let lines = bytes.chunks(HEX_BYTES_PER_LINE).enumerate();
                text.extend(lines.flat_map(|(number, line)| hex_line(number, line).into_bytes()).map(char::from));
                Format::Binary
            }
        };
        let ellipsis = if preview.is_full { "…" } else { "" };
        let preview = format!("{}{ellipsis}", preview.text.trim_end());
        Self {
            format,
            bytes: bytes.len(),
            preview,
            text: text.text,
            is_truncated: text.is_full,
            schema: None,
            decode_error: None,
        }
    }
}

/// Collects characters until the first one that does not fit.
struct BoundedText {
    text: String,
    remaining: usize,
    is_full: bool,
}

impl BoundedText {
    fn new(limit: usize) -> Self {
        Self { text: String::new(), remaining: limit, is_full: false }
    }

    fn extend(&mut self, characters: impl IntoIterator<Item = char>) {
        for character in characters {
            let size = escaped_len(character);
            self.is_full |= size > self.remaining;
            if self.is_full {
                return;
            }
            self.remaining -= size;
            self.text.push(character);
        }
    }
}

fn is_json(text: &str) -> bool {
    text.trim_start().starts_with(['{', '[']) && serde_json::from_str::<IgnoredAny>(text).is_ok()
}

/// Indents valid JSON. Unlike parsing and printing it, this preserves the order of keys, repeated keys and all digits.
fn indent_json(json: &str, output: &mut BoundedText) {
    let new_line = |depth: usize| std::iter::once('\n').chain(std::iter::repeat_n(' ', depth * 2));
    let mut depth = 0;
    let mut is_in_string = false;
    let mut is_escaped = false;
    let mut previous = ' ';
    for character in json.chars() {
        if output.is_full {
            return;
        }
        if is_in_string {
            is_in_string = is_escaped || character != '"';
            is_escaped = !is_escaped && character == '\\';
            output.extend([character]);
            continue;
        }
        if character.is_ascii_whitespace() {
            continue;
        }
        let has_opened = matches!(previous, '{' | '[');
        let closes = matches!(character, '}' | ']');
        depth = depth + usize::from(has_opened) - usize::from(closes);
        if has_opened != closes || previous == ',' {
            output.extend(new_line(depth));
        } else if previous == ':' {
            output.extend([' ']);
        }
        output.extend([character]);
        is_in_string = character == '"';
        previous = character;
    }
}

/// Formats one line of a dump: the position, the bytes in hexadecimal, and those that are printable as ASCII.
fn hex_line(number: usize, bytes: &[u8]) -> String {
    let mut hex = String::new();
    for byte in bytes {
        let _ = write!(hex, "{byte:02x} ");
    }
    let ascii: String =
        bytes.iter().map(|byte| if byte.is_ascii_graphic() { char::from(*byte) } else { '.' }).collect();
    format!("{:06x}  {hex:width$} {ascii}\n", number * HEX_BYTES_PER_LINE, width = HEX_BYTES_PER_LINE * 3)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_is_indented_without_changing_its_tokens() {
        let payload = Payload::new(br#" {"z":[1, 18446744073709551617.50,{ }],"a":"\\\"{,: \\","z":[]}"#, 1000);
        let expected = r#"{
  "z": [
    1,
    18446744073709551617.50,
    {}
  ],
  "a": "\\\"{,: \\",
  "z": []
}"#;
        assert_eq!((payload.format, payload.text.as_str(), payload.is_truncated), (Format::Json, expected, false));
    }

    #[test]
    fn format_depends_on_the_bytes() {
        let cases: [(&[u8], Format); 6] = [
            (b"", Format::Text),
            (b"{\"unfinished\":", Format::Text),
            ("tab\tand 日本語\r\n".as_bytes(), Format::Text),
            (b"\x08\x01", Format::Binary),
            (b"caf\xe9", Format::Binary),
            (b"\n[]", Format::Json),
        ];
        for (bytes, format) in cases {
            assert_eq!(Payload::new(bytes, 100).format, format, "{bytes:?}");
        }
        let binary = Payload::new(b"\x00A\xff", 100);
        assert_eq!(binary.preview, "00 41 ff");
        assert_eq!(binary.text, format!("000000  00 41 ff {:39} .A.\n", ""));
    }

    #[test]
    fn text_fits_its_limit_after_escaping() {
        let nested = "[".repeat(100_000) + &"]".repeat(100_000);
        for source in ["a".repeat(5000), "\"".repeat(5000), "\u{202e}\r".repeat(5000), "\0".repeat(5000), nested] {
            let payload = Payload::new(source.as_bytes(), 1000);
            let html_bytes: usize = payload.text.chars().map(escaped_len).sum();
            assert!(payload.is_truncated && payload.preview.ends_with('…'));
            assert!((990..=1000).contains(&html_bytes), "{payload:?}");
            assert_eq!(payload.bytes, source.len());
        }
    }
}
