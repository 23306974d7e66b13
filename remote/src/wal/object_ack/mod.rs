//! The formats and scans of sequenced WAL streams, which `remote.wal.ack=object` uses.
//!
//! [`seal`] and [`stream_checkpoint`] are the control objects of a stream. [`epoch_scan`] finds the slices of one WAL
//! epoch.

pub mod epoch_scan;
pub mod seal;
pub mod stream_checkpoint;
