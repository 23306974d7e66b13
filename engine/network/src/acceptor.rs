//! Accepts connections, enforces the connection limit and serves each connection in its own task.

use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use sakia_io::{Listener, Stream, TaskPriority, sleep, spawn};
use tracing::warn;

use crate::close_log::CloseLog;
use crate::connection::{Connection, ConnectionLimits, ListenerInfo, RequestHandler, serve};
use crate::metrics::ConnectionMetrics;
use crate::request_memory::RequestMemory;

/// The delay after a failed accept, which keeps a persistent error from occupying the shard.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(20);

/// The limits and the process-wide state of an [`Acceptor`].
pub struct AcceptorConfig {
    /// The limits of each connection.
    pub limits: ConnectionLimits,
    /// The memory budget for the requests of all shards.
    pub request_memory: RequestMemory,
    /// Returns the current limit. New connections are closed while `open_connections` is at or above it.
    pub max_connections: Box<dyn Fn() -> usize>,
    /// The number of open connections on all shards.
    pub open_connections: Arc<AtomicUsize>,
    /// The ID of the next connection on any shard. A later connection always has a greater ID.
    pub next_connection_id: Arc<AtomicU64>,
    /// The connection metrics, if the process exports them.
    pub metrics: Option<ConnectionMetrics>,
}

/// Serves the listeners of one shard with one request handler.
pub struct Acceptor<H> {
    handler: Rc<H>,
    config: AcceptorConfig,
    close_log: Rc<CloseLog>,
}

impl<H: RequestHandler> Acceptor<H> {
    /// Creates an acceptor. Spawn [`Self::run`] for each listener.
    #[must_use]
    pub fn new(handler: Rc<H>, config: AcceptorConfig) -> Rc<Self> {
        Rc::new(Self { handler, config, close_log: Rc::default() })
    }

    /// Accepts connections until the future is dropped. Dropping it does not close the connections that are open.
    pub async fn run(self: Rc<Self>, listener: Listener, info: ListenerInfo) {
        let info = Rc::new(info);
        loop {
            match listener.accept().await {
                Ok((stream, _)) => self.admit(stream, info.clone()),
                Err(error) => {
                    warn!(address = %listener.local_addr(), %error, "failed to accept a connection");
                    sleep(ACCEPT_BACKOFF).await;
                }
            }
        }
    }

    /// Spawns a task for the connection, or closes it if the connection limit is reached.
    fn admit(self: &Rc<Self>, stream: Stream, listener: Rc<ListenerInfo>) {
        let config = &self.config;
        if config.open_connections.fetch_add(1, Ordering::Relaxed) >= (config.max_connections)() {
            config.open_connections.fetch_sub(1, Ordering::Relaxed);
            self.close_log.warn(stream.peer(), "the connection limit (max.connections on a broker) is reached");
            return;
        }
        if let Some(metrics) = &config.metrics {
            metrics.record_opened();
        }
        let connection_id = config.next_connection_id.fetch_add(1, Ordering::Relaxed);
        let acceptor = self.clone();
        spawn(TaskPriority::Foreground, async move {
            let Self { handler, config, close_log } = &*acceptor;
            let connection = Connection::new(stream, listener, connection_id, config.limits);
            serve(connection, handler, &config.request_memory, close_log).await;
            config.open_connections.fetch_sub(1, Ordering::Relaxed);
            if let Some(metrics) = &config.metrics {
                metrics.record_closed();
            }
        })
        .detach();
    }
}
