//! The read-only web console, which is a client of a cluster. See docs/design/console.md.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `config` | The settings, from Kafka's client properties. |
//! | `router` | Decides who may see pages, and dispatches a request to a page, an asset or the login. |
//! | `auth` | Logins, sessions, and the check against forms from other sites. |
//! | `user`, `brokers`, `cached` | The connections of each user, and the expensive responses that are reused. |
//! | `pages` | One module per page. It gathers data through a `context` and returns the view of a template. |
//! | `context`, `list` | What a page knows: its query, its user and the `metadata`. |
//! | `groups`, `records` | The requests behind the pages of groups and the record browser. |
//! | `sampler` | The history of metrics and lag. |
//! | `command` | The `sakia` commands that pages suggest, quoted for a shell. |
//! | `templates`, `chart`, `assets` | Rendering, escaping, and the static files. |
//!
//! The console has no authorizer. A page sends its requests with the credentials of its user, and shows what the
//! brokers return. [`sakia_admin`] turns that into verdicts, advice, numbers and charts.

mod assets;
mod auth;
mod brokers;
mod cached;
mod chart;
mod config;
mod context;
mod groups;
mod list;
mod metadata;
mod page;
mod pages;
mod records;
mod response;
mod router;
mod sampler;
mod templates;
mod user;

use std::io;
use std::net::SocketAddr;
use std::rc::Rc;

use sakia_admin::advice::Level;
use sakia_admin::format;
use sakia_io::sync::join::{join, join_all};
use sakia_io::{Listener, TaskPriority, spawn};
use sakia_metrics::Registry;
use sakia_network::http::server::{self, HttpServerConfig};
use sakia_network::node_security::{NodeSecurity, NodeSecurityError};
use sakia_security::config::SecurityConfig;

use brokers::BrokerError;
pub use config::{ConsoleConfig, ConsoleConfigError, LISTEN_KEY};
use context::{PageContext, Services};
use list::{ListQuery, Pagination};
use page::{Page, PageError};
use router::Router;

/// The number of connections that browsers keep open. Each browser opens up to six. A further connection is served and
/// then closed.
const CONNECTIONS_MAX: usize = 512;

#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error(transparent)]
    Security(#[from] NodeSecurityError),
    #[error("failed to listen on {address}: {source}; choose another address with --listen")]
    Listen { address: SocketAddr, source: io::Error },
}

/// Starts the console in background tasks of the current shard, and returns its URL. No broker needs to be running.
///
/// # Errors
/// Fails if a keystore, a truststore or the console's own token cannot be loaded, or if the address is in use.
pub async fn start(config: ConsoleConfig) -> Result<String, StartError> {
    let stores =
        SecurityConfig { inter_broker: config.client.clone(), http: config.http.clone(), ..Default::default() };
    let security = NodeSecurity::load(&stores, &Registry::new()).await?;
    let address = config.address;
    let listener = Listener::bind(address).map_err(|source| StartError::Listen { address, source })?;
    let scheme = if config.http.tls.is_some() { "https" } else { "http" };
    let url = format!("{scheme}://{}/", listener.local_addr());
    let http = HttpServerConfig {
        tls: security.http(),
        token: security.http_token(),
        allowed_hosts: config.allowed_hosts.clone(),
        key_prefix: config::PREFIX,
        connections_max: CONNECTIONS_MAX,
    };
    let services = Rc::new(Services::new(config, security.inter_broker().clone()));
    if let Some(task) = security.watch_stores() {
        task.detach();
    }
    spawn(TaskPriority::Background, sampler::run_metrics_sampling_loop(services.clone())).detach();
    spawn(TaskPriority::Background, sampler::run_lag_sampling_loop(services.clone())).detach();
    server::serve(listener, http, Box::new(Router::new(services)));
    Ok(url)
}
