//! Tests of the mechanisms.
