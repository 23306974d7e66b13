//! Tests of token validation.
