//! Logs the problems of one object store: one message when a problem begins, and one when it ends.

use std::mem::discriminant;
use std::rc::Rc;
use std::time::Duration;

use sakia_io::{LogRateLimiter, now};
use sakia_metadata::store_claim::StoreId;
use sakia_remote::StoreError;
use tracing::{error, info, warn};

use super::MonitoredStore;

/// The minimum interval between two messages about a problem that continues with another cause.
const REPEAT_INTERVAL: Duration = Duration::from_mins(1);

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Problem {
    /// A request has failed or timed out.
    Unavailable(StoreError),
    /// The location does not have the ownership marker of the cluster's claim.
    NoMarker { marker: String, claimed_url: String },
}

impl From<StoreError> for Problem {
    fn from(error: StoreError) -> Self {
        Self::Unavailable(error)
    }
}

pub(super) struct ProblemLog {
    store: Rc<MonitoredStore>,
    logged: Option<Problem>,
    new_problems: LogRateLimiter,
    new_causes: LogRateLimiter,
    sporadic_failures: LogRateLimiter,
}

impl ProblemLog {
    pub(super) fn new(store: Rc<MonitoredStore>) -> Self {
        Self {
            store,
            logged: None,
            new_problems: LogRateLimiter::default(),
            new_causes: LogRateLimiter::new(REPEAT_INTERVAL),
            sporadic_failures: LogRateLimiter::new(REPEAT_INTERVAL),
        }
    }

    /// Records the result of a check, and the failed request that caused the check, if any.
    pub(super) fn update(&mut self, problem: Option<&Problem>, reported: Option<StoreError>) {
        let id = self.store.id;
        let url = self.store.handle.url();
        let at = now().as_duration();
        let Some(problem) = problem else {
            if self.logged.take().is_some() {
                // The failures that were reported during the outage are explained.
                self.sporadic_failures.record(1, at);
                info!(url, "{} is available again", subject(id));
            } else if let Some(error) = reported
                && self.sporadic_failures.record(1, at).is_some()
            {
                warn!(url, %error, "{} is available, but some requests to it have failed", subject(id));
            }
            return;
        };
        let is_due = match &self.logged {
            Some(logged) if logged == problem => false,
            Some(logged) if discriminant(logged) == discriminant(problem) => self.new_causes.record(1, at).is_some(),
            Some(_) | None => self.new_problems.record(1, at).is_some(),
        };
        if is_due {
            self.new_causes.record(1, at);
            self.log(problem);
            self.logged = Some(problem.clone());
        }
    }

    fn log(&self, problem: &Problem) {
        let id = self.store.id;
        let url = self.store.handle.url();
        let subject = subject(id);
        let key = id.config_key();
        let effect = match id {
            StoreId::Wal(_) => "Followers replicate directly, and remote.wal.ack=object needs another leader or bucket",
            StoreId::Tiered => "This broker copies and reads no remote segments",
        };
        match problem {
            Problem::Unavailable(error) => {
                warn!(url, "{subject} is unavailable: {error}. {effect}. Check {key} and this broker's credentials");
            }
            Problem::NoMarker { marker, claimed_url } => error!(
                url,
                claimed_url,
                "{subject} does not belong to this cluster, because it lacks the cluster's ownership marker. {effect}. \
                 Correct {key}. To move the cluster to this location instead, run `sakia store claim '{url}' {marker}`"
            ),
        }
    }
}

const fn subject(store: StoreId) -> &'static str {
    match store {
        StoreId::Wal(_) => "WAL bucket",
        StoreId::Tiered => "tiered storage",
    }
}
