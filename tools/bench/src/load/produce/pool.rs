//! A bounded pool of prebuilt batch bodies, called templates.
//!
//! A template holds the encoded records of a full batch. All their timestamp deltas are zero, so any prefix of a
//! template is a valid body for a smaller batch, with any header.

use std::fs::File;
use std::io::{BufReader, Read};
use std::ops::Range;
use std::path::Path;

use bytes::Bytes;
use sakia_protocol::batch::{self, HEADER_LEN};
use sakia_protocol::codec::Writer;
use usize_cast::{FromUsize, IntoUsize};

use super::keys::KEY_BYTES;
use crate::error::BenchError;
use crate::load::verify::STAMP_BYTES;
use crate::workload::{Compression, Payload, ProducerSpec, RecordSize};

/// The size of a pool of generated records of one size. It is small, so that it stays in the CPU's cache.
const UNIFORM_POOL_BYTES: usize = 1 << 20;
/// The size of a pool that has to represent a distribution of sizes or a file.
const VARIED_POOL_BYTES: usize = 16 << 20;
const TEMPLATES_MAX: usize = 1024;
/// The limit for a batch and for a record. Brokers accept requests of up to 100 MiB by default.
const BATCH_BYTES_MAX: usize = 64 << 20;
/// With keys, the amount of records that all partitions together may need compressed versions of.
const KEYED_COMPRESSION_BYTES: usize = 8 << 20;

/// Where a record lies in its template.
pub(super) struct RecordLayout {
    key_start: u32,
    value_start: u32,
    value_len: u32,
    /// The size of the keys and values of the preceding records.
    payload_before: u32,
}

impl RecordLayout {
    /// Returns the position of the key, if records have one.
    pub(super) fn key(&self) -> Range<usize> {
        self.key_start.into_usize()..self.key_start.into_usize() + KEY_BYTES
    }

    pub(super) fn value(&self) -> Range<usize> {
        self.value_start.into_usize()..(self.value_start + self.value_len).into_usize()
    }
}

#[derive(Default)]
pub(super) struct Template {
    body: Bytes,
    /// The whole body in compressed form, if it is sent without changes.
    pub compressed: Option<Bytes>,
    pub records: Vec<RecordLayout>,
    payload_bytes: u32,
}

impl Template {
    pub(super) fn record_count(&self) -> u32 {
        narrow(self.records.len())
    }

    /// Returns the encoding of the first `records` records, of which there must be at least one.
    pub(super) fn body(&self, records: u32) -> &[u8] {
        // The header count follows the value.
        &self.body[..=self.records[records.into_usize() - 1].value().end]
    }

    /// Returns the uncompressed size of a batch of the first `records` records.
    pub(super) fn batch_len(&self, records: u32) -> usize {
        HEADER_LEN + self.body(records).len()
    }

    /// Returns the size of the keys and values of the first `records` records.
    pub(super) fn payload_bytes(&self, records: u32) -> u64 {
        self.records.get(records.into_usize()).map_or(self.payload_bytes, |next| next.payload_before).into()
    }

    /// Counts the leading records for which `condition` holds, given the payload bytes that precede each.
    pub(super) fn count_while(&self, condition: impl Fn(u64) -> bool) -> u32 {
        narrow(self.records.partition_point(|record| condition(record.payload_before.into())))
    }

    /// Takes values until the next one does not fit into `batch_bytes`.
    fn build(values: &mut Values, has_keys: bool, batch_bytes: usize) -> Self {
        let mut template = Self::default();
        let mut body = Writer::new();
        let mut prefix = Writer::new();
        let key_len = if has_keys { KEY_BYTES } else { 0 };
        loop {
            let value = values.current();
            prefix.buffer_mut().clear();
            // A record begins with its attributes, timestamp delta and offset delta.
            prefix.i8(0);
            prefix.varlong(0);
            prefix.varint(template.record_count().cast_signed());
            prefix.varint(if has_keys { narrow(key_len).cast_signed() } else { -1 });
            let key_offset = prefix.len();
            prefix.buffer_mut().resize(key_offset + key_len, 0);
            prefix.varint(narrow(value.len()).cast_signed());
            let start = body.len();
            let record_len = prefix.len() + value.len() + 1;
            body.varint(narrow(record_len).cast_signed());
            if start > 0 && HEADER_LEN + body.len() + record_len > batch_bytes {
                body.buffer_mut().truncate(start);
                return Self { body: body.into_bytes(), ..template };
            }
            template.records.push(RecordLayout {
                key_start: narrow(body.len() + key_offset),
                value_start: narrow(body.len() + prefix.len()),
                value_len: narrow(value.len()),
                payload_before: template.payload_bytes,
            });
            template.payload_bytes += narrow(key_len + value.len());
            body.buffer_mut().extend_from_slice(prefix.buffer_mut());
            body.buffer_mut().extend_from_slice(value);
            body.varint(0);
            values.advance();
        }
    }
}

pub(super) struct BatchPool {
    pub codec: Compression,
    templates: Vec<Template>,
    /// The number of templates among which one partition alternates.
    templates_per_partition: usize,
    /// The mean size of a record's key and value.
    pub mean_record_bytes: f64,
    pub mean_batch_records: f64,
}

impl BatchPool {
    pub(super) fn new(
        spec: &ProducerSpec,
        has_keys: bool,
        is_stamped: bool,
        partitions: usize,
    ) -> Result<Self, BenchError> {
        if spec.batch_bytes > BATCH_BYTES_MAX {
            return Err(BenchError::invalid(format!("the batch size must not exceed {} MiB", BATCH_BYTES_MAX >> 20)));
        }
        let mut values = Values::new(spec, if is_stamped { STAMP_BYTES } else { 0 })?;
        let is_uniform = matches!((&spec.payload, spec.record_size), (Payload::Random { .. }, RecordSize::Fixed(_)));
        let pool_bytes_max = if is_uniform { UNIFORM_POOL_BYTES } else { VARIED_POOL_BYTES };
        let codec = spec.compression;
        let is_compressed = codec != Compression::None;
        let mut templates = Vec::new();
        let mut pool_bytes = 0;
        while pool_bytes < pool_bytes_max && templates.len() < TEMPLATES_MAX {
            let mut template = Template::build(&mut values, has_keys, spec.batch_bytes);
            if is_compressed && !has_keys && !is_stamped {
                template.compressed = Some(batch::compress(codec, &template.body).into());
            }
            pool_bytes += template.body.len() + size_of_val(&template.records[..]);
            templates.push(template);
        }
        let records: f64 = templates.iter().map(|template| f64::from(template.record_count())).sum();
        let payload_bytes: f64 = templates.iter().map(|template| f64::from(template.payload_bytes)).sum();
        let templates_per_partition = if is_compressed && has_keys {
            (KEYED_COMPRESSION_BYTES / partitions / (pool_bytes / templates.len())).max(1)
        } else {
            templates.len()
        };
        Ok(Self {
            codec,
            templates_per_partition,
            mean_record_bytes: (payload_bytes / records).max(1.0),
            mean_batch_records: records / templates.len() as f64,
            templates,
        })
    }

    /// Returns the index of the template for a partition's batch with the given number.
    pub(super) fn choose(&self, partition: usize, batch: usize) -> usize {
        (partition + batch % self.templates_per_partition) % self.templates.len()
    }

    pub(super) fn template(&self, index: usize) -> &Template {
        &self.templates[index]
    }
}

/// An endless sequence of record values.
enum Values {
    Generated { sizes: RecordSize, len_min: usize, compressibility: f64, rng: fastrand::Rng, current: Vec<u8> },
    Lines { text: Vec<u8>, current: Range<usize> },
}

impl Values {
    /// Fails unless every value has at least `len_min` bytes. Only an exponential distribution is cut off instead.
    fn new(spec: &ProducerSpec, len_min: usize) -> Result<Self, BenchError> {
        let (mut values, shortest, longest) = match (&spec.payload, spec.record_size) {
            (Payload::File(path), _) => {
                let text = read_lines(path)?;
                let lines = text.split(|byte| *byte == b'\n').filter(|line| !line.is_empty());
                let empty = || BenchError::invalid(format!("the payload file {} contains no records", path.display()));
                let shortest = lines.map(<[u8]>::len).min().ok_or_else(empty)?;
                (Self::Lines { text, current: 0..0 }, shortest, VARIED_POOL_BYTES)
            }
            (&Payload::Random { compressibility }, sizes) => {
                let (shortest, longest) = match sizes {
                    RecordSize::Fixed(len) => (len, len),
                    RecordSize::Uniform { min, max } => (min, max),
                    RecordSize::Exponential { mean } => (mean, mean.saturating_mul(16)),
                };
                let rng = fastrand::Rng::with_seed(0);
                (Self::Generated { sizes, len_min, compressibility, rng, current: Vec::new() }, shortest, longest)
            }
        };
        if shortest < len_min {
            let message = format!("verification needs records of at least {len_min} bytes, but some have {shortest}");
            return Err(BenchError::invalid(message));
        }
        if longest > BATCH_BYTES_MAX {
            return Err(BenchError::invalid(format!("a record must not exceed {} MiB", BATCH_BYTES_MAX >> 20)));
        }
        values.advance();
        Ok(values)
    }

    fn current(&self) -> &[u8] {
        match self {
            Self::Generated { current, .. } => current,
            Self::Lines { text, current } => &text[current.clone()],
        }
    }

    fn advance(&mut self) {
        match self {
            Self::Generated { sizes, len_min, compressibility, rng, current } => {
                let len = match *sizes {
                    RecordSize::Fixed(len) => len,
                    RecordSize::Uniform { min, max } => rng.usize(min..=max),
                    RecordSize::Exponential { mean } => {
                        let factor = (-(1.0 - rng.f64()).ln()).min(16.0);
                        ((factor * mean as f64).round() as usize).max(*len_min)
                    }
                };
                current.clear();
                current.resize(len, 0);
                let zeros = (len as f64 * compressibility.clamp(0.0, 1.0)).round() as usize;
                rng.fill(&mut current[..len - zeros]);
            }
            Self::Lines { text, current } => {
                let is_content = |byte: &u8| *byte != b'\n';
                let next = text[current.end..].iter().position(is_content).map(|skipped| current.end + skipped);
                let start = next.or_else(|| text.iter().position(is_content)).expect("the file contains a record");
                *current = start..start + text[start..].iter().copied().take_while(is_content).count();
            }
        }
    }
}

/// Reads as many whole lines from the start of a file as a pool can hold.
fn read_lines(path: &Path) -> Result<Vec<u8>, BenchError> {
    let mut text = Vec::new();
    File::open(path)
        .and_then(|file| BufReader::new(file).take(u64::from_usize(VARIED_POOL_BYTES)).read_to_end(&mut text))
        .map_err(|error| BenchError::invalid(format!("failed to read the payload file {}: {error}", path.display())))?;
    if text.len() == VARIED_POOL_BYTES {
        let too_long = || BenchError::invalid(format!("the first line of {} is too long", path.display()));
        text.truncate(text.iter().rposition(|byte| *byte == b'\n').ok_or_else(too_long)?);
    }
    Ok(text)
}

fn narrow(size: usize) -> u32 {
    u32::try_from(size).expect("a template is far smaller than 2 GiB")
}
