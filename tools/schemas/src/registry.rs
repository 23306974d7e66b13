//! Requests schemas through the REST API of Confluent's Schema Registry, and caches them and the failures.

use std::collections::{BTreeSet, VecDeque};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use sakia_network::http::{self, HttpError};
use serde::Deserialize;

use crate::{SchemaError, SchemaRegistryConfig, SchemaText, SchemaType, Source, clip_cause, lock};

/// The time limit of all requests for a schema and its references.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

/// The most schemas that one schema refers to, directly or indirectly.
const REFERENCES_MAX: usize = 50;

/// The maximum size of the text of a schema together with its references.
const SCHEMA_BYTES_MAX: usize = 128 << 10;

/// The maximum size of a subject. A request with an overlong URL would make the registry count as unreachable.
const SUBJECT_BYTES_MAX: usize = 256;

/// An ID never changes its meaning, unless the registry is replaced.
const SCHEMA_LIFETIME: Duration = Duration::from_mins(10);
const FAILURE_LIFETIME: Duration = Duration::from_secs(10);

/// The size of the cache in bytes of schema text, and the least that an entry counts. The oldest entries are evicted.
const CACHE_BYTES_MAX: usize = 512 << 10;
const ENTRY_BYTES_MIN: usize = 4 << 10;

type LookupResult = Result<Arc<SchemaText>, SchemaError>;

pub(crate) struct SchemaRegistry {
    config: SchemaRegistryConfig,
    cache: Mutex<VecDeque<CacheEntry>>,
}

struct CacheEntry {
    id: i32,
    expires_at: Instant,
    bytes: usize,
    result: LookupResult,
}

impl SchemaRegistry {
    pub(crate) fn new(config: SchemaRegistryConfig) -> Self {
        Self { config, cache: Mutex::default() }
    }

    /// Returns a schema from the cache, or requests it.
    pub(crate) fn get(&self, id: i32, now: Instant) -> LookupResult {
        if let Some(cached) = self.cached(id, now) {
            return cached;
        }
        let deadline = Instant::now() + LOOKUP_TIMEOUT;
        let lookup = Lookup { config: &self.config, deadline, visited: BTreeSet::new(), sources: Vec::new(), bytes: 0 };
        let result = lookup.run(id).map(Arc::new);
        self.insert(id, result.clone(), now);
        result
    }

    /// Returns the cached result for `id`. While the registry counts as unreachable, that applies to all other IDs.
    fn cached(&self, id: i32, now: Instant) -> Option<LookupResult> {
        let cache = lock(&self.cache);
        let mut entries = cache.iter().filter(|entry| entry.expires_at > now);
        let exact = entries.clone().find(|entry| entry.id == id);
        let entry = exact.or_else(|| entries.find(|entry| matches!(entry.result, Err(SchemaError::Unreachable(_)))));
        entry.map(|entry| entry.result.clone())
    }

    /// Replaces the cached result for `id`.
    pub(crate) fn insert(&self, id: i32, result: LookupResult, now: Instant) {
        let (lifetime, bytes) = match &result {
            Ok(schema) => (SCHEMA_LIFETIME, schema.sources.iter().map(|it| it.name.len() + it.text.len()).sum()),
            Err(_) => (FAILURE_LIFETIME, 0),
        };
        let mut cache = lock(&self.cache);
        cache.retain(|entry| entry.expires_at > now && entry.id != id);
        cache.push_back(CacheEntry { id, expires_at: now + lifetime, bytes: bytes.max(ENTRY_BYTES_MIN), result });
        while cache.iter().map(|entry| entry.bytes).sum::<usize>() > CACHE_BYTES_MAX {
            cache.pop_front();
        }
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct SchemaResponse {
    schema: String,
    /// Absent for Avro.
    schema_type: Option<SchemaType>,
    references: Option<Vec<Reference>>,
}

#[derive(Deserialize)]
struct Reference {
    name: String,
    subject: String,
    version: i32,
}

/// The requests for one schema and its references.
struct Lookup<'a> {
    config: &'a SchemaRegistryConfig,
    deadline: Instant,
    /// The paths of the references that have been requested.
    visited: BTreeSet<String>,
    sources: Vec<Source>,
    bytes: usize,
}

impl Lookup<'_> {
    fn run(mut self, id: i32) -> Result<SchemaText, SchemaError> {
        let response = self.get(&format!("schemas/ids/{id}"), SchemaError::UnknownId(id))?;
        let schema_type = response.schema_type.unwrap_or_default();
        if schema_type != SchemaType::Json {
            self.add(format!("schema {id}"), response)?;
        }
        Ok(SchemaText { schema_type, sources: self.sources })
    }

    /// Adds a schema to the sources, after those that it refers to.
    fn add(&mut self, name: String, response: SchemaResponse) -> Result<(), SchemaError> {
        self.bytes += name.len() + response.schema.len();
        if self.bytes > SCHEMA_BYTES_MAX {
            return Err(SchemaError::InvalidSchema(format!("it is larger than {} KiB", SCHEMA_BYTES_MAX >> 10)));
        }
        for Reference { name, subject, version } in response.references.unwrap_or_default() {
            if subject.len() > SUBJECT_BYTES_MAX {
                return Err(SchemaError::InvalidSchema(format!("it has a subject of over {SUBJECT_BYTES_MAX} bytes")));
            }
            let path = format!("subjects/{}/versions/{version}", utf8_percent_encode(&subject, NON_ALPHANUMERIC));
            if !self.visited.insert(path.clone()) {
                continue;
            }
            if self.visited.len() > REFERENCES_MAX {
                return Err(SchemaError::InvalidSchema(format!("it has more than {REFERENCES_MAX} references")));
            }
            let missing = SchemaError::InvalidSchema(format!("version {version} of the subject {subject} is missing"));
            // The registry has responded once, so a schema with slow references must not keep others from being read.
            let response = self.get(&path, missing).map_err(|error| match error {
                SchemaError::Unreachable(cause) => SchemaError::Rejected(cause),
                other => other,
            })?;
            self.add(name, response)?;
        }
        self.sources.push(Source { name, text: response.schema });
        Ok(())
    }

    fn get(&self, path: &str, not_found: SchemaError) -> Result<SchemaResponse, SchemaError> {
        let SchemaRegistryConfig { url, user_info, tls } = self.config;
        let limit = self.deadline.saturating_duration_since(Instant::now());
        let body = http::get_within(&format!("{url}/{path}"), tls, user_info.as_ref(), limit);
        let body = body.map_err(|error| match error {
            HttpError::Status { status: 404, .. } => not_found,
            HttpError::Status { .. } | HttpError::TooLarge(_) => SchemaError::Rejected(clip_cause(error)),
            HttpError::Request { .. } | HttpError::Truststore(_) => SchemaError::Unreachable(clip_cause(error)),
        })?;
        serde_json::from_slice(&body).map_err(|error| SchemaError::Rejected(clip_cause(error)))
    }
}
