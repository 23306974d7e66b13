//! Compares the CRC-32C throughput of the `crc32c` crate with that of `crc-fast`, which Sakia uses for record data.
//!
//! `crc-fast` is worth its dependency only if it is at least twice as fast at typical batch sizes within one run (see
//! docs/DEPENDENCIES.md).

use std::hint::black_box;

use crc_fast::{CrcAlgorithm, checksum};
use sakia_benches::{Throughput, time};
use sha2::{Digest, Sha256};

fn main() {
    for (label, len) in [("110 B", 110), ("1 KiB", 1 << 10), ("16 KiB", 16 << 10), ("1 MiB", 1 << 20)] {
        let bytes: Vec<u8> = (0..len).map(|n: usize| u8::try_from(n * 31 % 251).expect("below 251")).collect();
        assert_eq!(
            u64::from(crc32c::crc32c(&bytes)),
            checksum(CrcAlgorithm::Crc32Iscsi, &bytes),
            "both crates must compute the same CRC"
        );
        let ours = time(&format!("crc32c {label}"), Throughput::Bytes(len), || {
            black_box(crc32c::crc32c(black_box(&bytes)));
        });
        let other = time(&format!("crc-fast {label}"), Throughput::Bytes(len), || {
            black_box(checksum(CrcAlgorithm::Crc32Iscsi, black_box(&bytes)));
        });
        println!("{:<52} {:>12.2}", format!("crc-fast speedup, {label}"), ours.min / other.min);
    }
    let object = vec![7_u8; 400 << 10];
    time("SHA-256 for request signing, 400 KiB object", Throughput::Bytes(object.len()), || {
        black_box(Sha256::digest(black_box(&object)));
    });
    time("crc32c combine, 16 KiB suffix", Throughput::None, || {
        black_box(sakia_protocol::batch::crc::combine(black_box(0x1234_5678), black_box(0x9abc_def0), 16 << 10));
    });
}
