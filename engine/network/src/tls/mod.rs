//! TLS on the sockets of a shard.
//!
//! `stores` keeps the certificates of a listener or client up to date, `handshake` establishes connections, and
//! `session` carries their data. The decisions and the cryptography are in `sakia_security::tls`.

mod handshake;
mod session;
mod stores;
#[cfg(test)]
mod tests;

pub(crate) use handshake::TlsConnector;
pub use handshake::{HandshakeError, TlsAcceptor};
pub(crate) use session::TlsSession;
pub use stores::read_tls_inputs_blocking;
pub(crate) use stores::{ConfigSource, ReloadableEndpoint, StoreCheck, check_tls_stores, log_skipped_entries};
