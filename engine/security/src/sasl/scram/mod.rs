//! SCRAM-SHA-256 and SCRAM-SHA-512 (RFC 5802, RFC 7677): key derivation, and the parts that both ends share.
//!
//! As in Kafka, a password is hashed as its UTF-8 bytes without SASLprep, and there is no channel binding.

pub(super) mod client;
mod initial_user;
pub(super) mod server;

use std::collections::VecDeque;
use std::num::NonZeroU32;

use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD, Engine as _};
use ring::{digest, hmac, pbkdf2};
use sakia_metadata::scram::{ScramCredential, ScramMechanism};

use super::{Nonce, escape_name, is_extension_name, unescape_name};
use crate::Secret;
pub use initial_user::{InitialScramUser, InitialUserError};

/// The lowest number of iterations that Kafka accepts for a credential.
pub const MIN_ITERATIONS: u32 = 4096;

/// The highest number of iterations that Kafka accepts for a credential.
pub const MAX_ITERATIONS: u32 = 16384;

/// The number of salts for which a client remembers the hash of its password.
const CACHED_SALTS_MAX: usize = 16;

/// Returns whether a user's name fits into the first message of an exchange, beside the nonce and the header.
pub fn is_usable_name(name: &str) -> bool {
    const OTHER_PARTS_BYTES: usize = 128;
    let escaped = escape_name(name);
    unescape_name(&escaped).is_some() && escaped.len() + OTHER_PARTS_BYTES <= server::CLIENT_FIRST_BYTES_MAX
}

/// Computes `SaltedPassword`, which is what an AlterUserScramCredentials request carries.
///
/// # Panics
/// Panics if `iterations` is zero.
pub fn salt_password(mechanism: ScramMechanism, password: &Secret, salt: &[u8], iterations: u32) -> Vec<u8> {
    let algorithm = match mechanism {
        ScramMechanism::Sha256 => pbkdf2::PBKDF2_HMAC_SHA256,
        ScramMechanism::Sha512 => pbkdf2::PBKDF2_HMAC_SHA512,
    };
    let iterations = NonZeroU32::new(iterations).expect("the caller has checked the number of iterations");
    let mut salted = vec![0; hmac_algorithm(mechanism).digest_algorithm().output_len()];
    pbkdf2::derive(algorithm, iterations, salt, password.expose().as_bytes(), &mut salted);
    salted
}

/// Derives what a server stores from the result of [`salt_password`]. This takes microseconds.
pub fn derive_credential(
    mechanism: ScramMechanism,
    salted_password: &[u8],
    salt: &[u8],
    iterations: u32,
) -> ScramCredential {
    ScramCredential {
        salt: salt.to_vec(),
        stored_key: hash(mechanism, &client_key(mechanism, salted_password)),
        server_key: sign(mechanism, salted_password, b"Server Key"),
        iterations,
    }
}

/// The hashes of one password under one mechanism, by salt and number of iterations. The oldest entry is evicted.
#[derive(Default)]
pub struct SaltedPasswordCache(VecDeque<(Vec<u8>, u32, Vec<u8>)>);

impl SaltedPasswordCache {
    fn get_or_compute(&mut self, salt: &[u8], iterations: u32, compute: impl FnOnce() -> Vec<u8>) -> Vec<u8> {
        if let Some((_, _, salted)) = self.0.iter().find(|entry| entry.0 == salt && entry.1 == iterations) {
            return salted.clone();
        }
        let salted = compute();
        self.0.truncate(CACHED_SALTS_MAX - 1);
        self.0.push_front((salt.to_vec(), iterations, salted.clone()));
        salted
    }
}

pub(super) fn encode_nonce(nonce: &Nonce) -> String {
    BASE64_URL_SAFE_NO_PAD.encode(nonce)
}

fn hmac_algorithm(mechanism: ScramMechanism) -> hmac::Algorithm {
    match mechanism {
        ScramMechanism::Sha256 => hmac::HMAC_SHA256,
        ScramMechanism::Sha512 => hmac::HMAC_SHA512,
    }
}

fn hash(mechanism: ScramMechanism, data: &[u8]) -> Vec<u8> {
    digest::digest(hmac_algorithm(mechanism).digest_algorithm(), data).as_ref().to_vec()
}

fn sign(mechanism: ScramMechanism, key: &[u8], data: &[u8]) -> Vec<u8> {
    hmac::sign(&hmac::Key::new(hmac_algorithm(mechanism), key), data).as_ref().to_vec()
}

fn client_key(mechanism: ScramMechanism, salted_password: &[u8]) -> Vec<u8> {
    sign(mechanism, salted_password, b"Client Key")
}

fn xor(left: &[u8], right: &[u8]) -> Vec<u8> {
    left.iter().zip(right).map(|(left, right)| left ^ right).collect()
}

/// Reads the comma-separated `key=value` attributes of a message in order. `None` means that it is malformed.
struct Attributes<'a>(std::str::Split<'a, char>);

impl<'a> Attributes<'a> {
    fn new(message: &'a str) -> Self {
        Self(message.split(','))
    }

    fn text(&mut self, key: char) -> Option<&'a str> {
        self.0.next()?.strip_prefix(key)?.strip_prefix('=')
    }

    fn base64(&mut self, key: char) -> Option<Vec<u8>> {
        BASE64_STANDARD.decode(self.text(key)?).ok()
    }

    fn nonce(&mut self) -> Option<&'a str> {
        self.text('r').filter(|nonce| !nonce.is_empty() && nonce.bytes().all(|byte| byte.is_ascii_graphic()))
    }

    /// Returns the remaining attributes.
    fn extensions(self) -> Option<Vec<(&'a str, &'a str)>> {
        let is_value = |value: &str| !value.is_empty() && value.bytes().all(|byte| matches!(byte, 0x01..=0x7f));
        let parse =
            |pair: &'a str| pair.split_once('=').filter(|(key, value)| is_extension_name(key) && is_value(value));
        self.0.map(parse).collect()
    }
}
