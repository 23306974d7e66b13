//! A test thread has the same 2 MiB of stack as a thread of the blocking pool, so an overflow there also occurs here.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::sync::atomic::{AtomicU64, Ordering};

use prost_reflect::prost::encoding::encode_varint;
use sakia_security::config::SchemaRegistryConfig;
use serde_json::json;

use super::*;

/// Decodes `data` with the last of `texts`, which may refer to the others.
fn decode(schema_type: &str, texts: &[&str], data: &[u8]) -> Result<String, SchemaError> {
    assert!(texts.concat().len() <= SCHEMA_BYTES_MAX, "a lookup would reject the schema");
    let source = |(index, text): (usize, &&str)| Source { name: format!("{index}.proto"), text: (*text).to_owned() };
    let schema = Schema::compile(schema_type, &texts.iter().enumerate().map(source).collect::<Vec<_>>())?;
    Ok(String::from_utf8(schema.decode(data)?.1.into_owned()).unwrap())
}

fn avro(text: &str, data: &[u8]) -> Result<String, SchemaError> {
    decode("AVRO", &[text], data)
}

/// Decodes the first message of a proto3 file.
fn protobuf(text: &str, data: &[u8]) -> Result<String, SchemaError> {
    decode("PROTOBUF", &[&format!("syntax = 'proto3'; {text}")], &[&[0], data].concat())
}

#[track_caller]
fn assert_fails(result: Result<String, SchemaError>, reason: &str) {
    let error = result.unwrap_err().to_string();
    assert!(error.contains(reason) && error.len() < 400, "{error}");
}

fn varint(number: usize) -> Vec<u8> {
    let mut bytes = Vec::new();
    encode_varint(number.try_into().unwrap(), &mut bytes);
    bytes
}

/// Encodes a length-delimited Protobuf field.
fn field(number: u8, contents: &[u8]) -> Vec<u8> {
    [&[number << 3 | 2], &varint(contents.len())[..], contents].concat()
}

fn repeat(count: usize, item: impl Fn(usize) -> String) -> String {
    (1..=count).map(item).collect()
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
    assert_eq!(decode("AVRO", &[money, order], &data).unwrap(), expected);
    assert_eq!(decode("AVRO", &[money, r#"["null","a.Money"]"#], b"\x02\x00\x01").unwrap(), r#""0.01""#);
    assert_eq!(avro(r#""bytes""#, b"\xff").unwrap(), r#""/w==""#);
    assert_fails(avro(r#""int""#, b"\x02\x02"), "more bytes");
    assert_fails(avro(order, &data), "a.Money");
}

#[test]
fn avro_data_cannot_exhaust_the_stack_or_the_memory() {
    let list = r#"{"type":"record","name":"L","fields":[{"name":"next","type":["null","L"]}]}"#;
    assert!(avro(list, &[vec![2; 9], vec![0]].concat()).is_ok());
    assert_fails(avro(list, &vec![2; 100_000]), "recursion");
    assert_fails(avro(r#"{"type":"record","name":"R","fields":[{"name":"r","type":"R"}]}"#, b""), "recursion");

    let nulls = r#"{"type":"array","items":"null"}"#;
    for schema in [nulls, r#"{"type":"map","values":"null"}"#, r#""string""#] {
        assert_fails(avro(schema, &varint(200 << 20)), "alloc");
    }
    assert_fails(avro(nulls, &varint(2000).repeat(100_000)), "alloc");
    assert_fails(avro(r#"{"type":"fixed","name":"F","size":100000000}"#, b""), "alloc");

    // The second record has four million nested fields, none of which takes a byte.
    let fields = |name: &str| repeat(2000, |index| format!(r#",{{"name":"f{index}","type":"{name}"}}"#));
    let record = |name, inner| format!(r#"{{"type":"record","name":"{name}","fields":[{}]}}"#, &fields(inner)[1..]);
    assert_fails(decode("AVRO", &[&record("A", "null"), &record("B", "A")], b""), "alloc");

    let decimal = |scale: u64| json!({"type": "bytes", "logicalType": "decimal", "precision": scale, "scale": scale});
    assert_eq!(avro(&decimal(1 << 60).to_string(), b"\x02\x01").unwrap(), r#""AQ==""#);
    let huge = avro(&decimal(2).to_string(), &[varint(400_000), vec![1; 200_000]].concat());
    assert!(huge.unwrap().starts_with("\"AQEB"));
    assert_fails(avro(r#""string""#, &vec![0; DATA_BYTES_MAX + 1]), "larger than 256 KiB");
}

#[test]
fn avro_schema_cannot_exhaust_the_stack_or_the_memory() {
    let arrays = |depth| r#"{"type":"array","items":"#.repeat(depth) + r#""int""# + &"}".repeat(depth);
    assert_eq!(avro(&arrays(64), b"\0").unwrap(), "[]");
    assert_fails(avro(&arrays(65), b"\0"), "nested too deeply");
    assert_fails(avro(&"[".repeat(100_000), b""), "recursion limit");

    // Each schema of a chain of references is as deep as it may be.
    let link = |index: usize| {
        let inner = if index == 0 { "int".to_owned() } else { format!("R{}", index - 1) };
        let nested = arrays(60).replace("int", &inner);
        format!(r#"{{"type":"record","name":"R{index}","fields":[{{"name":"f","type":{nested}}}]}}"#)
    };
    let chain: Vec<String> = (0..51).map(link).collect();
    assert_eq!(decode("AVRO", &chain.iter().map(String::as_str).collect::<Vec<_>>(), b"\0").unwrap(), r#"{"f":[]}"#);

    // A parser that took these types for references to the earlier records would copy them, and double their size.
    let field = |name: &str, kind: &serde_json::Value| json!({"name": name, "type": kind});
    for keyword in ["record", "enum", "fixed"] {
        let named = json!({"type": "record", "name": keyword, "fields": []});
        let fields = [field("a", &named), field("b", &json!({"type": keyword}))];
        let record = json!({"type": "record", "name": "R", "fields": fields});
        assert_fails(avro(&record.to_string(), b""), "the schema cannot be used");
    }

    // The parser would reject these aliases and this default, so it has not seen them.
    let fields = json!([{"name": "f", "type": "int", "default": "text"}]);
    let record = json!({"type": "record", "name": "R", "aliases": ["!"], "fields": fields});
    assert_eq!(avro(&record.to_string(), b"\x02").unwrap(), r#"{"f":1}"#);
    let record = json!({"type": "record", "name": "R", "namespace": "n".repeat(50_000), "fields": []});
    assert_fails(avro(&record.to_string(), b""), "name of more than");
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
    let decode = |data: &[u8]| decode("PROTOBUF", &[money, order], data);
    assert_eq!(decode(&data).unwrap(), format!(r#"{expected}"day":"CAE=","paid":false}}"#));
    for indexes in [&b"\x00"[..], b"\x02\x00"] {
        assert_eq!(decode(&[indexes, &field(1, b"a")].concat()).unwrap(), r#"{"extend":"a"}"#);
    }
    for indexes in [&b""[..], b"\x01", b"\x02\x04", b"\x04\x00\x00", b"\xfe\xff\xff\xff\xff\xff\x7f\x02\x00"] {
        assert_fails(decode(indexes), "name no message");
    }
}

#[test]
fn protobuf_data_cannot_exhaust_the_stack_or_the_memory() {
    let nested = |depth| (0..depth).fold(Vec::new(), |inner, _| field(1, &inner));
    for list in ["message M { M next = 1; }", "message M { repeated M next = 1; }"] {
        assert!(protobuf(list, &nested(100)).is_ok());
        assert_fails(protobuf(list, &nested(10_000)), "recursion limit");
    }
    let maps = (0..5000).fold(Vec::new(), |inner, _| field(1, &field(2, &inner)));
    assert_fails(protobuf("message M { map<int32, M> next = 1; }", &maps), "recursion limit");
    // Each byte opens a group of an unknown field.
    assert_fails(protobuf("message M {}", &vec![0x0b; 100_000]), "recursion limit");
    assert_fails(protobuf("message M { bytes b = 1; }", &[vec![0x0a], varint(1 << 50)].concat()), "underflow");

    let any = (0..5000).fold(Vec::new(), |inner, _| [field(1, b"/google.protobuf.Any"), field(2, &inner)].concat());
    let schema = "import 'google/protobuf/any.proto'; message M { google.protobuf.Any any = 1; }";
    let json = protobuf(schema, &field(1, &any)).unwrap();
    assert!(json.starts_with(r#"{"any":{"type_url":"/google.protobuf.Any","value":"Ch"#));

    let schema = format!("message M {{ repeated E e = 1; }} enum E {{ {} = 0; }}", "V".repeat(100_000));
    assert_fails(protobuf(&schema, &field(1, &vec![0; 200_000])), "larger than 4 MiB");
}

#[test]
fn protobuf_schema_cannot_exhaust_the_stack_or_the_memory() {
    let messages = |depth| "message M {".repeat(depth) + &"}".repeat(depth);
    assert!(protobuf(&messages(31), b"").is_ok());
    assert_fails(protobuf(&messages(10_000), b""), "recursion limit");
    let groups = format!("message M {{ {}", "optional group G = 1 {".repeat(5000));
    assert_fails(decode("PROTOBUF", &[&groups], b"\0"), "recursion limit");
    let option = format!("option (o) = {}{};", "{ a ".repeat(20_000), "}".repeat(20_000));
    let ranges = format!("message R {{ reserved {}1; int32 f = 1; }}", "1,".repeat(10_000));
    let accepted = [
        option,
        ranges,
        format!("// {}\n", "é".repeat(60_000)),
        format!("/* {} */", "é*".repeat(40_000)),
        format!("option o = '{}';", "é".repeat(60_000)),
        "import public '0.proto'; import public '0.proto';".to_owned(),
        "extend google.protobuf.FieldOptions { int32 unit = 50000; } // We extend it.\n".to_owned(),
    ];
    for text in accepted {
        assert_eq!(protobuf(&format!("message M {{}} {text}"), b"").unwrap(), "{}");
    }

    let long = "n".repeat(60_000);
    let fields = repeat(3000, |index| format!("int32 f{index}={index};"));
    for text in [format!("package {long};"), format!("message {long} {{ {fields} }}"), format!("enum {long} {{A=0;}}")]
    {
        assert_fails(protobuf(&text, b""), "name of more than");
    }
    for name in [long.clone(), format!("a /* {{ */ .{long}")] {
        assert_fails(protobuf(&format!("message M {{}} extend {name} {{ {fields} }}"), b""), "extend_");
    }
    let proto2 =
        |body: &str| decode("PROTOBUF", &[&format!("package a.extensions; message M {{ {body} }}")], b"\0\x08\x01");
    for ranges in ["2, 5 to 9, 0x1f to max", "2 to max [verification = UNVERIFIED]"] {
        let body = format!("optional int32 extensions = 1; extensions {ranges};");
        assert_eq!(proto2(&body).unwrap(), r#"{"extensions":1}"#);
    }
    for ranges in ["2, 3 to 4", "2 /* ; */, 3 to 4", "2 to 2 // [\n, 3 to 4"] {
        assert_fails(proto2(&format!("extensions {ranges} [a = 1];")), "the schema cannot be used");
    }
    // With a oneof, the library would clear all of its fields for each field of the data.
    let oneof = protobuf(&format!("message M {{ oneof o {{ {fields} }} }}"), &b"\x08\x01\x10\x02".repeat(50_000));
    assert_eq!(oneof.unwrap(), r#"{"f1":1,"f2":2}"#);
}

/// A registry on the loopback interface. `respond` maps a path to a body, or to `None` for status 404. An empty body
/// closes the connection instead.
struct TestRegistry {
    registry: Arc<SchemaRegistry>,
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
        let registry = SchemaRegistry::new(SchemaRegistryConfig { url, ..SchemaRegistryConfig::default() });
        Self { registry: Arc::new(registry), requests }
    }

    fn page(&self, second: u64) -> SchemaDecoder {
        let now = Instant::from_duration(Duration::from_secs(second));
        SchemaDecoder::new(self.registry.clone(), now, || Instant::from_duration(Duration::ZERO))
    }

    fn take_requests(&self) -> u64 {
        self.requests.swap(0, Ordering::Relaxed)
    }
}

/// Decodes the character `2`, which is valid JSON and Avro's 25.
fn decode_id(page: &SchemaDecoder, id: i32) -> Result<String, SchemaError> {
    let bytes = [&[0], &id.to_be_bytes()[..], b"2"].concat();
    page.decode(&bytes).unwrap().map(|decoded| String::from_utf8(decoded.json.into_owned()).unwrap())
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
        let page = registry.page(second);
        assert_eq!([1, 2].map(|id| decode_id(&page, id).unwrap()), ["25", "2"]);
        assert_eq!(decode_id(&page, 3), Err(SchemaError::UnknownId(3)));
        (4..100).for_each(|id| assert_fails(decode_id(&page, id), "unreachable"));
        assert_eq!((registry.take_requests(), page.first_error()), (requests, Some(SchemaError::UnknownId(3))));
    }
    let not_framed: [&[u8]; 4] = [b"\0\0\0\x01", b"\x01\0\0\0\x012", &7_u64.to_be_bytes(), b"\0\xff\0\0\0"];
    assert!(not_framed.iter().all(|bytes| registry.page(0).decode(bytes).is_none()));
}

#[test]
fn lookups_and_time_of_a_page_and_the_cache_are_bounded() {
    let registry = TestRegistry::new(|_| Some(json!({"schema": "\"int\""}).to_string()));
    let page = registry.page(0);
    assert_eq!((1..100).filter(|id| decode_id(&page, *id) != Err(SchemaError::PageLimit)).count(), PAGE_LOOKUPS_MAX);
    assert_eq!(registry.take_requests(), 20);
    (1..=129).for_each(|id| drop(decode_id(&registry.page(0), id)));
    assert_eq!([1, 2].map(|id| registry.registry.cached(id, page.now).is_some()), [false, true]);

    static SECONDS: AtomicU64 = AtomicU64::new(0);
    let clock = || Instant::from_duration(Duration::from_secs(SECONDS.fetch_add(1, Ordering::Relaxed)));
    let slow_page = SchemaDecoder { clock, ..registry.page(0) };
    assert_eq!((0..10).filter(|_| decode_id(&slow_page, 2).is_ok()).count(), 4);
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
            ("/schemas/ids", "4") => json!({"schema": " ".repeat(SCHEMA_BYTES_MAX)}),
            ("/schemas/ids", "5") => json!({"schema": " ".repeat(2 << 20)}),
            ("/schemas/ids", "6") => json!({"schema": "", "schemaType": "XML"}),
            ("/schemas/ids", "7") => {
                json!({"schema": "", "references": [{"name": "n".repeat(257), "subject": "endless", "version": 1}]})
            }
            _ => return None,
        };
        Some(response.to_string())
    });
    let page = registry.page(0);
    assert_eq!((decode_id(&page, 1).unwrap().as_str(), registry.take_requests()), ("25", 2));
    let reasons = [
        "more than 50 references",
        "subject deleted is missing",
        "128 KiB",
        "did not return",
        "type XML",
        "a name of more than",
    ];
    (2..).zip(reasons).for_each(|(id, reason)| assert_fails(decode_id(&page, id), reason));
}
