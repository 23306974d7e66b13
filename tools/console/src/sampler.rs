//! Records the history of the brokers' metrics and of the groups' lag, with the console's own credentials.
//!
//! A page shows a part of this history only after a broker has returned the current value of that part to its user.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use sakia_admin::health::HEARTBEAT_FAILING;
use sakia_admin::metrics::{History, SAMPLING_INTERVAL, family_samples};
use sakia_io::{Instant, LogRateLimiter, blocking, now, sleep, sleep_until, wall_clock_ms};
use sakia_protocol::ids::BrokerId;
use tracing::warn;

use crate::PageContext;
use crate::context::Services;
use crate::groups::history::{LAG_INTERVAL, LagHistory};
use crate::groups::{lag, list_groups};

const HISTORY_AGE_MAX_MS: i64 = 30_000;

/// A history that has ended is kept for as long as the longest chart can show a part of it.
const ENDED_HISTORY_AGE_MAX_MS: i64 = 3_600_000;

pub(crate) struct Histories {
    /// The start of the console on both clocks. Points take monotonic times, so a step of the clock distorts no rate.
    start: (Instant, i64),
    metrics: RefCell<BTreeMap<BrokerId, Arc<History>>>,
    pub(crate) lag: RefCell<LagHistory>,
}

impl Histories {
    pub(crate) fn new() -> Self {
        Self { start: (now(), wall_clock_ms()), metrics: RefCell::default(), lag: RefCell::default() }
    }

    /// Returns the history of a broker, unless the sampler has stopped reaching it. Old rates would pass for current.
    pub(crate) fn of_broker(&self, id: BrokerId) -> Arc<History> {
        self.metrics.borrow().get(&id).filter(|it| self.is_newer(it, HISTORY_AGE_MAX_MS)).cloned().unwrap_or_default()
    }

    /// Returns the histories of the brokers that do not respond to a page or to the sampler, or have been removed.
    pub(crate) fn ended(&self, responds: impl Fn(&BrokerId) -> bool) -> Vec<(BrokerId, Arc<History>)> {
        let metrics = self.metrics.borrow();
        let ended = metrics.iter().filter(|(id, it)| !(responds(id) && self.is_newer(it, HISTORY_AGE_MAX_MS)));
        ended.map(|(id, history)| (*id, history.clone())).collect()
    }

    fn is_newer(&self, history: &History, age_ms: i64) -> bool {
        history.span().is_some_and(|(_, end_ms)| end_ms >= self.now_ms() - age_ms)
    }

    /// Adds a point from a broker's metrics. They have several lines for each topic, so another thread parses them.
    async fn record(&self, id: BrokerId, page: String) {
        let time_ms = self.now_ms();
        let mut history = self.metrics.borrow().get(&id).cloned().unwrap_or_default();
        let record = move || {
            Arc::make_mut(&mut history).record(time_ms, &page);
            history
        };
        let history = blocking(record).await;
        self.metrics.borrow_mut().insert(id, history);
    }

    fn now_ms(&self) -> i64 {
        let (started_at, start_ms) = self.start;
        start_ms.saturating_add(i64::try_from((now() - started_at).as_millis()).unwrap_or(i64::MAX))
    }
}

/// Samples the metrics of the brokers in the latest metadata, which [`run_lag_sampling_loop`] keeps current.
pub(crate) async fn run_metrics_sampling_loop(services: Rc<Services>) {
    let prefixes = [History::metric_prefixes(), vec![HEARTBEAT_FAILING]].concat();
    loop {
        let next = now() + SAMPLING_INTERVAL;
        let mut context = PageContext::new(services.clone(), services.own_user.clone(), "");
        let has_metadata = context.use_latest_metadata() || context.load_metadata().await.is_ok();
        if has_metadata && context.can_describe_cluster() {
            let accept = async |id, page: String| {
                // A broker that cannot reach the controller still responds, but with old metadata.
                if family_samples(&page, HEARTBEAT_FAILING).any(|sample| sample.value > 0.0) {
                    let broker = &context.metadata().brokers[&id];
                    services.bootstrap.demote(&(broker.host.clone(), broker.port));
                }
                services.histories.record(id, page).await;
            };
            context.for_each_page(None, &prefixes, accept).await;
            let histories = &services.histories;
            histories.metrics.borrow_mut().retain(|_, history| histories.is_newer(history, ENDED_HISTORY_AGE_MAX_MS));
        }
        sleep_until(next).await;
    }
}

pub(crate) async fn run_lag_sampling_loop(services: Rc<Services>) {
    let warnings = LogRateLimiter::default();
    loop {
        let started_at = now();
        let mut context = PageContext::new(services.clone(), services.own_user.clone(), "");
        let problem = match context.load_metadata().await {
            Ok(()) => {
                // An earlier result must not be recorded with a new time.
                services.own_user.lags.clear();
                let lags = lag::read_all(&context, &list_groups(&context).await).await;
                services.histories.lag.borrow_mut().record(now(), &lags);
                let text = "The console's own user lacks the Describe permission on the cluster.";
                (!context.can_describe_cluster()).then(|| text.to_owned())
            }
            Err(error) => Some(error.to_string()),
        };
        if let Some(problem) = problem
            && warnings.record(1, now().as_duration()).is_some()
        {
            warn!("failed to sample the metrics for the charts: {problem}");
        }
        // However many offsets there are, the sampler pauses for at least half of the time.
        let elapsed = now() - started_at;
        sleep(LAG_INTERVAL.saturating_sub(elapsed).max(elapsed)).await;
    }
}
