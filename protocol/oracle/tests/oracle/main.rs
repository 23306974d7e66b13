//! Compares the codec with the `kafka-protocol` crate, and feeds it corrupt frames.

mod differential;
mod hostile;
mod hot_path;
