//! The HTTP client of the S3, GCS and Azure stores, and of their credential providers.
//!
//! The module `trust` verifies the certificates of servers, and `proxy` decides which requests go through a proxy.

pub(crate) mod proxy;
mod trust;

use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use hyper::body::Body;
use hyper::header::PROXY_AUTHORIZATION;
use hyper::rt::{Read, ReadBufCursor, Write};
use hyper::{Request, Uri};
use hyper_rustls::{HttpsConnector, MaybeHttpsStream};
use hyper_util::client::legacy::connect::proxy::Tunnel;
use hyper_util::client::legacy::connect::{self, Connected};
use hyper_util::client::legacy::{Client, ResponseFuture};
use hyper_util::client::proxy::matcher::Intercept;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use rustls::ClientConfig;
use rustls::client::Resumption;
use sakia_io::Resolver;
use sakia_io::limits::CONNECTION_ATTEMPT_DELAY;
use sakia_remote::limits::{CONNECT_TIMEOUT, CONNECTION_IDLE_MAX};
use tokio::net::TcpStream;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tower_service::Service;

pub(crate) use self::trust::TrustStore;
use self::trust::Verifier;
use crate::classify::error_chain;

/// The maximum number of connections per client that have outlived their requests. Further ones are closed.
const SPARE_CONNECTIONS_MAX: usize = 16;

/// How long new connections stay with an address that works, after another one has not accepted a connection.
const ROTATION_PAUSE: Duration = Duration::from_mins(1);

/// A pool of connections, which clones share.
#[derive(Debug)]
pub(crate) struct HttpsClient<B>(Client<TimeoutConnector, B>);

impl<B> Clone for HttpsClient<B> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<B: Body<Data: Send, Error: Into<ConnectError>> + Send + Unpin + 'static> HttpsClient<B> {
    pub(crate) fn request(&self, mut request: Request<B>) -> ResponseFuture {
        // A tunnel is authorized when it is opened. The store at its end must not see the proxy's password.
        if !is_https(request.uri())
            && let Ok(Some(proxy)) = proxy::select(request.uri())
            && let Some(authorization) = proxy.basic_auth()
        {
            request.headers_mut().insert(PROXY_AUTHORIZATION, authorization.clone());
        }
        self.0.request(request)
    }
}

fn is_https(uri: &Uri) -> bool {
    uri.scheme_str() == Some("https")
}

/// Returns a client for `http://` and `https://` URLs, with a connection pool of its own.
///
/// The caller applies `request_timeout`. The client needs it only to decide how long a request waits for a connection.
pub(crate) fn client<B: Body<Data: Send> + Send>(request_timeout: Duration, trust: Arc<TrustStore>) -> HttpsClient<B> {
    let provider = sakia_crypto::provider();
    let verifier = Verifier { trust, algorithms: provider.signature_verification_algorithms };
    let mut tls = ClientConfig::builder_with_provider(Arc::new(provider))
        .with_safe_default_protocol_versions()
        .expect("the provider has cipher suites for the default versions")
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier))
        .with_no_client_auth();
    // A resumed session is not verified again, so it would outlast the removal of its CA.
    tls.resumption = Resumption::disabled();
    let pool = Client::builder(TokioExecutor::new())
        .pool_timer(TokioTimer::new())
        .pool_idle_timeout(CONNECTION_IDLE_MAX)
        .build(TimeoutConnector::new(tls, request_timeout));
    HttpsClient(pool)
}

type Connection = MaybeHttpsStream<Socket>;
type ConnectError = Box<dyn std::error::Error + Send + Sync>;
type Connecting = Pin<Box<dyn Future<Output = Result<Connection, ConnectError>> + Send>>;

/// Opens the connections of a client, and lets slow handshakes finish after their requests have failed.
///
/// A request that times out closes its connection. If the handshakes took most of its time, every retry would therefore
/// fail in the same way. Instead, a request waits for at most half of its timeout, and a later one gets the connection.
#[derive(Clone, Debug)]
struct TimeoutConnector {
    tls: Arc<ClientConfig>,
    /// How long a request waits for the TCP and TLS handshakes. It does not include the DNS lookup.
    wait: Duration,
    spares: Arc<Mutex<Vec<SpareConnection>>>,
    /// A connection holds a permit from the failure of its request until another request takes it.
    spare_permits: Arc<Semaphore>,
    rotation: Arc<Mutex<AddressRotation>>,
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
            rotation: Arc::default(),
        }
    }

    async fn connect(self, origin: Uri) -> Result<Connection, ConnectError> {
        if let Some(connection) = self.take_spare(&origin) {
            return Ok(connection);
        }
        let Some(proxy) = proxy::select(&origin)? else { return self.open(origin, None).await };
        let outcome = self.open(origin, Some(&proxy)).await;
        outcome.map_err(|error| format!("through the proxy {}: {}", proxy.uri(), error_chain(&*error)).into())
    }

    async fn open(self, origin: Uri, proxy: Option<&Intercept>) -> Result<Connection, ConnectError> {
        let next_hop = proxy.map_or(&origin, Intercept::uri);
        let host = proxy::host_of(next_hop);
        let port = next_hop.port_u16().unwrap_or(if is_https(next_hop) { 443 } else { 80 });
        let resolution = Resolver::system().resolve(host, port, sleep).await;
        let addresses = resolution.map_err(|error| format!("dns error: {error}"))?.addresses;
        let sockets = TcpConnector {
            host: host.to_owned(),
            addresses,
            rotation: Arc::clone(&self.rotation),
            is_forwarded: proxy.is_some() && !is_https(&origin),
        };
        let tls = Arc::clone(&self.tls);
        let mut connecting = match proxy {
            Some(proxy) if is_https(&origin) => {
                let mut tunnel = Tunnel::new(proxy.uri().clone(), sockets);
                if let Some(authorization) = proxy.basic_auth() {
                    tunnel = tunnel.with_auth(authorization.clone());
                }
                HttpsConnector::from((tunnel, tls)).call(origin.clone())
            }
            _ => HttpsConnector::from((sockets, tls)).call(origin.clone()),
        };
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
    rotation: Arc<Mutex<AddressRotation>>,
    is_forwarded: bool,
}

impl Service<Uri> for TcpConnector {
    type Response = Socket;
    type Error = String;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, String>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), String>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        let connecting = self.clone().connect();
        Box::pin(async { connecting.await.map_err(|error| format!("tcp connect error: {error}")) })
    }
}

impl TcpConnector {
    /// Tries the addresses as [`sakia_io::Stream::connect`] does. The client of hyper would abandon each of them after
    /// its share of the timeout, which is less than a slow round trip for the eight addresses of S3.
    async fn connect(mut self) -> io::Result<Socket> {
        self.rotation.lock().unwrap_or_else(PoisonError::into_inner).apply(&mut self.addresses, Instant::now());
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
                        self.rotation.lock().unwrap_or_else(PoisonError::into_inner).pause(Instant::now());
                    }
                    stream.set_nodelay(true)?;
                    return Ok(Socket { stream: TokioIo::new(stream), is_forwarded: self.is_forwarded });
                }
                Err(error) => failure = error,
            }
        }
    }
}

/// Spreads the connections of a client over the addresses of its host.
///
/// A hedge never shares the connection of the slow request, so it is then likely to reach another server as well. The
/// system's resolver sorts the addresses, and may put the same one first every time.
#[derive(Debug, Default)]
struct AddressRotation {
    connections: usize,
    paused_until: Option<Instant>,
}

impl AddressRotation {
    /// Moves the next address to the front. It has the family of the first one, because the other may have no route.
    fn apply(&mut self, addresses: &mut [SocketAddr], now: Instant) {
        if self.paused_until.is_some_and(|end| now < end) {
            return;
        }
        let has_first_family = |&index: &usize| addresses[index].is_ipv4() == addresses[0].is_ipv4();
        let candidates: Vec<usize> = (0..addresses.len()).filter(has_first_family).collect();
        addresses[..=candidates[self.connections % candidates.len()]].rotate_right(1);
        self.connections += 1;
    }

    /// Keeps the resolver's order for a while, so that a dead address does not delay a share of all connections.
    fn pause(&mut self, now: Instant) {
        self.paused_until = Some(now + ROTATION_PAUSE);
    }
}

/// A TCP connection to a store or to a proxy.
#[derive(Debug)]
struct Socket {
    stream: TokioIo<TcpStream>,
    /// Whether a proxy forwards the requests, which must then contain the whole URL. This is false for a tunnel.
    is_forwarded: bool,
}

impl connect::Connection for Socket {
    fn connected(&self) -> Connected {
        self.stream.connected().proxy(self.is_forwarded)
    }
}

impl Read for Socket {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: ReadBufCursor<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl Write for Socket {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use rustls::RootCertStore;
    use tokio::net::{TcpListener, TcpSocket};

    use super::*;

    #[test]
    fn rotation_stays_within_the_first_address_family_and_resumes_after_a_pause() {
        let resolved: [SocketAddr; 4] =
            ["1.0.0.1:1", "[1::]:2", "1.0.0.2:3", "1.0.0.3:4"].map(|it| it.parse().unwrap());
        let ports = |rotation: &mut AddressRotation, now| {
            let mut addresses = resolved;
            rotation.apply(&mut addresses, now);
            addresses.map(|address| address.port())
        };
        let mut rotation = AddressRotation::default();
        let now = Instant::now();
        for expected in [[1, 2, 3, 4], [3, 1, 2, 4], [4, 1, 2, 3], [1, 2, 3, 4]] {
            assert_eq!(ports(&mut rotation, now), expected);
        }
        rotation.pause(now);
        assert_eq!(ports(&mut rotation, now), [1, 2, 3, 4]);
        assert_eq!(ports(&mut rotation, now + ROTATION_PAUSE), [3, 1, 2, 4]);
    }

    #[test]
    fn connections_alternate_between_addresses_until_one_fails() {
        let test = async {
            let first = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let second = TcpListener::bind("127.0.0.2:0").await.unwrap();
            let addresses = vec![first.local_addr().unwrap(), second.local_addr().unwrap()];
            let connector =
                TcpConnector { host: "store".to_owned(), addresses, rotation: Arc::default(), is_forwarded: false };
            let next_peer = async || connector.clone().connect().await.unwrap().stream.inner().peer_addr().unwrap();
            for index in [0, 1, 0] {
                assert_eq!(next_peer().await, connector.addresses[index]);
            }
            drop(second);
            assert_eq!(next_peer().await, connector.addresses[0]);
            assert!(connector.rotation.lock().unwrap().paused_until.is_some());
        };
        tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(test);
    }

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
