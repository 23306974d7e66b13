//! Decides whether to accept a peer's certificate.
//!
//! rustls applies the rules of the web PKI. Java also accepts three kinds of certificates that are common in Kafka
//! deployments, and so does this module:
//!
//! - A certificate that is itself in the truststore.
//! - An X.509 version 1 certificate that a trusted CA has signed directly. `openssl x509 -req` long produced these.
//! - A server certificate that has its host name only in the common name.
//!
//! The last two are not accepted where a name constraint could apply, because rustls would not enforce it for them.

use std::sync::Arc;
use std::time::Duration;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{
    CryptoProvider, WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature,
    verify_tls13_signature_with_raw_key,
};
use rustls::pki_types::{
    CertificateDer, ServerName, SignatureVerificationAlgorithm, SubjectPublicKeyInfoDer, UnixTime,
};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, RootCertStore, SignatureScheme};
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;
use x509_parser::x509::{SubjectPublicKeyInfo, X509Version};

use super::der;
use crate::config::{ClientAuth, TlsConfig};

/// A server names the CAs that it trusts only if their names take at most this many bytes. This bounds the size of its
/// handshake messages. If it names none, clients send their certificate anyway.
const CA_NAMES_BYTES_MAX: usize = 8 << 10;

/// Verifies the certificates of servers or of clients against a set of trusted certificates.
#[derive(Debug)]
pub(super) struct CertificateVerifier {
    trusted: Vec<CertificateDer<'static>>,
    /// The trusted certificates that may issue others.
    authorities: Arc<RootCertStore>,
    /// Verifies client chains. It is absent if there are no authorities.
    client_chains: Option<Arc<dyn ClientCertVerifier>>,
    ca_names: Vec<DistinguishedName>,
    algorithms: WebPkiSupportedAlgorithms,
    client_auth: ClientAuth,
    skip_hostname_verification: bool,
}

impl CertificateVerifier {
    pub(super) fn new(
        config: &TlsConfig,
        trusted: Vec<CertificateDer<'static>>,
        provider: &Arc<CryptoProvider>,
    ) -> Self {
        let mut authorities = RootCertStore::empty();
        let issuers = trusted.iter().filter(|it| parse(it).is_ok_and(|it| is_authority(&it)));
        authorities.add_parsable_certificates(issuers.cloned());
        let authorities = Arc::new(authorities);
        let subjects = trusted.iter().filter_map(|it| Some(parse(it).ok()?.subject().as_raw().to_vec()));
        let mut ca_names: Vec<DistinguishedName> = subjects.map(DistinguishedName::from).collect();
        if ca_names.iter().map(|name| name.as_ref().len()).sum::<usize>() > CA_NAMES_BYTES_MAX {
            ca_names.clear();
        }
        let client_chains = WebPkiClientVerifier::builder_with_provider(authorities.clone(), provider.clone()).build();
        Self {
            client_chains: client_chains.ok(),
            trusted,
            authorities,
            ca_names,
            algorithms: provider.signature_verification_algorithms,
            client_auth: config.client_auth,
            skip_hostname_verification: config.skip_hostname_verification,
        }
    }

    /// Checks that a certificate is trusted and valid at `now`. `verify_chain` handles the regular case.
    fn verify_trust(
        &self,
        leaf: &X509Certificate<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
        verify_chain: impl FnOnce() -> Result<(), Error>,
    ) -> Result<(), Error> {
        let is_pinned = self.trusted.iter().any(|trusted| trusted.as_ref() == leaf.as_raw());
        let is_signed_v1 = || {
            let mut issuers = self.trusted.iter().filter_map(|trusted| parse(trusted).ok());
            leaf.version() == X509Version::V1 && issuers.any(|issuer| self.has_issued(&issuer, leaf))
        };
        if !is_pinned && !is_signed_v1() {
            // rustls would report the form of these certificates, although the cause is an untrusted issuer.
            let is_irregular = is_self_issued(leaf) || (leaf.version() == X509Version::V1 && intermediates.is_empty());
            return match verify_chain() {
                // A signature does not match if the issuer only has the name of a trusted CA.
                Err(error) if is_irregular || error == Error::from(CertificateError::BadSignature) => {
                    Err(CertificateError::UnknownIssuer.into())
                }
                result => result,
            };
        }
        let to_time = |seconds: i64| UnixTime::since_unix_epoch(Duration::from_secs(seconds.try_into().unwrap_or(0)));
        let not_before = to_time(leaf.validity().not_before.timestamp());
        let not_after = to_time(leaf.validity().not_after.timestamp());
        if now < not_before {
            return Err(CertificateError::NotValidYetContext { time: now, not_before }.into());
        }
        if now > not_after {
            return Err(CertificateError::ExpiredContext { time: now, not_after }.into());
        }
        Ok(())
    }

    /// Returns whether `issuer` is an unconstrained CA that has signed `leaf`.
    fn has_issued(&self, issuer: &X509Certificate<'_>, leaf: &X509Certificate<'_>) -> bool {
        if issuer.subject().as_raw() != leaf.issuer().as_raw() || !is_authority(issuer) || is_constrained(issuer) {
            return false;
        }
        let fields = der::elements(leaf.as_raw()).unwrap_or_default();
        let [signed, algorithm_id, _] = fields.as_slice() else { return false };
        self.algorithms.all.iter().any(|algorithm| {
            algorithm.signature_alg_id().as_ref() == algorithm_id.content
                && is_signed_by(issuer.public_key(), *algorithm, signed.encoded, &leaf.signature_value.data)
        })
    }

    fn verify_host_name(
        &self,
        leaf: &X509Certificate<'_>,
        intermediates: &[CertificateDer<'_>],
        host: &ServerName<'_>,
    ) -> Result<(), Error> {
        if leaf.version() != X509Version::V1 {
            let encoded = CertificateDer::from(leaf.as_raw());
            if verify_server_name(&ParsedCertificate::try_from(&encoded)?, host).is_ok() {
                return Ok(());
            }
        }
        let is_unconstrained = |it: &[u8]| parse(it).is_ok_and(|it| !is_constrained(&it));
        if matches_common_name(leaf, host)
            && intermediates.iter().all(|it| is_unconstrained(it))
            && self.trusted.iter().all(|it| is_unconstrained(it))
        {
            return Ok(());
        }
        Err(CertificateError::NotValidForNameContext { expected: host.to_owned(), presented: Vec::new() }.into())
    }
}

fn parse(certificate: &[u8]) -> Result<X509Certificate<'_>, Error> {
    match x509_parser::parse_x509_certificate(certificate) {
        Ok(([], parsed)) => Ok(parsed),
        _ => Err(CertificateError::BadEncoding.into()),
    }
}

/// Returns whether a trusted certificate may issue others. Otherwise a client whose own certificate is in the
/// truststore could issue itself any name. Version 1 has no CA flag, so such a certificate must be a self-signed root.
fn is_authority(certificate: &X509Certificate<'_>) -> bool {
    certificate.is_ca() || (certificate.version() == X509Version::V1 && is_self_issued(certificate))
}

fn is_self_issued(certificate: &X509Certificate<'_>) -> bool {
    certificate.issuer().as_raw() == certificate.subject().as_raw()
}

fn is_constrained(certificate: &X509Certificate<'_>) -> bool {
    !matches!(certificate.name_constraints(), Ok(None))
}

fn is_signed_by(
    key: &SubjectPublicKeyInfo<'_>,
    algorithm: &dyn SignatureVerificationAlgorithm,
    message: &[u8],
    signature: &[u8],
) -> bool {
    let fields = der::elements(key.raw).unwrap_or_default();
    fields.first().is_some_and(|key_algorithm| key_algorithm.content == algorithm.public_key_alg_id().as_ref())
        && algorithm.verify_signature(&key.subject_public_key.data, message, signature).is_ok()
}

/// Matches a host name with the last common name, if the certificate has no DNS names (RFC 6125, section 6.4.4).
fn matches_common_name(leaf: &X509Certificate<'_>, host: &ServerName<'_>) -> bool {
    let (ServerName::DnsName(host), Ok(alternatives)) = (host, leaf.subject_alternative_name()) else { return false };
    let is_dns_name = |name: &GeneralName<'_>| matches!(name, GeneralName::DNSName(_));
    if alternatives.is_some_and(|it| it.value.general_names.iter().any(is_dns_name)) {
        return false;
    }
    let Some(name) = leaf.subject().iter_common_name().last().and_then(|name| name.as_str().ok()) else { return false };
    let host: &str = host.as_ref();
    match name.strip_prefix("*.") {
        Some(domain) => host.split_once('.').is_some_and(|(_, parent)| parent.eq_ignore_ascii_case(domain)),
        None => name.eq_ignore_ascii_case(host),
    }
}

impl ServerCertVerifier for CertificateVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let leaf = parse(end_entity)?;
        self.verify_trust(&leaf, intermediates, now, || {
            let leaf = ParsedCertificate::try_from(end_entity)?;
            verify_server_cert_signed_by_trust_anchor(&leaf, &self.authorities, intermediates, now, self.algorithms.all)
        })?;
        if !self.skip_hostname_verification {
            self.verify_host_name(&leaf, intermediates, server_name)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let parsed = parse(certificate)?;
        if parsed.version() != X509Version::V1 {
            return verify_tls12_signature(message, certificate, signed, &self.algorithms);
        }
        let schemes = self.algorithms.mapping.iter().filter(|(scheme, _)| *scheme == signed.scheme);
        let mut algorithms = schemes.flat_map(|(_, algorithms)| algorithms.iter());
        if algorithms.any(|algorithm| is_signed_by(parsed.public_key(), *algorithm, message, signed.signature())) {
            Ok(HandshakeSignatureValid::assertion())
        } else {
            Err(CertificateError::BadSignature.into())
        }
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let parsed = parse(certificate)?;
        if parsed.version() != X509Version::V1 {
            return verify_tls13_signature(message, certificate, signed, &self.algorithms);
        }
        let key = SubjectPublicKeyInfoDer::from(parsed.public_key().raw);
        verify_tls13_signature_with_raw_key(message, &key, signed, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

impl ClientCertVerifier for CertificateVerifier {
    fn client_auth_mandatory(&self) -> bool {
        self.client_auth != ClientAuth::Requested
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.ca_names
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.verify_trust(&parse(end_entity)?, intermediates, now, || {
            let chains = self.client_chains.as_ref().ok_or(CertificateError::UnknownIssuer)?;
            chains.verify_client_cert(end_entity, intermediates, now).map(drop)
        })?;
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        ServerCertVerifier::verify_tls12_signature(self, message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        ServerCertVerifier::verify_tls13_signature(self, message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
