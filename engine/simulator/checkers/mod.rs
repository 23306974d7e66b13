//! The checks of the invariants in docs/design/invariants.md.
//!
//! | Module | What it checks |
//! | --- | --- |
//! | `history` | Responses to clients never contradict each other. |
//! | `durability_checker` | An acknowledged batch is on the required number of disks. |
//! | `wal_checker` | With `remote.wal.ack=object`, an acknowledged batch is in the remote WAL. |
//! | `prefix_checker` | Replicas agree below their high watermarks at all times. |
//! | `progress_checker` | Every client makes progress soon after the last fault. |
//! | `pause_checker` | No partition keeps a producer waiting unless a fault explains it. |
//! | `request_checker` | A broker sends only a few store requests per object. |
//! | `checks` | After all faults are healed, no record is lost, duplicated or reordered. |
//! | `txn_checker` | Transactions are atomic and end, and aborted ones are never read. |
//! | `share_checker` | A share group gives a record to one member at a time, and until one has accepted it. |
//! | `compaction_checker` | Compaction keeps the last record of each key, and removes the others. |
//! | `backup_checker` | So does the backup of a compacted log. |
//!
//! `lost_records` decides which records a disk may be missing after a fault. `coverage` reports which checks and rules
//! a run has reached.

pub mod backup_checker;
pub mod checks;
pub mod compaction_checker;
pub mod coverage;
pub mod durability_checker;
pub mod history;
pub mod lost_records;
pub mod pause_checker;
pub mod prefix_checker;
pub mod progress_checker;
pub mod request_checker;
pub mod share_checker;
pub mod txn_checker;
pub mod wal_checker;
