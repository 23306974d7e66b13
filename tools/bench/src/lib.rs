//! Load and figures over Kafka's protocol: what `sakia-bench` and `perf` have in common.
//!
//! [`wire`] is a small blocking client; [`end_to_end`] times single records from producer to consumer; [`cold`] reads what only the slow
//! store has; [`steady`] keeps a rate; every failure is one sentence ([`failure`]).

pub mod cold;
pub mod end_to_end;
pub mod failure;
pub mod steady;
pub mod wire;
