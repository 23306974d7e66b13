//! The certificates that the clients of object stores trust.
//!
//! They are first read for the first TLS handshake. A thread then reads them again periodically, so a running broker
//! follows a rotated CA bundle.

use std::path::PathBuf;
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, Once, PoisonError, Weak};
use std::time::Duration;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use tracing::{info, warn};

/// The time between two reads of the trusted certificates.
const RELOAD_INTERVAL: Duration = Duration::from_secs(10);

/// A source of trusted certificates, which all store threads share.
#[derive(Debug)]
pub(crate) struct TrustStore {
    /// The PEM file that replaces the system's certificates.
    bundle: Option<PathBuf>,
    first_load: Once,
    current: Mutex<Arc<Trusted>>,
}

#[derive(Debug)]
struct Trusted {
    /// The certificates as they were last read, including the unusable ones.
    certificates: Vec<CertificateDer<'static>>,
    roots: RootCertStore,
}

impl TrustStore {
    /// Returns the CAs of the operating system, or those in `SSL_CERT_FILE` and `SSL_CERT_DIR`.
    pub(crate) fn system() -> Arc<Self> {
        static SYSTEM: LazyLock<Arc<TrustStore>> = LazyLock::new(|| TrustStore::new(None));
        Arc::clone(&SYSTEM)
    }

    /// Returns only the certificates in the PEM file `bundle`, or else those of the system.
    #[cfg(feature = "s3")]
    pub(crate) fn bundle_or_system(bundle: Option<PathBuf>) -> Arc<Self> {
        if bundle.is_some() { Self::new(bundle) } else { Self::system() }
    }

    fn new(bundle: Option<PathBuf>) -> Arc<Self> {
        let nothing = Trusted { certificates: Vec::new(), roots: RootCertStore::empty() };
        Arc::new(Self { bundle, first_load: Once::new(), current: Mutex::new(Arc::new(nothing)) })
    }

    /// Returns the current certificates, of which there is at least one.
    fn get(self: &Arc<Self>) -> Result<Arc<Trusted>, Error> {
        self.first_load.call_once(|| {
            self.reload();
            let store = Arc::downgrade(self);
            let thread = std::thread::Builder::new().name("store-trust".to_owned());
            if let Err(error) = thread.spawn(move || Self::run_reload_loop(&store)) {
                warn!(%error, "failed to start the thread that reloads the CA certificates for object stores");
            }
        });
        let trusted = Arc::clone(&self.lock());
        if !trusted.roots.is_empty() {
            return Ok(trusted);
        }
        Err(Error::General(match &self.bundle {
            Some(path) => {
                format!("found no certificate in {}; correct AWS_CA_BUNDLE or the profile's ca_bundle", path.display())
            }
            None => "no CA is trusted; install ca-certificates or set SSL_CERT_FILE".to_owned(),
        }))
    }

    fn lock(&self) -> MutexGuard<'_, Arc<Trusted>> {
        self.current.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn run_reload_loop(store: &Weak<Self>) {
        loop {
            std::thread::sleep(RELOAD_INTERVAL);
            let Some(store) = store.upgrade() else { return };
            store.reload();
        }
    }

    /// Replaces the certificates, unless nothing could be read, as happens while a file is being replaced.
    fn reload(&self) {
        let loaded = match &self.bundle {
            Some(path) => rustls_native_certs::load_certs_from_paths(Some(path), None),
            None => rustls_native_certs::load_native_certs(),
        };
        let previous = Arc::clone(&self.lock());
        if !loaded.certs.is_empty() && loaded.certs == previous.certificates {
            return;
        }
        for error in &loaded.errors {
            warn!(%error, "skipped a part of the CA certificates for object stores");
        }
        let mut roots = RootCertStore::empty();
        for certificate in &loaded.certs {
            if let Err(error) = roots.add(certificate.clone()) {
                warn!(%error, "skipped one of the CA certificates for object stores");
            }
        }
        if roots.is_empty() {
            return;
        }
        if !previous.roots.is_empty() {
            let removed = previous.certificates.iter().filter(|it| !loaded.certs.contains(it)).count();
            info!(trusted = roots.len(), removed, "reloaded the CA certificates for object stores");
        }
        *self.lock() = Arc::new(Trusted { certificates: loaded.certs, roots });
    }
}

/// Applies the checks of rustls with the current certificates.
///
/// Like OpenSSL, it also accepts a certificate that is itself trusted. rustls rejects the usual self-signed one, which
/// `openssl req -x509` marks as a CA.
#[derive(Debug)]
pub(super) struct Verifier {
    pub(super) trust: Arc<TrustStore>,
    pub(super) algorithms: WebPkiSupportedAlgorithms,
}

fn verify_validity_period(certificate: &CertificateDer<'_>, now: UnixTime) -> Result<(), CertificateError> {
    let (_, parsed) = x509_parser::parse_x509_certificate(certificate).map_err(|_| CertificateError::BadEncoding)?;
    let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
    if now < parsed.validity().not_before.timestamp() {
        return Err(CertificateError::NotValidYet);
    }
    if now > parsed.validity().not_after.timestamp() {
        return Err(CertificateError::Expired);
    }
    Ok(())
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let trusted = self.trust.get()?;
        let leaf = ParsedCertificate::try_from(end_entity)?;
        if trusted.certificates.iter().any(|it| it.as_ref() == end_entity.as_ref()) {
            verify_validity_period(end_entity, now)?;
        } else {
            verify_server_cert_signed_by_trust_anchor(&leaf, &trusted.roots, intermediates, now, self.algorithms.all)?;
        }
        verify_server_name(&leaf, server_name)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signed, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signed, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
