//! The libraries run in this process here. tools/sakia/tests/cli/schemas.rs tests the worker with hostile input.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use sakia_security::Secret;
use serde_json::json;

use super::avro::AvroSchema;
use super::protobuf::ProtobufSchema;
use super::*;

/// Decodes `data` with the last of `texts`, which may refer to the others.
fn decode(schema_type: SchemaType, texts: &[&str], data: &[u8]) -> Result<String, LibraryError> {
    let source = |(index, text): (usize, &&str)| Source { name: format!("{index}.proto"), text: (*text).to_owned() };
    let sources: Vec<Source> = texts.iter().enumerate().map(source).collect();
    let json = match schema_type {
        SchemaType::Avro => AvroSchema::compile(&sources)?.decode(data)?,
        _ => ProtobufSchema::compile(&sources)?.decode(data)?,
    };
    Ok(String::from_utf8(json)?)
}

fn avro(text: &str, data: &[u8]) -> Result<String, LibraryError> {
    decode(SchemaType::Avro, &[text], data)
}

#[track_caller]
fn assert_fails(result: Result<impl std::fmt::Debug, impl Display>, reason: &str) {
    let error = result.expect_err("it should fail").to_string();
    assert!(error.contains(reason), "{error}");
}

/// Encodes a length-delimited Protobuf field of less than 128 bytes.
fn field(number: u8, contents: &[u8]) -> Vec<u8> {
    [&[number << 3 | 2, contents.len().try_into().unwrap()], contents].concat()
}

#[test]
fn avro_keeps_the_order_of_fields_and_the_scale_of_decimals() {
    let money = r#"{"type":"fixed","name":"a.Money","size":2,"logicalType":"decimal","precision":4,"scale":2}"#;
    let order = r#"{"type":"record","name":"Order","namespace":"a","fields":[
        {"name":"z","type":["null","Money"]}, {"name":"f","type":"float"},
        {"name":"m","type":{"type":"map","values":{"type":"enum","name":"E","symbols":["X","Y"]}}},
        {"name":"t","type":{"type":"long","logicalType":"timestamp-millis"}}, {"name":"b","type":"bytes"}]}"#;
    let data = [&b"\x02\xff\x6a"[..], &f32::NAN.to_le_bytes(), b"\x04\x02k\x02\x02j\x00\x00", b"\x54\x02\xff"].concat();
    let expected = r#"{"z":"-1.50","f":"NaN","m":{"j":"X","k":"Y"},"t":42,"b":"/w=="}"#;
    assert_eq!(decode(SchemaType::Avro, &[money, order], &data).unwrap(), expected);
    assert_eq!(decode(SchemaType::Avro, &[money, r#"["null","a.Money"]"#], b"\x02\x00\x01").unwrap(), r#""0.01""#);
    assert_eq!(avro(r#""bytes""#, b"\xff").unwrap(), r#""/w==""#);
    assert_fails(avro(r#""int""#, b"\x02\x02"), "more bytes");
    assert_fails(avro(order, &data), "a.Money");
}

#[test]
fn avro_ignores_invalid_aliases_and_defaults() {
    let fields = json!([{"name": "f", "type": "int", "default": "text"}]);
    let record = json!({"type": "record", "name": "R", "aliases": ["!"], "fields": fields});
    assert_eq!(avro(&record.to_string(), b"\x02").unwrap(), r#"{"f":1}"#);
}

#[test]
fn protobuf_message_is_selected_by_its_indexes_and_may_use_imports() {
    let money = "syntax = 'proto3'; package shop; message Money { sint64 cents = 1; }";
    let order = r#"syntax = "proto3"; package shop;
        import "0.proto"; import "google/protobuf/timestamp.proto"; import "google/type/date.proto";
        import "confluent/meta.proto";
        message First { string extend = 1; }
        message Outer {
          message Unused {}
          message Order {
            Money total = 1 [(confluent.field_meta) = { doc: "gross" }];
            google.protobuf.Timestamp at = 2;
            map<int32, State> states = 3;
            repeated int32 counts = 4;
            google.type.Date day = 5;
            optional bool paid = 6;
          }
          enum State { NEW = 0; SENT = 1; }
        }"#;
    let fields = [field(1, b"\x08\x03"), field(2, b"\x08\x3c"), field(3, b"\x08\x07\x10\x01"), field(4, b"\x01\x02")];
    let data = [&b"\x04\x02\x02"[..], &fields.concat(), &field(5, b"\x08\x01"), b"\x30\x00"].concat();
    let expected = r#"{"total":{"cents":-2},"at":"1970-01-01T00:01:00Z","states":{"7":"SENT"},"counts":[1,2],"#;
    let decode = |data: &[u8]| decode(SchemaType::Protobuf, &[money, order], data);
    assert_eq!(decode(&data).unwrap(), format!(r#"{expected}"day":"CAE=","paid":false}}"#));
    for indexes in [&b"\x00"[..], b"\x02\x00"] {
        assert_eq!(decode(&[indexes, &field(1, b"a")].concat()).unwrap(), r#"{"extend":"a"}"#);
    }
    for indexes in [&b""[..], b"\x01", b"\x02\x04", b"\x04\x00\x00", b"\xfe\xff\xff\xff\xff\xff\x7f\x02\x00"] {
        assert_fails(decode(indexes), "name no message");
    }
}

#[test]
fn protobuf_omits_extensions_and_does_not_unpack_any() {
    let schema = "import 'google/protobuf/any.proto';
        message M { optional google.protobuf.Any any = 1; extensions 2, 5 to max; }
        extend M { optional int32 unit = 2; }";
    let data = [&[0][..], &field(1, &[field(1, b"/M"), field(2, b"\xff")].concat()), b"\x10\x01"].concat();
    assert_eq!(decode(SchemaType::Protobuf, &[schema], &data).unwrap(), r#"{"any":{"type_url":"/M","value":"/w=="}}"#);
}

fn config(url: &str, user_info: &str) -> Result<Option<SchemaRegistryConfig>, RegistryConfigError> {
    let properties = [("url", url), ("basic.auth.user.info", user_info)];
    let properties = properties.map(|(key, value)| (format!("schema.registry.{key}"), value.to_owned()));
    SchemaRegistryConfig::from_properties(&properties.into())
}

#[test]
fn schema_registry_needs_one_url_and_separate_credentials() {
    let registry = config("https://r:8081/api/", "u:hunter2").unwrap().unwrap();
    assert_eq!((registry.url.as_str(), registry.user_info), ("https://r:8081/api", Some(Secret::new("u:hunter2"))));
    assert_eq!(config("", "u:hunter2"), Ok(None));
    for url in ["r:8081", "http://a,http://b", "http://r?token=hunter2"] {
        assert_eq!(config(url, ""), Err(RegistryConfigError::InvalidUrl), "{url}");
    }
    assert_eq!(config("https://u:hunter2@r", ""), Err(RegistryConfigError::CredentialsInUrl));
    assert_eq!(config("http://r", "hunter2"), Err(RegistryConfigError::InvalidUserInfo));
}

/// A registry on the loopback interface. `respond` maps a path to a body, or to `None` for status 404. An empty body
/// closes the connection instead.
struct TestRegistry {
    decoder: SchemaDecoder,
    start: Instant,
    requests: Arc<AtomicU64>,
}

impl TestRegistry {
    fn new(respond: fn(&str) -> Option<String>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let requests = Arc::new(AtomicU64::new(0));
        let counter = requests.clone();
        std::thread::spawn(move || {
            for mut stream in listener.incoming().flatten() {
                let lines = BufReader::new(&stream).lines().map(Result::unwrap);
                let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
                counter.fetch_add(1, Ordering::Relaxed);
                let _ = match respond(head[0].split(' ').nth(1).unwrap()) {
                    Some(body) if body.is_empty() => Ok(()),
                    Some(body) => write!(stream, "HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{body}", body.len()),
                    None => write!(stream, "HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n"),
                };
            }
        });
        let decoder = SchemaDecoder::with_program(config(&url, "").unwrap().unwrap(), "/nonexistent".into());
        Self { decoder, start: Instant::now(), requests }
    }

    fn get(&self, id: i32, second: u64) -> Result<SchemaType, SchemaError> {
        Ok(self.decoder.registry.get(id, self.start + Duration::from_secs(second))?.schema_type)
    }

    fn take_requests(&self) -> u64 {
        self.requests.swap(0, Ordering::Relaxed)
    }
}

#[test]
fn schemas_and_failures_are_cached_and_an_outage_applies_to_all_uncached_ids() {
    let registry = TestRegistry::new(|path| match path {
        "/schemas/ids/1" => Some(json!({"schema": "\"int\""}).to_string()),
        "/schemas/ids/2" => Some(json!({"schema": "{}", "schemaType": "JSON"}).to_string()),
        "/schemas/ids/4" => Some(String::new()),
        _ => None,
    });
    for (second, requests) in [(0, 4), (9, 0), (10, 2), (600, 4)] {
        assert_eq!([1, 2].map(|id| registry.get(id, second).unwrap()), [SchemaType::Avro, SchemaType::Json]);
        assert_eq!(registry.get(3, second), Err(SchemaError::UnknownId(3)));
        (4..100).for_each(|id| assert_fails(registry.get(id, second), "unreachable"));
        assert_eq!(registry.take_requests(), requests);
    }
    let not_framed: [&[u8]; 4] = [b"\0\0\0\x01", b"\x01\0\0\0\x012", &7_u64.to_be_bytes(), b"\0\xff\0\0\0"];
    assert!(not_framed.iter().all(|bytes| registry.decoder.decode(bytes).is_none()));
    let spaced = [b"\0\0\0\0\x02\n", &br#"{ "a \" \\" : [1, 2] }"#[..]].concat();
    assert_eq!(registry.decoder.decode(&spaced).unwrap().unwrap().json, br#"{"a \" \\":[1,2]}"#);
    assert_fails(registry.decoder.decode(b"\0\0\0\0\x012").unwrap(), "cannot be started");
}

#[test]
fn cache_evicts_its_oldest_entry() {
    let registry = TestRegistry::new(|_| Some(json!({"schema": "\"int\""}).to_string()));
    assert!((1..=129).chain([2, 1]).all(|id| registry.get(id, 0).is_ok()));
    assert_eq!(registry.take_requests(), 130);
}

#[test]
fn references_and_responses_are_bounded() {
    let registry = TestRegistry::new(|path| {
        let refer = |subject: &str, version: u32| {
            let reference = json!({"name": "n", "subject": subject, "version": version});
            json!({"schema": "\"int\"", "references": [reference]})
        };
        let response = match path.rsplit_once('/')? {
            ("/schemas/ids", "1") | ("/subjects/%2E%2E%2Fcycle%3F/versions", "1") => refer("../cycle?", 1),
            ("/schemas/ids", "2") => refer("endless", 1),
            ("/subjects/endless/versions", version) => refer("endless", version.parse::<u32>().ok()? + 1),
            ("/schemas/ids", "3") => refer("deleted", 1),
            ("/schemas/ids", "4") => json!({"schema": " ".repeat(128 << 10)}),
            ("/schemas/ids", "5") => json!({"schema": " ".repeat(2 << 20)}),
            ("/schemas/ids", "6") => json!({"schema": "", "schemaType": "XML"}),
            ("/schemas/ids", "7") => refer(&"s".repeat(257), 1),
            _ => return None,
        };
        Some(response.to_string())
    });
    assert_eq!((registry.get(1, 0), registry.take_requests()), (Ok(SchemaType::Avro), 2));
    let reasons = ["50 references", "subject deleted is missing", "128 KiB", "did not return", "XML", "256 bytes"];
    (2..).zip(reasons).for_each(|(id, reason)| assert_fails(registry.get(id, 0), reason));
}
