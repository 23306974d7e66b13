//! Finds the entries of a truststore that have no effect, so that they can be logged.

use std::collections::BTreeSet;

use rustls::RootCertStore;
use rustls::pki_types::CertificateDer;
use x509_parser::public_key::PublicKey;

use super::der;
use super::error::TlsConfigError;
use super::stores::{SkippedEntry, TlsInputs, truststore_entries};
use crate::config::TlsConfig;

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct TruststoreReport {
    /// The subject and the serial number of each usable certificate.
    pub trusted: BTreeSet<String>,
    pub skipped: Vec<SkippedEntry>,
}

impl TruststoreReport {
    /// Inspects the truststore, or the certificates of the operating system if there is none.
    ///
    /// # Errors
    /// Fails if the truststore cannot be decoded, or has no certificate.
    pub fn new(config: &TlsConfig, inputs: &TlsInputs) -> Result<Self, TlsConfigError> {
        let (certificates, skipped) = truststore_entries(config, inputs)?;
        let mut report = Self { trusted: BTreeSet::new(), skipped };
        certificates.iter().for_each(|certificate| report.add(certificate));
        Ok(report)
    }

    fn add(&mut self, certificate: &CertificateDer<'_>) {
        let Ok((_, parsed)) = x509_parser::parse_x509_certificate(certificate) else {
            return self.skipped.push(SkippedEntry { name: "CERTIFICATE".to_owned(), reason: "it is malformed" });
        };
        let key = parsed.public_key();
        let key_type = der::elements(key.raw).and_then(|fields| Some(fields.first()?.content));
        let algorithms = sakia_crypto::provider().signature_verification_algorithms.all;
        let reason = if !algorithms.iter().any(|it| Some(it.public_key_alg_id().as_ref()) == key_type) {
            "its key is not supported; use RSA, EC with P-256, P-384 or P-521, or Ed25519"
        } else if matches!(key.parsed(), Ok(PublicKey::RSA(key)) if !(2040..=8192).contains(&key.key_size())) {
            "its RSA key does not have 2048 to 8192 bits"
        } else if parsed.is_ca() && RootCertStore::empty().add(certificate.clone()).is_err() {
            "it is not a valid CA certificate"
        } else {
            self.trusted.insert(format!("{} (serial {})", parsed.subject(), parsed.raw_serial_as_string()));
            return;
        };
        self.skipped.push(SkippedEntry { name: parsed.subject().to_string(), reason });
    }
}
