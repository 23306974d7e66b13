//! Decodes keystores and truststores. The contents of a store, not its configured type, determine its format.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use p12_keystore::Pkcs12Archive;
use rustls::crypto::ring::sign::any_supported_type;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, alg_id};
use rustls::sign::{CertifiedKey, SigningKey};
use rustls::time_provider::TimeProvider;
use x509_parser::certificate::X509Certificate;
use x509_parser::oid_registry::OID_KEY_TYPE_EC_PUBLIC_KEY;

use super::der::{self, BIT_STRING, EXPLICIT, INTEGER, OBJECT_IDENTIFIER, OCTET_STRING, SEQUENCE};
use super::error::{StoreError, TlsConfigError, format_date};
use super::jks::{self, JksEntry};
use crate::Secret;
use crate::config::{StoreSource, TlsConfig};

/// The encodings of the PKCS7 content type `data` and of the PKCS12 bag type `pkcs8ShroudedKeyBag`.
const OID_DATA: &[u8] = &[0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 0x01, 0x07, 0x01];
const OID_SHROUDED_KEY_BAG: &[u8] = &[0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 0x01, 0x0c, 0x0a, 0x01, 0x02];

/// What a [`TlsConfig`] needs from its environment.
pub struct TlsInputs {
    /// The contents of the files that [`store_paths`] lists.
    pub files: BTreeMap<PathBuf, Vec<u8>>,
    /// The certificates that the operating system trusts. They are used only if there is no truststore.
    pub system_roots: Vec<CertificateDer<'static>>,
    /// The time against which certificates are checked.
    pub clock: Arc<dyn TimeProvider>,
}

/// Returns the files to which `config` refers.
pub fn store_paths(config: &TlsConfig) -> Vec<&Path> {
    let mut paths = Vec::new();
    for source in config.keystore.iter().chain(&config.truststore) {
        match source {
            StoreSource::File { path, .. } => paths.push(path.as_path()),
            StoreSource::Pem(_) => {}
            StoreSource::PemFiles { key, certificates } => paths.extend([key.as_path(), certificates.as_path()]),
        }
    }
    paths
}

/// Returns the certificates of the truststore, or those of the operating system if there is no truststore.
///
/// # Errors
/// Returns an error if the truststore cannot be decoded, or if the result would be empty.
pub fn trusted_certificates(
    config: &TlsConfig,
    inputs: &TlsInputs,
) -> Result<Vec<CertificateDer<'static>>, TlsConfigError> {
    truststore_entries(config, inputs).map(|(certificates, _)| certificates)
}

/// An entry of a truststore that is not used.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SkippedEntry {
    /// The subject of a certificate, or the label of a PEM block.
    pub name: String,
    pub reason: &'static str,
}

/// The certificates that a store marks as trusted, and its other entries.
type TruststoreEntries = (Vec<CertificateDer<'static>>, Vec<SkippedEntry>);

pub(super) fn truststore_entries(config: &TlsConfig, inputs: &TlsInputs) -> Result<TruststoreEntries, TlsConfigError> {
    match &config.truststore {
        Some(source) => decode(source, "ssl.truststore.certificates", config, inputs, Store::into_trusted),
        None if inputs.system_roots.is_empty() => Err(TlsConfigError::NoTrustedCertificates),
        None => Ok((inputs.system_roots.clone(), Vec::new())),
    }
}

/// A certificate chain with its private key.
pub(super) struct Identity {
    pub(super) key: CertifiedKey,
    /// When the first certificate expires, in seconds since the Unix epoch.
    pub(super) expires_at: i64,
}

/// Decodes and checks the keystore, if there is one.
pub(super) fn identity(config: &TlsConfig, inputs: &TlsInputs) -> Result<Option<Identity>, TlsConfigError> {
    let Some(source) = &config.keystore else { return Ok(None) };
    let now = inputs.clock.current_time().ok_or(rustls::Error::FailedToGetCurrentTime)?.as_secs();
    let store_password = if let StoreSource::File { password, .. } = source { password.as_ref() } else { None };
    let key_password = config.key_password.as_ref().or(store_password).map_or("", Secret::expose);
    let into_identity = |store: Store| {
        let (chain, key) = store.into_chain_and_key(key_password)?;
        let leaf = parse(chain.first().ok_or(StoreError::NoCertificate)?)?;
        let key = load_key(&key, &leaf)?;
        let expires_at = leaf.validity().not_after.timestamp();
        if i128::from(expires_at) < i128::from(now) {
            let subject = leaf.subject().to_string();
            return Err(StoreError::Expired { subject, expired_at: format_date(expires_at) });
        }
        Ok(Identity { key: CertifiedKey::new(chain.clone(), key), expires_at })
    };
    decode(source, "ssl.keystore.key and ssl.keystore.certificate.chain", config, inputs, into_identity).map(Some)
}

/// Decodes a store and passes it to `extract`. Errors name the store's files, or `inline_keys` if it has none.
fn decode<T>(
    source: &StoreSource,
    inline_keys: &str,
    config: &TlsConfig,
    inputs: &TlsInputs,
    extract: impl FnOnce(Store) -> Result<T, StoreError>,
) -> Result<T, TlsConfigError> {
    let content = |path: &PathBuf| {
        let missing = || TlsConfigError::Unreadable { path: path.clone(), source: std::io::ErrorKind::NotFound.into() };
        inputs.files.get(path).map(Vec::as_slice).ok_or_else(missing)
    };
    let (name, store) = match source {
        StoreSource::File { path, password } => {
            let password = password.as_ref().map_or("", Secret::expose);
            let key_password = config.key_password.as_ref().map(Secret::expose);
            (path.display().to_string(), Store::from_file(path, content(path)?, password, key_password))
        }
        StoreSource::Pem(text) => (inline_keys.to_owned(), Store::from_pem(text.expose().as_bytes())),
        StoreSource::PemFiles { key, certificates } => (
            format!("{} and {}", key.display(), certificates.display()),
            Store::from_pem(&[content(certificates)?, content(key)?].concat()),
        ),
    };
    store.and_then(extract).map_err(|source| TlsConfigError::Store { name, source })
}

enum Store {
    /// The label and the decoded content of each block.
    Pem(Vec<(String, Vec<u8>)>),
    Pkcs12(Pkcs12Archive),
    Jks(Vec<JksEntry>),
}

impl Store {
    fn from_file(path: &Path, content: &[u8], password: &str, key_password: Option<&str>) -> Result<Self, StoreError> {
        match content {
            _ if content.starts_with(&jks::MAGIC) => jks::parse(content, password).map(Self::Jks),
            [0xce, 0xce, 0xce, 0xce, ..] => {
                let extension = if path.with_extension("p12") == path { "converted.p12" } else { "p12" };
                let converted = path.with_extension(extension).display().to_string();
                Err(StoreError::Jceks { path: path.display().to_string(), converted })
            }
            [SEQUENCE, 0x80..=0x84, ..] => match Pkcs12Archive::from_pkcs12(content, password) {
                Ok(archive) => Ok(Self::Pkcs12(archive)),
                Err(p12_keystore::error::Error::MacError(_)) => Err(StoreError::WrongStorePassword),
                Err(error) => match (key_password.and_then(|it| decrypt_sections(content, [password, it])), error) {
                    (Some(archive), _) => Ok(Self::Pkcs12(archive)),
                    (None, p12_keystore::error::Error::DerError(_)) => Err(StoreError::Malformed),
                    (None, error) => Err(StoreError::Undecryptable(error.to_string())),
                },
            },
            _ => Self::from_pem(content),
        }
    }

    /// Accepts any whitespace within a block, because a value in a properties file loses its line breaks.
    fn from_pem(content: &[u8]) -> Result<Self, StoreError> {
        let text = String::from_utf8_lossy(content);
        let mut blocks = Vec::new();
        for block in text.split("-----BEGIN ").skip(1) {
            let (label, rest) = block.split_once("-----").ok_or(StoreError::Malformed)?;
            let (body, _) = rest.split_once("-----END ").ok_or(StoreError::Malformed)?;
            if body.contains("Proc-Type:") {
                return Err(StoreError::TraditionalEncryption);
            }
            let body: String = body.split_whitespace().collect();
            blocks.push((label.to_owned(), STANDARD.decode(body).map_err(|_| StoreError::Malformed)?));
        }
        if blocks.is_empty() { Err(StoreError::Malformed) } else { Ok(Self::Pem(blocks)) }
    }

    fn into_trusted(self) -> Result<TruststoreEntries, StoreError> {
        let mut skipped = Vec::new();
        let certificates = match self {
            Self::Pem(blocks) => {
                // A keystore may also serve as the truststore, so a key is not worth a report.
                let others =
                    blocks.iter().filter(|(label, _)| label != "CERTIFICATE" && !label.ends_with("PRIVATE KEY"));
                let reason = "only PEM blocks with the label CERTIFICATE are read";
                skipped.extend(others.map(|(label, _)| SkippedEntry { name: label.clone(), reason }));
                pem_certificates(&blocks)
            }
            Self::Pkcs12(archive) => {
                // As in Java, the issuers in the chain of a key are not trusted. A store without keys has no chains,
                // so its certificates do not need Java's trust attribute, which openssl does not write.
                let bags = archive.certs.iter();
                let (trusted, others): (Vec<_>, Vec<_>) =
                    bags.partition(|bag| archive.keys.is_empty() || bag.trusted || bag.local_key_id.is_some());
                let reason = "it is only in the chain of a key; import it as a trusted certificate";
                let others = others.iter().filter(|bag| trusted.iter().all(|it| it.cert.as_der() != bag.cert.as_der()));
                skipped.extend(others.map(|bag| SkippedEntry { name: bag.cert.subject().to_owned(), reason }));
                trusted.iter().map(|bag| CertificateDer::from(bag.cert.as_der().to_vec())).collect()
            }
            // As in Java, only the first certificate of a key's chain is trusted.
            Self::Jks(entries) => entries.into_iter().filter_map(|it| it.certificates.into_iter().next()).collect(),
        };
        for certificate in &certificates {
            parse(certificate)?;
        }
        if certificates.is_empty() { Err(StoreError::NoCertificate) } else { Ok((certificates, skipped)) }
    }

    /// Returns the first private key with its chain, which starts with the key's own certificate.
    fn into_chain_and_key(
        self,
        key_password: &str,
    ) -> Result<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>), StoreError> {
        match self {
            Self::Pem(blocks) => {
                let chain = pem_certificates(&blocks);
                let key = blocks.into_iter().find(|(label, _)| label.ends_with("PRIVATE KEY"));
                let (label, key) = key.ok_or(StoreError::NoKey)?;
                let key = match label.as_str() {
                    "PRIVATE KEY" => PrivateKeyDer::Pkcs8(key.into()),
                    "ENCRYPTED PRIVATE KEY" => PrivateKeyDer::Pkcs8(decrypt_key(&key, key_password)?.into()),
                    "RSA PRIVATE KEY" => PrivateKeyDer::Pkcs1(key.into()),
                    "EC PRIVATE KEY" => PrivateKeyDer::Sec1(key.into()),
                    _ => return Err(StoreError::UnsupportedKey),
                };
                Ok((chain, key))
            }
            Self::Pkcs12(archive) => {
                let key = archive.keys.first().ok_or(StoreError::NoKey)?;
                let key_id = key.local_key_id.as_ref().map(|id| &id.0);
                let leaf = archive.certs.iter().find(|bag| bag.local_key_id.as_ref() == key_id);
                let mut last = &leaf.ok_or(StoreError::NoCertificate)?.cert;
                let mut chain = vec![last];
                while let Some(issuer) = archive.certs.iter().find(|bag| bag.cert.subject() == last.issuer())
                    && last.issuer() != last.subject()
                    && !chain.contains(&&issuer.cert)
                {
                    last = &issuer.cert;
                    chain.push(last);
                }
                let chain = chain.into_iter().map(|it| CertificateDer::from(it.as_der().to_vec())).collect();
                Ok((chain, PrivateKeyDer::Pkcs8(key.key.as_der().to_vec().into())))
            }
            Self::Jks(entries) => {
                let found = entries.into_iter().find_map(|entry| Some((entry.encrypted_key?, entry.certificates)));
                let (key, chain) = found.ok_or(StoreError::NoKey)?;
                Ok((chain, PrivateKeyDer::Pkcs8(jks::decrypt_key(&key, key_password)?.into())))
            }
        }
    }
}

fn pem_certificates(blocks: &[(String, Vec<u8>)]) -> Vec<CertificateDer<'static>> {
    let certificates = blocks.iter().filter(|(label, _)| label == "CERTIFICATE");
    certificates.map(|(_, content)| CertificateDer::from(content.clone())).collect()
}

fn parse(certificate: &[u8]) -> Result<X509Certificate<'_>, StoreError> {
    x509_parser::parse_x509_certificate(certificate).map(|(_, parsed)| parsed).map_err(|_| StoreError::Malformed)
}

fn decrypt_key(encrypted: &[u8], password: &str) -> Result<Vec<u8>, StoreError> {
    if let Ok(info) = pkcs8::EncryptedPrivateKeyInfoRef::try_from(encrypted) {
        return info.decrypt(password).map(|key| key.as_bytes().to_vec()).map_err(|_| StoreError::WrongKeyPassword);
    }
    // Keys for Java are often encrypted with PBE-SHA1-3DES, which only the PKCS12 library implements. The key is
    // therefore wrapped in a minimal store.
    let store = encode_store(&encode_data(&encode_typed(OID_SHROUDED_KEY_BAG, encrypted)));
    let archive = Pkcs12Archive::from_pkcs12(&store, password).map_err(|_| StoreError::WrongKeyPassword)?;
    archive.keys.first().map(|bag| bag.key.as_der().to_vec()).ok_or(StoreError::NoKey)
}

/// Decodes a PKCS12 store whose key has a password of its own. The library takes one password, so each section is
/// decoded as a separate store, with the first of `passwords` that fits.
fn decrypt_sections(store: &[u8], passwords: [&str; 2]) -> Option<Pkcs12Archive> {
    let mut merged = Pkcs12Archive::default();
    for section in sections(store)? {
        let store = encode_store(section.encoded);
        let archive = passwords.iter().find_map(|password| Pkcs12Archive::from_pkcs12(&store, password).ok())?;
        merged.keys.extend(archive.keys);
        merged.certs.extend(archive.certs);
    }
    Some(merged)
}

/// Returns the sections of a PKCS12 store, which are the elements of its `AuthenticatedSafe` (RFC 7292, section 4.1).
pub(super) fn sections(store: &[u8]) -> Option<Vec<der::Element<'_>>> {
    let content_info = der::elements(store)?.get(1)?.encoded;
    let content = der::elements(content_info)?.get(1)?.encoded;
    der::elements(der::elements(content)?.first()?.content)
}

/// Encodes a PKCS12 store without an integrity check.
pub(super) fn encode_store(sections: &[u8]) -> Vec<u8> {
    der::encode(SEQUENCE, &[&[INTEGER, 1, 3], &encode_data(sections)])
}

/// Encodes a sequence of `items` as PKCS7 content of the type `data`.
fn encode_data(items: &[u8]) -> Vec<u8> {
    encode_typed(OID_DATA, &der::encode(OCTET_STRING, &[&der::encode(SEQUENCE, &[items])]))
}

fn encode_typed(oid: &[u8], value: &[u8]) -> Vec<u8> {
    der::encode(SEQUENCE, &[&der::encode(OBJECT_IDENTIFIER, &[oid]), &der::encode(EXPLICIT, &[value])])
}

/// Loads a private key and checks that it belongs to `certificate`.
fn load_key(key: &PrivateKeyDer<'_>, certificate: &X509Certificate<'_>) -> Result<Arc<dyn SigningKey>, StoreError> {
    let loaded = match any_supported_type(key) {
        Ok(loaded) => loaded,
        Err(_) if has_p521_key(certificate) => {
            let scalar = sec1_fields(key).and_then(|fields| Some(fields.get(1)?.content));
            scalar.and_then(sakia_crypto::p521_signing_key).ok_or(StoreError::KeyMismatch)?
        }
        Err(_) => {
            let completed = add_public_key(key, certificate).ok_or(StoreError::UnsupportedKey)?;
            any_supported_type(&completed).map_err(|_| StoreError::KeyMismatch)?
        }
    };
    let is_match = loaded.public_key().is_some_and(|public| public.as_ref() == certificate.public_key().raw);
    if is_match { Ok(loaded) } else { Err(StoreError::KeyMismatch) }
}

fn has_p521_key(certificate: &X509Certificate<'_>) -> bool {
    let fields = der::elements(certificate.public_key().raw).unwrap_or_default();
    fields.first().is_some_and(|key_type| key_type.content == alg_id::ECDSA_P521.as_ref())
}

/// Returns the fields of an EC private key, which begin with the version and the scalar (RFC 5915).
fn sec1_fields<'a>(key: &'a PrivateKeyDer<'_>) -> Option<Vec<der::Element<'a>>> {
    match key {
        PrivateKeyDer::Pkcs8(_) => der::elements(der::elements(key.secret_der())?.get(2)?.content),
        _ => der::elements(key.secret_der()),
    }
}

/// Adds the certificate's public key to a P-256 or P-384 private key. Java omits it, but ring requires it.
fn add_public_key(key: &PrivateKeyDer<'_>, certificate: &X509Certificate<'_>) -> Option<PrivateKeyDer<'static>> {
    let public = certificate.public_key();
    let point: &[u8] = &public.subject_public_key.data;
    if public.algorithm.algorithm != OID_KEY_TYPE_EC_PUBLIC_KEY || !matches!(point.len(), 65 | 97) {
        return None;
    }
    let fields = sec1_fields(key)?;
    let public = der::encode(EXPLICIT + 1, &[&der::encode(BIT_STRING, &[&[0], point])]);
    let completed = der::encode(SEQUENCE, &[fields.first()?.encoded, fields.get(1)?.encoded, &public]);
    Some(PrivateKeyDer::Sec1(completed.into()))
}
