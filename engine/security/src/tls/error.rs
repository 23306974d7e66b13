//! The errors of TLS settings, and plain descriptions of the errors of TLS connections.

use std::path::PathBuf;

use rustls::{AlertDescription, CertificateError, Error};
use x509_parser::time::ASN1Time;

/// The reason that TLS settings cannot be used. No message contains a password or a key.
#[derive(Debug, thiserror::Error)]
pub enum TlsConfigError {
    #[error("failed to read {}: {source}", path.display())]
    Unreadable { path: PathBuf, source: std::io::Error },
    /// A store has unusable contents. `name` is its path, or the key that holds its text.
    #[error("cannot use {name}: {source}")]
    Store { name: String, source: StoreError },
    #[error("no certificate is configured; set ssl.keystore.location")]
    NoKeystore,
    #[error("the operating system provides no trusted certificates; set ssl.truststore.location")]
    NoTrustedCertificates,
    #[error("ssl.enabled.protocols contains the unknown protocol {0}; use TLSv1.2 or TLSv1.3")]
    UnknownProtocol(String),
    #[error("ssl.enabled.protocols must contain TLSv1.2 or TLSv1.3")]
    NoProtocol,
    /// No enabled cipher suite is supported. The value lists the supported ones.
    #[error("ssl.cipher.suites contains no supported suite for the enabled protocols; use any of {0}")]
    NoCipherSuite(String),
    #[error("ssl.principal.mapping.rules is invalid at `{rule}`: {reason}")]
    MappingRule { rule: String, reason: String },
    #[error("invalid TLS settings: {0}")]
    Rustls(#[from] Error),
}

/// What is wrong with a keystore or truststore.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum StoreError {
    #[error(
        "the JCEKS format is not supported; convert the store to PKCS12 with: keytool -importkeystore -srckeystore \
         {path} -srcstoretype JCEKS -destkeystore {converted} -deststoretype PKCS12"
    )]
    Jceks { path: String, converted: String },
    #[error("it is not in PEM, PKCS12 or JKS format, or it is corrupt")]
    Malformed,
    /// The integrity check of a PKCS12 or JKS store failed.
    #[error("the password is wrong or missing; check ssl.keystore.password or ssl.truststore.password")]
    WrongStorePassword,
    /// A PKCS12 store could not be decrypted although its password is right.
    #[error("failed to decrypt it ({0}); check ssl.key.password, or export the store again with keytool or openssl")]
    Undecryptable(String),
    #[error("failed to decrypt the private key; check ssl.key.password")]
    WrongKeyPassword,
    #[error(
        "the private key has OpenSSL's traditional encryption; convert it with: openssl pkcs8 -topk8 -in OLD -out NEW"
    )]
    TraditionalEncryption,
    #[error("it contains no private key; a keystore needs both the key and its certificate chain")]
    NoKey,
    #[error("it contains no certificate")]
    NoCertificate,
    #[error("the private key is not supported; use RSA with 2048 to 4096 bits, P-256, P-384, P-521 or Ed25519")]
    UnsupportedKey,
    #[error("the private key does not match the first certificate")]
    KeyMismatch,
    #[error("the certificate of {subject} expired on {expired_at}; renew it")]
    Expired { subject: String, expired_at: String },
}

/// Formats seconds since the Unix epoch as a date.
pub(super) fn format_date(seconds: impl TryInto<i64>) -> String {
    let date = seconds.try_into().ok().and_then(|seconds| ASN1Time::from_timestamp(seconds).ok());
    date.map_or_else(|| "an invalid date".to_owned(), |date| date.to_string())
}

/// Describes why a TLS connection failed and, where possible, what to do about it.
pub fn describe_error(error: &Error) -> String {
    match error {
        Error::InvalidCertificate(error) => format!("the peer's certificate {}", describe_certificate_error(error)),
        Error::NoCertificatesPresented => "the peer sent no certificate, but ssl.client.auth is required; it has no \
                                           keystore, or none with a certificate from a CA in the truststore"
            .to_owned(),
        Error::AlertReceived(alert) => format!("{} (TLS alert {alert:?})", describe_alert(*alert)),
        Error::PeerIncompatible(reason) => format!(
            "the peer shares no TLS version, cipher suite or signature algorithm with us ({reason:?}); check \
             ssl.enabled.protocols and ssl.cipher.suites"
        ),
        Error::InvalidMessage(reason) => {
            format!("the peer sent data that is not valid TLS ({reason:?}); check the security protocol of both sides")
        }
        Error::DecryptError => "a TLS record failed its integrity check".to_owned(),
        Error::General(reason) => reason.clone(),
        other => other.to_string(),
    }
}

fn describe_certificate_error(error: &CertificateError) -> String {
    match error {
        CertificateError::ExpiredContext { not_after, .. } => {
            format!("expired on {}", format_date(not_after.as_secs()))
        }
        CertificateError::NotValidYetContext { not_before, .. } => {
            format!("is not valid before {}", format_date(not_before.as_secs()))
        }
        CertificateError::UnknownIssuer => "is signed by an unknown CA; add the CA to the truststore".to_owned(),
        CertificateError::NotValidForNameContext { expected, .. } => format!(
            "is not valid for the host name {}; reissue it with that subject alternative name, or set \
             ssl.endpoint.identification.algorithm to an empty value",
            expected.to_str()
        ),
        CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. } => {
            "has the wrong extended key usage; a node's certificate needs serverAuth and clientAuth".to_owned()
        }
        CertificateError::UnsupportedSignatureAlgorithmContext { .. } => {
            "is signed with an unsupported algorithm, such as SHA-1; reissue it with SHA-256".to_owned()
        }
        CertificateError::Other(reason) => format!(
            "is not acceptable ({reason}); reissue it as X.509 version 3 with CA:FALSE, or add it to the truststore"
        ),
        other => format!("is invalid: {other}"),
    }
}

fn describe_alert(alert: AlertDescription) -> &'static str {
    match alert {
        AlertDescription::CertificateExpired => "the peer rejected our certificate as expired",
        AlertDescription::UnknownCA => "the peer rejected our certificate as signed by an unknown CA",
        AlertDescription::CertificateRequired => "the peer requires a client certificate; set ssl.keystore.location",
        AlertDescription::UnsupportedCertificate => {
            "the peer rejected our certificate as unsuitable; check its key type and extended key usage"
        }
        AlertDescription::BadCertificate
        | AlertDescription::CertificateUnknown
        | AlertDescription::DecryptError
        | AlertDescription::AccessDenied => {
            "the peer rejected our certificate; check its truststore and the host names in the certificate"
        }
        AlertDescription::ProtocolVersion | AlertDescription::HandshakeFailure => {
            "the peer rejected the handshake; check ssl.enabled.protocols and ssl.cipher.suites"
        }
        _ => "the peer aborted the connection",
    }
}
