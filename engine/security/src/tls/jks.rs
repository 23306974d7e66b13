//! Reads Java's JKS keystores.
//!
//! ```text
//! magic u32 = 0xfeedfeed | version u32 = 2 | count u32 | entries | SHA-1 of the password, a constant and the above
//! entry:        tag u32 | alias | creation time i64 | tag 1: key, count u32, certificates | tag 2: certificate
//! certificate:  type | bytes
//! ```
//! All fields are big-endian. Strings have a `u16` length and bytes a `u32` length. Passwords are hashed as UTF-16.
//!
//! A key is a PKCS8 `EncryptedPrivateKeyInfo` with a salt, the ciphertext and a checksum. Each block of its key stream
//! is the SHA-1 of the password and the previous block, starting from the salt.

use ring::digest::{self, SHA1_FOR_LEGACY_USE_ONLY, SHA1_OUTPUT_LEN};
use rustls::pki_types::CertificateDer;
use sakia_protocol::binary::{Cursor, DecodeError};

use super::der;
use super::error::StoreError;

pub(super) const MAGIC: [u8; 4] = [0xfe, 0xed, 0xfe, 0xed];
const VERSION: u32 = 2;
const KEY_TAG: u32 = 1;
const CERTIFICATE_TAG: u32 = 2;
const DIGEST_CONSTANT: &[u8] = b"Mighty Aphrodite";

pub(super) struct JksEntry {
    /// `None` for a trusted certificate.
    pub(super) encrypted_key: Option<Vec<u8>>,
    /// The trusted certificate, or the chain that starts with the certificate of the key.
    pub(super) certificates: Vec<CertificateDer<'static>>,
}

/// Returns the entries of a store. As in Java, its integrity is checked only if there is a password.
pub(super) fn parse(content: &[u8], password: &str) -> Result<Vec<JksEntry>, StoreError> {
    let (body, stored_digest) = content.split_last_chunk::<SHA1_OUTPUT_LEN>().ok_or(StoreError::Malformed)?;
    let entries = Cursor::new(body).read_to_end(read_entries).ok().flatten().ok_or(StoreError::Malformed)?;
    if !password.is_empty() && hash(password, &[DIGEST_CONSTANT, body]) != *stored_digest {
        return Err(StoreError::WrongStorePassword);
    }
    Ok(entries)
}

/// Returns `None` for an unknown version or kind of entry.
fn read_entries(cursor: &mut Cursor<'_>) -> Result<Option<Vec<JksEntry>>, DecodeError> {
    cursor.bytes(MAGIC.len())?;
    if cursor.read::<u32>()? != VERSION {
        return Ok(None);
    }
    let mut entries = Vec::new();
    for _ in 0..cursor.count()? {
        let tag: u32 = cursor.read()?;
        skip_string(cursor)?;
        cursor.read::<i64>()?;
        let (encrypted_key, count) = match tag {
            KEY_TAG => (Some(read_bytes(cursor)?), cursor.count()?),
            CERTIFICATE_TAG => (None, 1),
            _ => return Ok(None),
        };
        let mut certificates = Vec::new();
        for _ in 0..count {
            skip_string(cursor)?;
            certificates.push(read_bytes(cursor)?.into());
        }
        entries.push(JksEntry { encrypted_key, certificates });
    }
    Ok(Some(entries))
}

fn skip_string(cursor: &mut Cursor<'_>) -> Result<(), DecodeError> {
    let len: u16 = cursor.read()?;
    cursor.bytes(len.into()).map(drop)
}

fn read_bytes(cursor: &mut Cursor<'_>) -> Result<Vec<u8>, DecodeError> {
    let len = cursor.count()?;
    cursor.bytes(len).map(<[u8]>::to_vec)
}

/// Returns a key in the PKCS8 format.
pub(super) fn decrypt_key(encrypted: &[u8], password: &str) -> Result<Vec<u8>, StoreError> {
    let data = der::elements(encrypted).and_then(|mut elements| elements.pop()).ok_or(StoreError::Malformed)?.content;
    let (salt, rest) = data.split_first_chunk::<SHA1_OUTPUT_LEN>().ok_or(StoreError::Malformed)?;
    let (ciphertext, checksum) = rest.split_last_chunk::<SHA1_OUTPUT_LEN>().ok_or(StoreError::Malformed)?;
    let mut key = Vec::with_capacity(ciphertext.len());
    let mut block = *salt;
    for chunk in ciphertext.chunks(SHA1_OUTPUT_LEN) {
        block = hash(password, &[&block]);
        key.extend(chunk.iter().zip(block).map(|(byte, mask)| byte ^ mask));
    }
    if hash(password, &[&key]) == *checksum { Ok(key) } else { Err(StoreError::WrongKeyPassword) }
}

fn hash(password: &str, parts: &[&[u8]]) -> [u8; SHA1_OUTPUT_LEN] {
    let mut context = digest::Context::new(&SHA1_FOR_LEGACY_USE_ONLY);
    password.encode_utf16().for_each(|unit| context.update(&unit.to_be_bytes()));
    parts.iter().for_each(|part| context.update(part));
    context.finish().as_ref().try_into().expect("SHA-1 has a fixed length")
}

#[cfg(test)]
mod tests {
    use super::*;

    const STORE: &[u8] = include_bytes!("testdata/keytool.jks");

    #[test]
    fn store_of_keytool_needs_both_passwords() {
        let entries = parse(STORE, "store-password").unwrap();
        let key = entries.iter().find_map(|entry| entry.encrypted_key.as_ref()).unwrap();
        assert!(pkcs8::PrivateKeyInfoRef::try_from(&decrypt_key(key, "key-password").unwrap()[..]).is_ok());
        assert_eq!(decrypt_key(key, "store-password"), Err(StoreError::WrongKeyPassword));
        assert_eq!(parse(STORE, "key-password").err(), Some(StoreError::WrongStorePassword));
        assert_eq!(parse(STORE, "").unwrap().len(), 2);
    }

    #[test]
    fn every_truncation_and_changed_byte_is_an_error() {
        for position in 0..STORE.len() {
            let mut corrupt = STORE.to_vec();
            corrupt[position] ^= 0x80;
            assert!(parse(&corrupt, "store-password").is_err() && parse(&STORE[..position], "").is_err());
        }
    }
}
