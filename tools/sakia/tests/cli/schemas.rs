//! Hostile schemas and data end within the limits of the worker process, and do not affect the next record.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::process::{Command, Stdio};
use std::thread;

use sakia_schemas::{SchemaDecoder, SchemaError, SchemaRegistryConfig, WORKER_COMMAND};
use serde_json::{Value, json};

/// Starts a registry in which ID 1 is Avro's `int`, and ID 2 is `schema`.
#[allow(clippy::unwrap_used)]
fn decoder(schema: Value) -> SchemaDecoder {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let properties = [("schema.registry.url".to_owned(), format!("http://{}", listener.local_addr().unwrap()))];
    let bodies = [avro(r#""int""#).to_string(), schema.to_string()];
    thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let lines = BufReader::new(&stream).lines().map_while(Result::ok);
            let head: String = lines.take_while(|line| !line.is_empty()).collect();
            let body = &bodies[usize::from(head.contains("/ids/2"))];
            let _ = write!(stream, "HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{body}", body.len());
        }
    });
    let config = SchemaRegistryConfig::from_properties(&properties.into()).unwrap().unwrap();
    SchemaDecoder::with_program(config, env!("CARGO_BIN_EXE_sakia").into())
}

fn decode(decoder: &SchemaDecoder, id: u8, data: &[u8]) -> Result<String, SchemaError> {
    let decoded = decoder.decode(&[&[0, 0, 0, 0, id], data].concat()).expect("it is in the wire format")?;
    Ok(String::from_utf8_lossy(&decoded.json).into_owned())
}

/// Decodes `data` between two valid records, and returns its JSON or its error.
fn outcome(schema: Value, data: &[u8]) -> String {
    let decoder = decoder(schema);
    assert_eq!(decode(&decoder, 1, b"2").as_deref(), Ok("25"));
    let result = decode(&decoder, 2, data);
    assert_eq!(decode(&decoder, 1, b"2").as_deref(), Ok("25"), "after {result:?}");
    result.unwrap_or_else(|error| error.to_string())
}

/// Whether these end with a result, an error or at a limit depends on the build and on the machine.
fn assert_contained(cases: Vec<(Value, Vec<u8>)>) {
    thread::scope(|scope| {
        for (schema, data) in cases {
            scope.spawn(move || {
                let text = outcome(schema, &data);
                assert!(!text.contains("registry") && !text.contains("larger than 128 KiB"), "not decoded: {text}");
            });
        }
    });
}

fn avro(text: impl ToString) -> Value {
    json!({"schema": text.to_string()})
}

fn protobuf(text: impl ToString) -> Value {
    json!({"schema": text.to_string(), "schemaType": "PROTOBUF"})
}

fn record(name: &str, types: impl IntoIterator<Item = Value>) -> Value {
    let field = |(index, kind): (usize, Value)| json!({"name": format!("f{index}"), "type": kind});
    json!({"type": "record", "name": name, "fields": Vec::from_iter(types.into_iter().enumerate().map(field))})
}

fn varint(mut number: usize) -> Vec<u8> {
    let mut bytes = Vec::new();
    while number >= 0x80 {
        bytes.push(number.to_le_bytes()[0] | 0x80);
        number >>= 7;
    }
    bytes.push(number.to_le_bytes()[0]);
    bytes
}

/// Encodes the first field of a Protobuf message, with a length.
fn first_field(contents: &[u8]) -> Vec<u8> {
    [&[0x0a], &varint(contents.len())[..], contents].concat()
}

/// Prepends the indexes of the first message of a file.
fn first_message(data: &[u8]) -> Vec<u8> {
    [&[0], data].concat()
}

#[test]
fn schema_worker_exits_at_the_end_of_its_input() {
    let status = Command::new(env!("CARGO_BIN_EXE_sakia")).arg(WORKER_COMMAND).stdin(Stdio::null()).status().unwrap();
    assert!(status.success());
}

#[test]
fn deep_values_and_long_comments_are_decoded() {
    let list = avro(record("L", [json!(["null", "L"])]));
    assert!(outcome(list, &[vec![2; 100], vec![0]].concat()).contains(r#"{"f0":null}"#));
    assert_eq!(outcome(protobuf(format!("// {}\nmessage M {{}}", "é".repeat(5000))), b"\0"), "{}");
}

#[test]
fn decoding_error_names_the_limit() {
    let assert_names = |schema, data: &[u8], limit| {
        let text = outcome(schema, data);
        assert!(text.contains(limit), "{text}");
    };
    assert_names(avro(r#""string""#), &varint(800 << 20), "memory limit of 256 MiB");
    assert_names(avro(record("R", [json!("R")])), b"", "nested too deeply");
    let long_symbol = json!({"type": "enum", "name": "E", "symbols": ["V".repeat(10_000)]});
    let symbols = [varint(2 * 450), vec![0; 451]].concat();
    assert_names(avro(json!({"type": "array", "items": long_symbol})), &symbols, "larger than 4 MiB");
    // Computing the 20 million digits of this decimal takes minutes.
    let decimal = json!({"type": "bytes", "logicalType": "decimal", "precision": 2, "scale": 2});
    assert_names(avro(decimal), &[varint(16 << 20), vec![1; 8 << 20]].concat(), "time limit of 2 seconds");
}

#[test]
fn hostile_avro_is_contained() {
    let nulls = avro(json!({"type": "array", "items": "null"}));
    // This has 40^6 nested fields, none of which takes a byte.
    let wide = (0..6).fold((json!("null"), json!("null")), |(definition, name), level| {
        let types = [definition].into_iter().chain(vec![name; 39]);
        (record(&format!("R{level}"), types), json!(format!("R{level}")))
    });
    let mut long_namespace = record("R", (0..800).map(|index| record(&format!("N{index}"), [])));
    long_namespace["namespace"] = "n".repeat(50_000).into();
    let scale = 1_u64 << 60;
    let decimal = json!({"type": "bytes", "logicalType": "decimal", "precision": scale, "scale": scale});
    assert_contained(vec![
        (avro(record("L", [json!(["null", "L"])])), vec![2; 1_000_000]),
        (nulls.clone(), varint(200 << 20)),
        (nulls, varint(2000).repeat(100_000)),
        (avro(json!({"type": "fixed", "name": "F", "size": 400_000_000})), Vec::new()),
        (avro(wide.0), Vec::new()),
        (avro(long_namespace), Vec::new()),
        (avro(decimal), b"\x02\x01".to_vec()),
        (avro("[".repeat(100_000)), Vec::new()),
    ]);
}

#[test]
fn hostile_protobuf_is_contained() {
    let long = "n".repeat(40_000);
    let fields: String = (1..3000).map(|index| format!("optional int32 f{index}={index};")).collect();
    let schemas = [
        "message M {".repeat(10_000) + &"}".repeat(10_000),
        format!("// {}", "é".repeat(60_000)),
        format!("message {long} {{ {fields} }}"),
        format!("extend {long} {{ {fields} }}"),
        format!("message M {{ extensions {}1 [a = '{long}']; }}", "1,".repeat(20_000)),
        "import public 'schema 2'; message M {}".to_owned(),
    ];
    let mut cases = Vec::from(schemas.map(|text| (protobuf(text), first_message(b""))));
    let nested = (0..10_000).fold(Vec::new(), |inner, _| first_field(&inner));
    let huge_length = [vec![0x0a], varint(1 << 50)].concat();
    // Each byte of the last one opens a group of an unknown field.
    for data in [nested, huge_length, vec![0x13; 100_000]] {
        cases.push((protobuf("message M { optional M next = 1; }"), first_message(&data)));
    }
    assert_contained(cases);
}
