//! An S3-compatible server for development and tests, embedded in `sakia dev`.
//!
//! Objects are stored as files and survive a restart. Readers never see a partial object, and exactly one of several
//! concurrent PUTs with `If-None-Match: *` succeeds. Latency, limits and routine faults follow a [`StoreProfile`].
//!
//! - `http` handles each request and injects the faults from `fault`.
//! - `ledger` counts requests, so that tests can check a broker's own metrics against it.
//! - `express` authenticates requests to S3 Express buckets.
//! - `s3` implements the S3 operations on top of `disk`, which names files with `sakia_store::path`.

mod disk;
mod express;
mod fault;
mod http;
mod ledger;
mod s3;

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::num::NonZero;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use hyper::header::{CONNECTION, HeaderValue};
use hyper_util::rt::{TokioIo, TokioTimer};
use sakia_remote::profile::StoreProfile;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::oneshot;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::ServerConfig;

use crate::disk::Disk;
use crate::http::RequestHandler;

/// The maximum number of threads that serve connections. There is at most one per CPU.
const WORKERS_MAX: usize = 8;

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone, Debug)]
pub struct BucketConfig {
    /// The directory that holds the objects. It is created if it does not exist.
    pub data: PathBuf,
    /// The address to listen on. Port 0 selects a free port.
    pub listen: SocketAddr,
    /// Makes the server speak HTTPS instead of HTTP.
    pub tls: Option<Arc<ServerConfig>>,
    /// The buckets to create at startup.
    pub buckets: Vec<String>,
    /// The access key that requests must be signed with.
    pub access_key: String,
    pub secret_key: String,
    /// The store to imitate. A request takes at least the latency that is drawn from it.
    pub profile: StoreProfile,
    /// The lifetime of an S3 Express session. Buckets whose names end in `--x-s3` behave as S3 Express directory
    /// buckets.
    pub session_duration: Duration,
}

impl BucketConfig {
    /// Returns the defaults of `sakia bucket`: `127.0.0.1:9000`, bucket `sakia-wal`, credentials `sakia` /
    /// `sakia-secret`, and an ideal store with latencies of 5 ms per PUT and 4 ms per GET.
    pub fn new(data: PathBuf) -> Self {
        Self {
            data,
            listen: SocketAddr::from(([127, 0, 0, 1], 9000)),
            tls: None,
            buckets: vec!["sakia-wal".to_owned()],
            access_key: "sakia".to_owned(),
            secret_key: "sakia-secret".to_owned(),
            profile: StoreProfile::IDEAL,
            session_duration: Duration::from_mins(5),
        }
    }
}

#[derive(Debug, thiserror::Error)]
pub enum BucketError {
    #[error("bucket cannot listen on {address}: {error}; is another one running?")]
    Listen { address: SocketAddr, error: io::Error },
    #[error("bucket cannot use its data directory {}: {error}", dir.display())]
    Data { dir: PathBuf, error: io::Error },
    #[error("bucket cannot start its runtime: {0}")]
    Runtime(io::Error),
}

/// Starts a server on a background thread. It runs until the returned handle is dropped.
///
/// # Errors
/// [`BucketError::Listen`] if the address cannot be bound, [`BucketError::Data`] if the data directory cannot be
/// opened, or [`BucketError::Runtime`] if a runtime or a thread cannot be started.
pub fn start(config: BucketConfig) -> Result<RunningBucket, BucketError> {
    // Indexing a large directory takes seconds, during which the port must not accept connections.
    let disk = Disk::open(&config.data, &config.buckets);
    let disk = disk.map_err(|error| BucketError::Data { dir: config.data.clone(), error })?;
    let listen = |error| BucketError::Listen { address: config.listen, error };
    let listener = std::net::TcpListener::bind(config.listen).map_err(listen)?;
    listener.set_nonblocking(true).map_err(listen)?;
    let address = listener.local_addr().map_err(listen)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(BucketError::Runtime)?;
    let count = std::thread::available_parallelism().map_or(1, NonZero::get).min(WORKERS_MAX);
    let workers = (0..count).map(Worker::start).collect::<io::Result<_>>().map_err(BucketError::Runtime)?;
    let handler = Arc::new(RequestHandler::new(&config, disk));
    let thread =
        StoppableThread::spawn("bucket".to_owned(), move |stop| serve(listener, runtime, workers, handler, stop));
    Ok(RunningBucket { address, _thread: thread.map_err(BucketError::Runtime)? })
}

/// A handle to a bucket server on a background thread. Dropping it stops the server.
#[derive(Debug)]
pub struct RunningBucket {
    address: SocketAddr,
    _thread: StoppableThread,
}

impl RunningBucket {
    pub fn address(&self) -> SocketAddr {
        self.address
    }
}

/// A thread that is signalled to stop and then joined when this value is dropped.
#[derive(Debug)]
struct StoppableThread {
    stop: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl StoppableThread {
    fn spawn(name: String, run: impl FnOnce(oneshot::Receiver<()>) + Send + 'static) -> io::Result<Self> {
        let (stop, stopped) = oneshot::channel();
        let thread = std::thread::Builder::new().name(name).spawn(move || run(stopped))?;
        Ok(Self { stop: Some(stop), thread: Some(thread) })
    }
}

impl Drop for StoppableThread {
    fn drop(&mut self) {
        // The send fails only if the thread has already stopped.
        let _ = self.stop.take().map(|stop| stop.send(()));
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

/// A thread that serves connections. Dropping it closes them and joins the thread.
struct Worker {
    runtime: tokio::runtime::Handle,
    _thread: StoppableThread,
}

impl Worker {
    fn start(number: usize) -> io::Result<Self> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let handle = runtime.handle().clone();
        let thread = StoppableThread::spawn(format!("bucket-{number}"), move |stop| drop(runtime.block_on(stop)))?;
        Ok(Self { runtime: handle, _thread: thread })
    }
}

/// Serves until `stop` fires, then drops all open connections.
fn serve(
    listener: std::net::TcpListener,
    runtime: tokio::runtime::Runtime,
    workers: Vec<Worker>,
    handler: Arc<RequestHandler>,
    stop: oneshot::Receiver<()>,
) {
    let runtimes = workers.iter().map(|worker| worker.runtime.clone()).collect();
    runtime.block_on(async move {
        let listener =
            tokio::net::TcpListener::from_std(listener).expect("called inside a Tokio runtime with I/O enabled");
        tokio::spawn(accept(listener, runtimes, handler));
        // This also completes if the sender is dropped.
        let _ = stop.await;
    });
    drop((runtime, workers));
}

/// Accepts connections and assigns them to the workers in turn.
async fn accept(listener: tokio::net::TcpListener, workers: Vec<tokio::runtime::Handle>, handler: Arc<RequestHandler>) {
    for worker in workers.iter().cycle() {
        let stream = match listener.accept().await.and_then(|(stream, _)| stream.into_std()) {
            Ok(stream) => stream,
            Err(error) => {
                tracing::warn!(%error, "bucket server failed to accept a connection");
                tokio::time::sleep(Duration::from_millis(100)).await;
                continue;
            }
        };
        // Disable Nagle's algorithm, so that small responses are not delayed.
        let _ = stream.set_nodelay(true);
        worker.spawn(serve_connection(stream, Arc::clone(&handler)));
    }
}

/// Serves one connection until the client or the store's profile closes it.
async fn serve_connection(stream: std::net::TcpStream, handler: Arc<RequestHandler>) {
    let stream = match tokio::net::TcpStream::from_std(stream) {
        Ok(stream) => stream,
        Err(error) => return tracing::warn!(%error, "bucket server failed to register a connection"),
    };
    let Some(tls) = handler.tls.clone() else { return serve_requests(stream, handler).await };
    let handshake = tokio::time::timeout(HANDSHAKE_TIMEOUT, TlsAcceptor::from(tls).accept(stream));
    match handshake.await.unwrap_or_else(|elapsed| Err(elapsed.into())) {
        Ok(stream) => serve_requests(stream, handler).await,
        Err(error) => tracing::debug!(%error, "TLS handshake with the bucket server failed"),
    }
}

async fn serve_requests(stream: impl AsyncRead + AsyncWrite + Unpin, handler: Arc<RequestHandler>) {
    let faults = handler.profile.faults;
    let requests = AtomicU64::new(0);
    let service = hyper::service::service_fn(|request| {
        let number = 1 + requests.fetch_add(1, Ordering::Relaxed);
        let response = RequestHandler::handle(Arc::clone(&handler), request);
        async move {
            let mut response = response.await;
            if faults.is_some_and(|faults| number >= faults.requests_per_connection) {
                response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
            }
            Ok::<_, Infallible>(response)
        }
    });
    let mut server = hyper::server::conn::http1::Builder::new();
    server.timer(TokioTimer::new()).header_read_timeout(faults.map(|faults| faults.idle_timeout));
    if let Err(error) = server.serve_connection(TokioIo::new(stream), service).await {
        tracing::debug!(%error, "bucket connection ended");
    }
}
