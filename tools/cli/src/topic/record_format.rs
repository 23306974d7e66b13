//! Converts between records and lines, for `topic produce` and `topic consume`.
//!
//! A JSON line has the fields `topic`, `partition`, `offset`, `timestamp` (milliseconds), `key`, `value` and `headers`,
//! which is a list of objects with a `key` and a `value`. Keys and values are strings if they are valid UTF-8, and
//! otherwise objects of the form `{"base64": "…"}`. Reading such a line restores every byte.
//! The fields `key_json` and `value_json` are added for what a schema has decoded, and are ignored when reading.

use std::borrow::Cow;
use std::io::{self, Write};
use std::time::{Duration, UNIX_EPOCH};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use sakia_client::{ProducerRecord, TopicPartition};
use sakia_protocol::batch::{NO_TIMESTAMP_MS, PlacedRecord};
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};

use super::template::Template;
use crate::output::printable;

/// The first timestamp whose year has five digits, which RFC 3339 cannot express.
const YEAR_10000_MS: u64 = 253_402_300_800_000;

#[derive(Debug, thiserror::Error)]
pub(super) enum LineError {
    #[error("it does not contain the key separator")]
    NoSeparator,
    #[error("it is not a record such as {{\"key\":\"k\",\"value\":\"v\"}}: {}", describe_json_error(.0))]
    Json(#[from] serde_json::Error),
    #[error("it contains invalid base64: {0}")]
    Base64(#[from] base64::DecodeError),
    #[error("its timestamp is negative")]
    Timestamp,
}

/// Removes the parser's line number, which is always 1.
fn describe_json_error(error: &serde_json::Error) -> String {
    printable(&error.to_string().replace(" at line 1 column ", " at column "))
}

#[derive(Serialize, Deserialize)]
#[serde(untagged, expecting = "keys and values must be strings, null or {\"base64\": STRING}")]
enum JsonBytes<'a> {
    Text(Cow<'a, str>),
    Binary { base64: String },
}

impl<'a> JsonBytes<'a> {
    fn new(bytes: &'a [u8]) -> Self {
        match str::from_utf8(bytes) {
            Ok(text) => Self::Text(text.into()),
            Err(_) => Self::Binary { base64: BASE64_STANDARD.encode(bytes) },
        }
    }

    fn into_bytes(self) -> Result<Vec<u8>, LineError> {
        match self {
            Self::Text(text) => Ok(text.into_owned().into_bytes()),
            Self::Binary { base64 } => Ok(BASE64_STANDARD.decode(base64)?),
        }
    }
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct JsonHeader<'a> {
    key: JsonBytes<'a>,
    value: Option<JsonBytes<'a>>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct JsonRecord<'a> {
    topic: Option<Cow<'a, str>>,
    partition: Option<i32>,
    offset: Option<i64>,
    timestamp: Option<i64>,
    key: Option<JsonBytes<'a>>,
    /// This field is required, so that a tombstone is never written by omission.
    #[serde(deserialize_with = "Option::deserialize")]
    value: Option<JsonBytes<'a>>,
    #[serde(default)]
    headers: Vec<JsonHeader<'a>>,
    #[serde(default, skip_serializing, rename = "key_json")]
    _key_json: IgnoredAny,
    #[serde(default, skip_serializing, rename = "value_json")]
    _value_json: IgnoredAny,
}

/// Parses a JSON line. The topic and the offset are ignored, and the timestamp defaults to `now_ms`.
pub(super) fn parse_json(line: &[u8], now_ms: i64) -> Result<ProducerRecord, LineError> {
    let record: JsonRecord<'_> = serde_json::from_slice(line)?;
    if record.timestamp.is_some_and(|timestamp| timestamp < NO_TIMESTAMP_MS) {
        return Err(LineError::Timestamp);
    }
    let mut headers = Vec::new();
    for header in record.headers {
        headers.push((header.key.into_bytes()?, header.value.map(JsonBytes::into_bytes).transpose()?));
    }
    Ok(ProducerRecord {
        partition: record.partition,
        timestamp_ms: record.timestamp.unwrap_or(now_ms),
        key: record.key.map(JsonBytes::into_bytes).transpose()?,
        value: record.value.map(JsonBytes::into_bytes).transpose()?,
        headers,
    })
}

/// Parses a line that is a value, or a key and a value if there is a separator, which must not be empty.
pub(super) fn parse_text(line: &[u8], separator: Option<&str>, now_ms: i64) -> Result<ProducerRecord, LineError> {
    let (key, value) = match separator.map(str::as_bytes) {
        None => (None, line),
        Some(separator) => {
            let at = line.windows(separator.len()).position(|part| part == separator).ok_or(LineError::NoSeparator)?;
            (Some(line[..at].to_vec()), &line[at + separator.len()..])
        }
    };
    Ok(ProducerRecord { timestamp_ms: now_ms, key, value: Some(value.to_vec()), ..ProducerRecord::default() })
}

/// Parses the argument of `--key-separator`, in which `\t` means a tab.
pub(super) fn parse_separator(text: &str) -> Result<String, &'static str> {
    if text.is_empty() { Err("must not be empty") } else { Ok(text.replace("\\t", "\t")) }
}

/// The key and the value of a record as JSON, if a schema has decoded them.
#[derive(Default)]
pub(super) struct DecodedRecord {
    pub(super) key: Option<Vec<u8>>,
    pub(super) value: Option<Vec<u8>>,
}

/// How `topic consume` prints a record.
pub(super) enum RecordFormat {
    Text {
        template: Template,
        is_raw: bool,
    },
    /// All fields, for people.
    Metadata,
    Json,
}

impl RecordFormat {
    pub(super) fn write(
        &self,
        out: &mut impl Write,
        partition: &TopicPartition,
        placed: &PlacedRecord<'_>,
        decoded: &DecodedRecord,
    ) -> io::Result<()> {
        let mut shown = *placed;
        shown.record.key = decoded.key.as_deref().or(placed.record.key);
        shown.record.value = decoded.value.as_deref().or(placed.record.value);
        match self {
            Self::Text { template, is_raw: true } => {
                return template.write(out, partition, &shown, |out, bytes| out.write_all(bytes));
            }
            Self::Text { template, is_raw: false } => return template.write(out, partition, &shown, write_escaped),
            Self::Metadata => write_metadata(out, partition, &shown)?,
            Self::Json => write_json(out, partition, placed, decoded)?,
        }
        out.write_all(b"\n")
    }
}

/// Writes each byte of invalid UTF-8, and of control characters other than tabs, as `\xHH`.
///
/// A backslash is escaped too if it would otherwise begin such a sequence, so different bytes never print alike. JSON
/// has no `\x`, so its escape sequences stay as they are.
fn write_escaped(out: &mut dyn Write, bytes: &[u8]) -> io::Result<()> {
    let escape = |out: &mut dyn Write, bytes: &[u8]| bytes.iter().try_for_each(|byte| write!(out, "\\x{byte:02x}"));
    let begins_escape = |rest: &[u8]| matches!(rest, [b'\\', b'x', high, low, ..] if high.is_ascii_hexdigit() && low.is_ascii_hexdigit());
    for chunk in bytes.utf8_chunks() {
        let text = chunk.valid().as_bytes();
        let mut written = 0;
        for (at, character) in chunk.valid().char_indices() {
            if (character.is_control() && character != '\t') || begins_escape(&text[at..]) {
                out.write_all(&text[written..at])?;
                written = at + character.len_utf8();
                escape(out, &text[at..written])?;
            }
        }
        out.write_all(&text[written..])?;
        escape(out, chunk.invalid())?;
    }
    Ok(())
}

/// Writes `text` with each control character replaced.
fn write_replacing<W: Write + ?Sized>(out: &mut W, mut text: &str, replace: impl Fn(char) -> String) -> io::Result<()> {
    while let Some((at, control)) = text.char_indices().find(|(_, character)| character.is_control()) {
        write!(out, "{}{}", &text[..at], replace(control))?;
        text = &text[at + control.len_utf8()..];
    }
    out.write_all(text.as_bytes())
}

fn write_metadata(out: &mut dyn Write, (topic, index): &TopicPartition, placed: &PlacedRecord<'_>) -> io::Result<()> {
    write!(out, "{topic}-{index}  offset={}  time=", placed.offset)?;
    match u64::try_from(placed.timestamp_ms).ok().filter(|millis| *millis < YEAR_10000_MS) {
        Some(millis) => {
            write!(out, "{}", humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_millis(millis)))?
        }
        None => write!(out, "{}", placed.timestamp_ms)?,
    }
    if let Some(key) = placed.record.key {
        out.write_all(b"  key=")?;
        write_escaped(out, key)?;
    }
    for header in placed.record.headers {
        out.write_all(b"  header:")?;
        write_escaped(out, header.key)?;
        if let Some(value) = header.value {
            out.write_all(b"=")?;
            write_escaped(out, value)?;
        }
    }
    out.write_all(if placed.record.value.is_some() { b"  value=".as_slice() } else { b"  tombstone" })?;
    write_escaped(out, placed.record.value.unwrap_or_default())
}

/// Also escapes DEL and the C1 control characters, which JSON allows in strings but terminals interpret.
struct TerminalSafeFormatter;

impl serde_json::ser::Formatter for TerminalSafeFormatter {
    fn write_string_fragment<W: Write + ?Sized>(&mut self, writer: &mut W, fragment: &str) -> io::Result<()> {
        write_replacing(writer, fragment, |character| format!("\\u{:04x}", u32::from(character)))
    }
}

fn write_json(
    out: &mut impl Write,
    (topic, index): &TopicPartition,
    placed: &PlacedRecord<'_>,
    decoded: &DecodedRecord,
) -> io::Result<()> {
    let headers = placed.record.headers.into_iter();
    let headers =
        headers.map(|header| JsonHeader { key: JsonBytes::new(header.key), value: header.value.map(JsonBytes::new) });
    let record = JsonRecord {
        topic: Some(topic.as_str().into()),
        partition: Some(*index),
        offset: Some(placed.offset.get()),
        timestamp: Some(placed.timestamp_ms),
        key: placed.record.key.map(JsonBytes::new),
        value: placed.record.value.map(JsonBytes::new),
        headers: headers.collect(),
        _key_json: IgnoredAny,
        _value_json: IgnoredAny,
    };
    let mut line = Vec::new();
    record.serialize(&mut serde_json::Serializer::with_formatter(&mut line, TerminalSafeFormatter))?;
    // The decoded fields are inserted as text, which preserves the order of their members and all digits.
    out.write_all(line.strip_suffix(b"}").expect("a record is a JSON object"))?;
    for (name, json) in [("key_json", &decoded.key), ("value_json", &decoded.value)] {
        let Some(json) = json else { continue };
        write!(out, ",\"{name}\":")?;
        // In valid JSON, tabs and line breaks occur only between tokens, and other control characters only in strings.
        write_replacing(out, &String::from_utf8_lossy(json), |character| match character {
            '\t' | '\n' | '\r' => String::new(),
            _ => format!("\\u{:04x}", u32::from(character)),
        })?;
    }
    out.write_all(b"}")
}

#[cfg(test)]
mod tests {
    use sakia_protocol::batch::{BatchBuilder, Compression, Header, NewRecord, for_each_record};

    use super::*;

    const HOSTILE: &[u8] = b"a\tb\n\x1b[2J\xc2\x9b\x7f\xc3\xa9";

    fn line(format: &RecordFormat, record: NewRecord<'_>) -> String {
        decoded_line(format, record, &DecodedRecord::default())
    }

    fn decoded_line(format: &RecordFormat, record: NewRecord<'_>, decoded: &DecodedRecord) -> String {
        let mut builder = BatchBuilder::new(Compression::None);
        let mut out = Vec::new();
        builder.push(record);
        let write = |placed: PlacedRecord<'_>| format.write(&mut out, &("t".to_owned(), 2), &placed, decoded).unwrap();
        for_each_record(builder.build().bytes(), usize::MAX, write).unwrap();
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn json_round_trips_binary_null_and_empty_fields() {
        let fields = [None, Some(&b""[..]), Some(HOSTILE), Some(&b"\xff\x00"[..])];
        for (key, value) in fields.into_iter().flat_map(|key| fields.map(|value| (key, value))) {
            let headers = [Header { key: b"h", value: key }, Header { key: b"\xfe", value }];
            let text = line(&RecordFormat::Json, NewRecord { timestamp_ms: -1, key, value, headers: &headers });
            assert!(!text.trim_end().contains(char::is_control), "{text}");
            let key = key.map(<[u8]>::to_vec);
            let value = value.map(<[u8]>::to_vec);
            let headers = vec![(b"h".to_vec(), key.clone()), (b"\xfe".to_vec(), value.clone())];
            let expected = ProducerRecord { partition: Some(2), timestamp_ms: -1, key, value, headers };
            assert_eq!(parse_json(text.as_bytes(), 7).unwrap(), expected);
        }
    }

    #[test]
    fn decoded_value_replaces_text_and_is_added_to_json() {
        let record = NewRecord { key: Some(&b"k"[..]), value: Some(&b"\xff"[..]), ..NewRecord::default() };
        let decoded = DecodedRecord { key: None, value: Some("{\"b\":\n\"\u{9b}\"}".into()) };
        let text = RecordFormat::Text { template: Template::line(Some("=")), is_raw: false };
        assert_eq!(decoded_line(&text, record, &decoded), "k={\"b\":\\x0a\"\\xc2\\x9b\"}\n");
        let json = decoded_line(&RecordFormat::Json, record, &decoded);
        assert!(json.trim_end().ends_with(r#","value_json":{"b":"\u009b"}}"#), "{json}");
        assert_eq!(parse_json(json.as_bytes(), 0).unwrap().value.unwrap(), b"\xff");
    }

    #[test]
    fn json_that_is_not_a_record_is_rejected() {
        assert_eq!(
            parse_json(br#"{"value":null}"#, 7).unwrap(),
            ProducerRecord { timestamp_ms: 7, ..Default::default() }
        );
        for (line, expected) in [
            (r#"{"key":"k"}"#, "missing field `value`"),
            (r#"{"value":"v","name":"n"}"#, "unknown field `name`"),
            (r#"{"value":{"id":1}}"#, "must be strings"),
            (r#"{"value":{"base64":"!"}}"#, "invalid base64"),
            (r#"{"value":"v","timestamp":-2}"#, "negative"),
        ] {
            let error = parse_json(line.as_bytes(), 0).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn template_prints_each_field_and_escapes_only_what_the_record_supplies() {
        let headers = [Header { key: b"a", value: Some(&b"\x1b"[..]) }, Header { key: b"b", value: None }];
        let record = NewRecord { timestamp_ms: 7, key: None, value: Some(&b"%s\n"[..]), headers: &headers };
        let template = r"%t/%p@%o %T\t%k(%K) %s(%S) %h é100%%\\\n".parse().unwrap();
        let expected = "t/2@0 7\t(-1) %s\\x0a(3) a=\\x1b,b é100%\\\n";
        assert_eq!(line(&RecordFormat::Text { template, is_raw: false }, record), expected);
        assert!(["%", "%x", "%é", "\\", "\\q"].iter().all(|text| text.parse::<Template>().is_err()));
    }

    #[test]
    fn different_values_never_print_alike() {
        let escaped = |bytes: &[u8]| {
            let mut out = Vec::new();
            write_escaped(&mut out, bytes).unwrap();
            out
        };
        let mut values = vec![Vec::new()];
        let mut printed = std::collections::BTreeSet::new();
        for _ in 0..5 {
            values =
                values.iter().flat_map(|value| b"\\\nnx0a5c\xaa".map(|byte| [value, &[byte][..]].concat())).collect();
            assert!(values.iter().all(|value| printed.insert(escaped(value))));
        }
        let json = br#"{"text":"a \"b\"\n\u00e9","path":"C:\\xyz"}"#;
        assert_eq!(escaped(json), json);
    }

    #[test]
    fn text_is_split_at_the_first_separator() {
        let record = parse_text(b"k::v::w", Some("::"), 0).unwrap();
        assert_eq!((record.key.unwrap(), record.value.unwrap()), (b"k".to_vec(), b"v::w".to_vec()));
        assert!(matches!(parse_text(b":", Some("::"), 0), Err(LineError::NoSeparator)));
    }

    #[test]
    fn text_cannot_control_the_terminal_unless_it_is_raw() {
        let headers = [Header { key: b"\r", value: Some(&b"\x07"[..]) }];
        let record =
            NewRecord { timestamp_ms: i64::MAX, key: Some(&b"\xff"[..]), value: Some(HOSTILE), headers: &headers };
        let escaped = "a\tb\\x0a\\x1b[2J\\xc2\\x9b\\x7fé\n";
        let text = RecordFormat::Text { template: Template::line(Some(":")), is_raw: false };
        assert_eq!(line(&text, record), format!("\\xff:{escaped}"));
        let metadata = format!("t-2  offset=0  time={}  key=\\xff  header:\\x0d=\\x07  value={escaped}", i64::MAX);
        assert_eq!(line(&RecordFormat::Metadata, record), metadata);
        let raw = line(&RecordFormat::Text { template: Template::line(None), is_raw: true }, record);
        assert_eq!(raw.as_bytes(), [HOSTILE, b"\n"].concat());
        let tombstone = line(&RecordFormat::Metadata, NewRecord::default());
        assert_eq!(tombstone, "t-2  offset=0  time=1970-01-01T00:00:00.000Z  tombstone\n");
    }
}
