//! The cryptography provider of every TLS client and server in Sakia.
//!
//! It is the `ring` provider of rustls, extended by what company CAs use and `ring` lacks. `signatures` verifies the
//! additional signature algorithms, and `secp521r1` signs and exchanges keys on P-521. The arithmetic comes from the
//! RustCrypto crates and is slower than `ring`, so the additions come last in every order of preference.

#![forbid(unsafe_code)]

mod secp521r1;
mod signatures;

use rustls::crypto::CryptoProvider;

pub use secp521r1::p521_signing_key;

/// Returns the provider with all of its cipher suites.
pub fn provider() -> CryptoProvider {
    let mut provider = rustls::crypto::ring::default_provider();
    provider.signature_verification_algorithms = *signatures::ALGORITHMS;
    provider.kx_groups.push(&secp521r1::KeyExchangeGroup);
    provider
}
