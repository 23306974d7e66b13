//! Record batches in format v2, the unit in which records are produced, stored, replicated and fetched.
//!
//! A produced batch has a separate type for each validation stage:
//!
//! 1. [`RawBatch`] holds the bytes that the client sent.
//! 2. [`FramedBatch`] is known to be exactly one batch with a complete header.
//! 3. [`CheckedBatch`] has passed all of Kafka's checks. If the batch needs another codec or new offset deltas, it is a
//!    [`Conversion`] first.
//! 4. [`PlacedBatch`] has been assigned a base offset and a leader epoch.
//!
//! Stored batches are verified with [`scan()`] during recovery and with [`check_replicated`] on followers.
//! [`BatchBuilder`] creates batches and [`BatchRecords`] decodes their records and rewrites them for compaction. The
//! `header` module documents the byte layout. This module performs no I/O.

mod build;
mod check;
mod compression;
mod conversion;
pub mod crc;
mod cursor;
mod error;
mod gzip;
mod header;
mod legacy;
mod lz4_frame;
mod placed;
mod record;
mod record_parser;
mod records;
mod rewrite;
mod scan;
mod snappy;
#[cfg(test)]
mod tests;
mod validate;
mod zstd_context;

pub use build::{BatchBuilder, NewRecord};
pub use check::{CheckLimits, FramedBatch, NullKeys, RawBatch, TimestampRule, ValidatedBatch};
pub use compression::{
    Compression, CompressionLevel, DECOMPRESSED_BYTES_MAX, DecompressError, DecompressionBuffer,
    INLINE_DECOMPRESSION_BYTES_MAX, compress, decompress,
};
pub use conversion::Conversion;
pub use cursor::{MalformedRecord, read_varlong};
pub use error::{BatchError, RECORD_ERRORS_MAX, RecordValidationError};
pub use header::{
    Attributes, BatchHeader, BatchProducer, CRC_START, HEADER_LEN, HeaderError, LENGTH_END, MAGIC, NO_TIMESTAMP_MS,
    TimestampType,
};
pub use legacy::{LegacyError, convert_legacy};
pub use placed::{CheckedBatch, PlacedBatch, TimestampSource};
pub use record::{Header, Headers, HeadersIter, Record, write_varlong};
pub use record_parser::INLINE_BATCH_ELEMENTS_MAX;
pub use records::{BatchRecords, PlacedRecord, RecordsError, RecordsIter, find_record, for_each_record};
pub use rewrite::{RecordSelection, write_empty_batch};
pub use scan::{Scan, ScanEnd, StoredBatch, check_replicated, headers, scan, slice_crc};
