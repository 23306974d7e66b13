//! The HTTP client of the S3, GCS and Azure stores, and of their credential providers.
//!
//! It trusts the CAs of the operating system, or those in `SSL_CERT_FILE` and `SSL_CERT_DIR`. A thread reads them
//! again periodically, so a running broker follows a rotated CA bundle.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use hyper::Uri;
use hyper::body::Body;
use hyper_rustls::{HttpsConnector, MaybeHttpsStream};
use hyper_util::client::legacy::Client;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{Resumption, verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use sakia_io::Resolver;
use sakia_io::limits::CONNECTION_ATTEMPT_DELAY;
use sakia_remote::limits::{CONNECT_TIMEOUT, CONNECTION_IDLE_MAX};
use tokio::net::TcpStream;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tower_service::Service;
use tracing::{info, warn};

/// The time between two reads of the trusted certificates.
const RELOAD_INTERVAL: Duration = Duration::from_secs(10);

/// The maximum number of connections per client that have outlived their requests. Further ones are closed.
const SPARE_CONNECTIONS_MAX: usize = 16;

/// The trusted certificates, which all store threads share. They are first read for the first TLS handshake.
static TRUST: LazyLock<Mutex<Trust>> = LazyLock::new(|| {
    let mut trust = Trust { certificates: Vec::new(), roots: Arc::new(RootCertStore::empty()) };
    trust.update(rustls_native_certs::load_native_certs());
    if let Err(error) = std::thread::Builder::new().name("store-trust".to_owned()).spawn(Trust::run_reload_loop) {
        warn!(%error, "failed to start the thread that reloads the system's CA certificates");
    }
    Mutex::new(trust)
});

pub(crate) type HttpsClient<B> = Client<TimeoutConnector, B>;

/// Returns a client for `http://` and `https://` URLs, with a connection pool of its own.
///
/// The caller applies `request_timeout`. The client needs it only to decide how long a request waits for a connection.
pub(crate) fn client<B: Body<Data: Send> + Send>(request_timeout: Duration) -> HttpsClient<B> {
    let provider = sakia_crypto::provider();
    let verifier = SystemVerifier { algorithms: provider.signature_verification_algorithms };
    let mut tls = ClientConfig::builder_with_provider(Arc::new(provider))
        .with_safe_default_protocol_versions()
        .expect("the provider has cipher suites for the default versions")
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier))
        .with_no_client_auth();
    // A resumed session is not verified again, so it would outlast the removal of its CA.
    tls.resumption = Resumption::disabled();
    // Idle connections are closed before the store closes them, which is after about 20 s.
    Client::builder(TokioExecutor::new())
        .pool_timer(TokioTimer::new())
        .pool_idle_timeout(CONNECTION_IDLE_MAX)
        .build(TimeoutConnector::new(tls, request_timeout))
}

type Connection = MaybeHttpsStream<TokioIo<TcpStream>>;
type ConnectError = Box<dyn std::error::Error + Send + Sync>;
type Connecting = Pin<Box<dyn Future<Output = Result<Connection, ConnectError>> + Send>>;

/// Opens the connections of a client, and lets slow handshakes finish after their requests have failed.
///
/// A request that times out closes its connection. If the handshakes took most of its time, every retry would therefore
/// fail in the same way. Instead, a request waits for at most half of its timeout, and a later one gets the connection.
#[derive(Clone, Debug)]
pub(crate) struct TimeoutConnector {
    tls: Arc<ClientConfig>,
    /// How long a request waits for the TCP and TLS handshakes. It does not include the DNS lookup.
    wait: Duration,
    spares: Arc<Mutex<Vec<SpareConnection>>>,
    /// A connection holds a permit from the failure of its request until another request takes it.
    spare_permits: Arc<Semaphore>,
}

/// A connection that was established too late for the request that opened it.
#[derive(Debug)]
struct SpareConnection {
    /// The scheme, host and port.
    origin: Uri,
    connection: Connection,
    expires_at: Instant,
    _permit: OwnedSemaphorePermit,
}

impl TimeoutConnector {
    fn new(tls: ClientConfig, request_timeout: Duration) -> Self {
        Self {
            tls: Arc::new(tls),
            wait: CONNECT_TIMEOUT.min(request_timeout / 2),
            spares: Arc::default(),
            spare_permits: Arc::new(Semaphore::new(SPARE_CONNECTIONS_MAX)),
        }
    }

    async fn connect(self, origin: Uri) -> Result<Connection, ConnectError> {
        if let Some(connection) = self.take_spare(&origin) {
            return Ok(connection);
        }
        let host = origin.host().unwrap_or_default().trim_matches(['[', ']']);
        let port = origin.port_u16().unwrap_or(if origin.scheme_str() == Some("https") { 443 } else { 80 });
        let resolution = Resolver::system().resolve(host, port, sleep).await;
        let addresses = resolution.map_err(|error| format!("dns error: {error}"))?.addresses;
        let sockets = TcpConnector { host: host.to_owned(), addresses };
        let mut connecting = HttpsConnector::from((sockets, Arc::clone(&self.tls))).call(origin.clone());
        if let Ok(outcome) = timeout(self.wait, &mut connecting).await {
            return outcome;
        }
        if let Ok(permit) = Arc::clone(&self.spare_permits).try_acquire_owned() {
            tokio::spawn(self.clone().keep_as_spare(origin, connecting, permit));
        }
        Err(format!("connect timeout after {:?}", self.wait).into())
    }

    async fn keep_as_spare(self, origin: Uri, connecting: Connecting, permit: OwnedSemaphorePermit) {
        let Ok(Ok(connection)) = timeout(CONNECT_TIMEOUT, connecting).await else { return };
        let expires_at = Instant::now() + CONNECTION_IDLE_MAX;
        self.lock_spares().push(SpareConnection { origin, connection, expires_at, _permit: permit });
        sleep(CONNECTION_IDLE_MAX).await;
        self.lock_spares().retain(|spare| spare.expires_at > expires_at);
    }

    fn take_spare(&self, origin: &Uri) -> Option<Connection> {
        let mut spares = self.lock_spares();
        let newest = spares.iter().rposition(|spare| spare.origin == *origin)?;
        Some(spares.remove(newest).connection)
    }

    fn lock_spares(&self) -> MutexGuard<'_, Vec<SpareConnection>> {
        self.spares.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Service<Uri> for TimeoutConnector {
    type Response = Connection;
    type Error = ConnectError;
    type Future = Connecting;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), ConnectError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, origin: Uri) -> Connecting {
        Box::pin(self.clone().connect(origin))
    }
}

/// Opens the TCP connection to a host that has been resolved already.
#[derive(Clone)]
struct TcpConnector {
    host: String,
    addresses: Vec<SocketAddr>,
}

impl Service<Uri> for TcpConnector {
    type Response = TokioIo<TcpStream>;
    type Error = String;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, String>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), String>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        let connecting = self.clone().connect();
        Box::pin(async { connecting.await.map(TokioIo::new).map_err(|error| format!("tcp connect error: {error}")) })
    }
}

impl TcpConnector {
    /// Tries the addresses as [`sakia_io::Stream::connect`] does. The client of hyper would abandon each of them after
    /// its share of the timeout, which is less than a slow round trip for the eight addresses of S3.
    async fn connect(self) -> io::Result<TcpStream> {
        let mut untried = self.addresses.iter();
        let mut attempts = JoinSet::new();
        let mut failure = io::Error::from(io::ErrorKind::AddrNotAvailable);
        loop {
            if let Some(&address) = untried.next() {
                attempts.spawn(TcpStream::connect(address));
            }
            let Ok(finished) = timeout(CONNECTION_ATTEMPT_DELAY, attempts.join_next()).await else { continue };
            let Some(attempt) = finished else { return Err(failure) };
            match attempt? {
                Ok(stream) => {
                    let peer = stream.peer_addr()?.ip();
                    if peer != self.addresses[0].ip() {
                        Resolver::system().prefer(&self.host, peer);
                    }
                    stream.set_nodelay(true)?;
                    return Ok(stream);
                }
                Err(error) => failure = error,
            }
        }
    }
}

struct Trust {
    /// The certificates as they were last read, including the unusable ones.
    certificates: Vec<CertificateDer<'static>>,
    roots: Arc<RootCertStore>,
}

impl Trust {
    fn lock() -> MutexGuard<'static, Self> {
        TRUST.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn run_reload_loop() {
        loop {
            std::thread::sleep(RELOAD_INTERVAL);
            let loaded = rustls_native_certs::load_native_certs();
            Self::lock().update(loaded);
        }
    }

    /// Replaces the roots, unless nothing could be read, as happens while a file is being replaced.
    fn update(&mut self, loaded: rustls_native_certs::CertificateResult) {
        if !loaded.certs.is_empty() && loaded.certs == self.certificates {
            return;
        }
        for error in &loaded.errors {
            warn!(%error, "skipped a part of the system's CA certificates");
        }
        let mut roots = RootCertStore::empty();
        for certificate in &loaded.certs {
            if let Err(error) = roots.add(certificate.clone()) {
                warn!(%error, "skipped one of the system's CA certificates");
            }
        }
        if roots.is_empty() {
            return;
        }
        if !self.roots.is_empty() {
            let removed = self.certificates.iter().filter(|it| !loaded.certs.contains(it)).count();
            info!(trusted = roots.len(), removed, "reloaded the system's CA certificates for object stores");
        }
        self.certificates = loaded.certs;
        self.roots = Arc::new(roots);
    }
}

/// Applies the checks of rustls with the current roots.
#[derive(Debug)]
struct SystemVerifier {
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for SystemVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let roots = Arc::clone(&Trust::lock().roots);
        if roots.is_empty() {
            return Err(Error::General("no CA is trusted; install ca-certificates or set SSL_CERT_FILE".to_owned()));
        }
        let leaf = ParsedCertificate::try_from(end_entity)?;
        verify_server_cert_signed_by_trust_anchor(&leaf, &roots, intermediates, now, self.algorithms.all)?;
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

#[cfg(test)]
mod tests {
    use tokio::net::TcpSocket;

    use super::*;

    #[test]
    fn retry_gets_a_connection_whose_handshake_has_outlasted_its_request() {
        const WAIT: Duration = Duration::from_millis(100);
        let test = async {
            let socket = TcpSocket::new_v4().unwrap();
            socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
            let listener = socket.listen(1).unwrap();
            let address = listener.local_addr().unwrap();
            // The kernel drops a SYN while the listener's queue is full, and the client repeats it after a second.
            let queued = [TcpStream::connect(address).await.unwrap(), TcpStream::connect(address).await.unwrap()];
            let tls = ClientConfig::builder_with_provider(Arc::new(sakia_crypto::provider()))
                .with_safe_default_protocol_versions()
                .unwrap()
                .with_root_certificates(RootCertStore::empty())
                .with_no_client_auth();
            let mut connector = TimeoutConnector::new(tls, 2 * WAIT);
            let origin: Uri = format!("http://{address}").parse().unwrap();
            let error = connector.call(origin.clone()).await.unwrap_err();
            assert_eq!(error.to_string(), "connect timeout after 100ms");

            for _ in &queued {
                listener.accept().await.unwrap();
            }
            let _accepted = listener.accept().await.unwrap();
            while connector.lock_spares().is_empty() {
                sleep(WAIT / 10).await;
            }
            drop(listener);
            let other_origin = format!("https://{address}").parse().unwrap();
            assert!(connector.call(other_origin).await.is_err());
            assert!(connector.call(origin.clone()).await.is_ok());
            assert!(connector.call(origin).await.is_err());
            assert_eq!(connector.spare_permits.available_permits(), SPARE_CONNECTIONS_MAX);
        };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async { timeout(Duration::from_secs(30), test).await.unwrap() });
    }
}
