//! TLS without I/O: from Kafka's `ssl.*` settings and the contents of their files to an encrypted byte stream.
//!
//! `stores` decodes keystores and truststores, `verifier` decides which certificates to accept, and `endpoint` builds
//! rustls configs from both. A [`Handshake`] ends in a [`TlsConnection`], which encrypts and decrypts application data.
//! `principal_mapper` derives a principal from a client certificate. `truststore_report` finds the entries of a
//! truststore that have no effect.

mod connection;
mod der;
mod endpoint;
mod error;
mod handshake;
mod jks;
mod principal_mapper;
mod stores;
#[cfg(test)]
mod tests;
mod truststore_report;
mod verifier;

pub use connection::{PLAINTEXT_BYTES_MAX, RECORD_BYTES_MAX, Record, TlsConnection, record_len};
pub use endpoint::{ClientEndpoint, ServerEndpoint, TlsEndpoint, client_config, server_config, server_name};
pub use error::{StoreError, TlsConfigError, describe_error};
pub use handshake::Handshake;
pub use principal_mapper::NoMatchingRule;
pub use stores::{SkippedEntry, TlsInputs, store_paths, trusted_certificates};
pub use truststore_report::TruststoreReport;
