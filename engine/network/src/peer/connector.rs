//! Authenticates the connections that a node opens to other nodes.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use sakia_io::{LogRateLimiter, Stream, TaskPriority, now, timeout};
use sakia_security::config::SaslClientConfig;
use tracing::warn;

use super::{PeerAddress, PeerClient};
use crate::authentication::SaslConnector;
use crate::authentication::oauth::OAuthError;
use crate::tls::TlsConnector;
use crate::transport::Transport;

/// The timeout of the TLS handshake, and that of SASL. It is independent of the request that opens the connection, so
/// that a series of requests with short timeouts can still establish one. Each takes at most four round trips, and a
/// failed attempt is retried.
pub(super) const AUTHENTICATION_TIMEOUT: Duration = Duration::from_secs(5);

/// The security protocol and the credentials for one kind of peer. The default is plaintext.
#[derive(Clone, Default)]
pub struct PeerConnector {
    pub(crate) tls: Option<TlsConnector>,
    pub(crate) sasl: Option<Arc<SaslConnector>>,
    /// Limits the messages about each host and port, for all threads together.
    failure_log: Arc<Mutex<LogRateLimiter<(String, u16)>>>,
    pub(super) was_rejected: Arc<AtomicBool>,
}

impl PeerConnector {
    pub(crate) fn new(tls: Option<TlsConnector>, sasl: Option<SaslConnector>) -> Self {
        Self { tls, sasl: sasl.map(Arc::new), ..Self::default() }
    }

    /// Returns a connector with the same TLS settings and other SASL credentials, or none.
    ///
    /// # Errors
    /// Fails if the mechanism needs a token that cannot be obtained.
    pub async fn with_sasl(&self, config: Option<&SaslClientConfig>) -> Result<Self, OAuthError> {
        let sasl = match config {
            Some(config) => Some(Arc::new(SaslConnector::load(config).await?)),
            None => None,
        };
        Ok(Self { sasl, was_rejected: Arc::default(), ..self.clone() })
    }

    /// Returns whether a peer has ever rejected the SASL credentials.
    pub fn was_rejected(&self) -> bool {
        self.was_rejected.load(Ordering::Relaxed)
    }

    /// Creates a client that connects on first use. Its tasks run on the current shard in the given scheduling class.
    pub fn client(&self, address: PeerAddress, class: TaskPriority) -> PeerClient {
        PeerClient::with_connector(address, self.clone(), class)
    }

    /// Performs the TLS handshake, if the protocol has one. The cause of a failure is logged and returned.
    pub(super) async fn handshake(&self, stream: Stream, address: &PeerAddress) -> Result<Transport, String> {
        let Some(tls) = &self.tls else { return Ok(Transport::plain(stream)) };
        let result = match timeout(AUTHENTICATION_TIMEOUT, Box::pin(tls.connect(stream, &address.host))).await {
            Ok(result) => result.map_err(|error| error.to_string()),
            Err(_) => Err(format!("timed out after {AUTHENTICATION_TIMEOUT:?}")),
        };
        result.inspect_err(|cause| self.log_failure(address, cause))
    }

    pub(super) fn log_failure(&self, address: &PeerAddress, cause: &str) {
        let limiter = self.failure_log.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(attempts) = limiter.record_for((address.host.clone(), address.port), 1, now().as_duration()) {
            warn!(host = address.host, port = address.port, attempts, "failed to authenticate with a node: {cause}");
        }
    }
}
