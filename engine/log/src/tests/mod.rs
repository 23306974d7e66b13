//! Tests of complete logs, in the simulator and on io_uring.
//!
//! `behavior` tests individual rules, `model` compares the log with a reference model, `crash` stops the machine at
//! every step, `corruption` corrupts files, `cached_reads` counts disk reads, and `uring` uses a real file system.
//! `journal` tests group commit and replay with several logs, and `transactions` the last stable offset and the
//! transaction index. `compaction` tests the cleaner, and `timestamps` the age of records with odd timestamps.
//! `shortages` tests errors that are not disk failures, `deletion` slow and interrupted deletions, and `parts` single
//! parts of a log. `harness` has the shared fixtures.

mod behavior;
mod cached_reads;
mod compaction;
mod corruption;
mod crash;
mod deletion;
mod harness;
mod journal;
mod model;
mod parts;
mod shortages;
mod tail_cache;
mod timestamps;
mod transactions;
mod uring;
