//! The read-only web console that every node serves on its HTTP port. See docs/design/console.md.
//!
//! The HTTP server of the node passes each request to [`Console::handle`], which runs on the control thread.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `router` | Decides who may see what, and dispatches a request to a page, an asset or the login. |
//! | `auth` | Credentials, sessions, and the checks against requests from other sites. |
//! | `pages` | One module per page. It gathers data through a `context` and returns the view of a template. |
//! | `context`, `list` | What a page knows: its query, the metadata image, the user's permissions and the brokers. |
//! | `brokers` | Sends requests to brokers in the name of the user. |
//! | `cluster_metrics`, `chart` | Merges the metrics and the histories of the brokers, and draws them. |
//! | `topology`, `health` | Summarizes the metadata image, and judges the health of the cluster. |
//! | `partition_health`, `replicas`, `groups`, `records` | What several pages gather about topics and groups. |
//! | `advice` | The rules that find costly settings and name their fixes. |
//! | `templates`, `format`, `assets` | Rendering, escaping, and the static files. |
//!
//! A page reads the topology from the node's own metadata image and filters it with the node's authorizer. It gets
//! everything else from the brokers, which authorize each request as if the user had sent it.

mod advice;
mod assets;
mod auth;
mod brokers;
mod chart;
mod cluster_metrics;
mod context;
mod format;
mod groups;
mod health;
mod list;
mod node;
mod page;
mod pages;
mod partition_health;
mod records;
mod replicas;
mod response;
mod router;
mod templates;
#[cfg(test)]
mod tests;
mod topology;

pub use node::{ConsoleNode, QuorumLeadership};
pub use router::{Admission, BODY_BYTES_MAX, Console, HttpPeer};

use brokers::BrokerError;
use context::{Level, PageContext};
use list::{ListQuery, Pagination};
use page::{Page, PageError};
use sakia_io::sync::join::{join, join_all};
