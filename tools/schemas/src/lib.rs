//! Decodes keys and values in Confluent's wire format into JSON: a zero byte, a big-endian schema ID of four bytes, and
//! the data.
//!
//! `registry` requests and caches the text of schemas. Producers choose the data and often the schemas, so the
//! libraries behind `avro` and `protobuf` run only in a child process, the `worker`, whose memory and time are limited.
//!
//! Everything here blocks.

mod avro;
mod config;
mod protobuf;
mod registry;
#[cfg(test)]
mod tests;
mod worker;

use std::fmt::Display;
use std::path::PathBuf;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize, Serializer};

pub use config::{RegistryConfigError, SchemaRegistryConfig};
use registry::SchemaRegistry;
use worker::Supervisor;
pub use worker::{WORKER_COMMAND, run_worker};

/// The reason that a key or value is not decoded. The `Display` output can follow a colon, and may quote the input.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum SchemaError {
    #[error("the registry has no schema with the ID {0}")]
    UnknownId(i32),
    #[error("the registry is unreachable ({0})")]
    Unreachable(String),
    #[error("the registry did not return the schema ({0})")]
    Rejected(String),
    #[error("the schema cannot be used ({0})")]
    InvalidSchema(String),
    #[error("the data cannot be read with its schema ({0})")]
    InvalidData(String),
    #[error("the decoder process cannot be started ({0})")]
    Spawn(String),
}

/// The errors of the libraries quote their input.
fn clip_cause(cause: impl Display) -> String {
    cause.to_string().chars().take(160).collect()
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
enum SchemaType {
    #[default]
    Avro,
    Protobuf,
    Json,
}

/// A schema as the registry returns it.
#[derive(PartialEq, Eq, Debug, Serialize, Deserialize)]
struct SchemaText {
    schema_type: SchemaType,
    /// The schema itself is the last source. Each source follows those that it refers to.
    sources: Vec<Source>,
}

/// The text of a schema, with the name under which another schema refers to it.
#[derive(PartialEq, Eq, Debug, Serialize, Deserialize)]
struct Source {
    name: String,
    text: String,
}

#[derive(Debug)]
pub struct DecodedPayload {
    /// `Avro`, `Protobuf` or `JSON`.
    pub format: &'static str,
    pub schema_id: i32,
    pub json: Vec<u8>,
}

/// Returns the schema ID and the data, if `bytes` are in the wire format. IDs start at 1, unlike small numbers.
pub fn split_schema_id(bytes: &[u8]) -> Option<(i32, &[u8])> {
    let (id, data) = bytes.strip_prefix(&[0])?.split_first_chunk()?;
    Some((i32::from_be_bytes(*id), data)).filter(|(id, _)| *id > 0)
}

/// Decodes keys and values with the schemas of one registry. Threads that share a decoder take turns in its worker.
pub struct SchemaDecoder {
    registry: SchemaRegistry,
    supervisor: Mutex<Supervisor>,
}

impl SchemaDecoder {
    /// The running executable must call [`run_worker`] if its argument is [`WORKER_COMMAND`].
    pub fn new(config: SchemaRegistryConfig) -> Self {
        // Unlike the path of the executable, this link still works after an upgrade has replaced the file.
        Self::with_program(config, "/proc/self/exe".into())
    }

    /// Like [`Self::new`], but runs `program` as the worker.
    pub fn with_program(config: SchemaRegistryConfig, program: PathBuf) -> Self {
        Self { registry: SchemaRegistry::new(config), supervisor: Mutex::new(Supervisor::new(program)) }
    }

    /// Returns `None` unless `bytes` are in the wire format. Schema IDs start at 1, so a small binary number is not.
    pub fn decode(&self, bytes: &[u8]) -> Option<Result<DecodedPayload, SchemaError>> {
        let (schema_id, data) = split_schema_id(bytes)?;
        Some(self.decode_data(schema_id, data))
    }

    fn decode_data(&self, schema_id: i32, data: &[u8]) -> Result<DecodedPayload, SchemaError> {
        let schema = self.registry.get(schema_id, Instant::now())?;
        let format = match schema.schema_type {
            SchemaType::Avro => "Avro",
            SchemaType::Protobuf => "Protobuf",
            SchemaType::Json => {
                // The data is JSON already. It is not validated against the schema.
                serde_json::from_slice::<IgnoredAny>(data)
                    .map_err(|error| SchemaError::InvalidData(clip_cause(error)))?;
                return Ok(DecodedPayload { format: "JSON", schema_id, json: compact_json(data) });
            }
        };
        let result = lock(&self.supervisor).decode(&schema, data);
        if let Err(error @ SchemaError::InvalidSchema(_)) = &result {
            self.registry.insert(schema_id, Err(error.clone()), Instant::now());
        }
        Ok(DecodedPayload { format, schema_id, json: result? })
    }
}

/// Removes the white space between the tokens of valid JSON. Parsing it would reorder keys and round large numbers.
fn compact_json(json: &[u8]) -> Vec<u8> {
    let mut compact = Vec::with_capacity(json.len());
    let mut is_in_string = false;
    let mut is_escaped = false;
    for &byte in json {
        is_in_string ^= byte == b'"' && !is_escaped;
        is_escaped = byte == b'\\' && !is_escaped;
        if is_in_string || !byte.is_ascii_whitespace() {
            compact.push(byte);
        }
    }
    compact
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// An error in the worker, which sends only its text to the parent.
type LibraryError = Box<dyn std::error::Error>;

/// JSON has no numbers for NaN and the infinities, so they become strings.
fn serialize_float<F, S>(value: F, serializer: S) -> Result<S::Ok, S::Error>
where
    F: Copy + Into<f64> + Serialize,
    S: Serializer,
{
    if value.into().is_finite() { value.serialize(serializer) } else { serializer.collect_str(&value.into()) }
}
