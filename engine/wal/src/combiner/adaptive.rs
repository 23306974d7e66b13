//! Runs the broker's [`AdaptivePolicy`] and publishes its decisions to the shards, the metrics and the log.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use sakia_config::WalConfig;
use sakia_io::{LogRateLimiter, now};
use sakia_remote::cost::adaptive::{AdaptiveConfig, AdaptivePolicy, LoadSample, ModeSwitch, RelayedLoad};
use sakia_remote::wal::pack::FrozenPlan;
use sakia_remote::wal::pack::pacing::full_bytes_min;
use tracing::info;

use super::context::CombinerContext;

/// How long direct replication is reported as a fallback after resent records have stopped the uploads. With the
/// default upload interval, this outlasts the longest backoff.
const TOO_SLOW_PERIOD: Duration = Duration::from_mins(2);

/// Decides whether the topics with `remote.wal.adaptive.enable` that this broker leads or relays are uploaded.
pub(super) struct AdaptiveReplication {
    context: Rc<CombinerContext>,
    policy: RefCell<AdaptivePolicy>,
    /// A load with bursts can switch every few seconds.
    switch_log: LogRateLimiter<&'static str>,
}

impl AdaptiveReplication {
    pub fn new(context: Rc<CombinerContext>) -> Self {
        let policy = AdaptivePolicy::new(policy_config(&context.config.wal));
        Self { context, policy: RefCell::new(policy), switch_log: LogRateLimiter::default() }
    }

    pub fn reconfigure(&self, wal: &WalConfig) {
        self.policy.borrow_mut().set_config(policy_config(wal));
    }

    /// Takes a shard's sample. `put_interval` is the interval between PUTs that the rate limit enforces.
    pub fn on_sample(&self, sample: LoadSample, put_interval: Duration) {
        self.charge_resent_bytes();
        self.apply(self.policy.borrow_mut().on_sample(sample, put_interval, now().as_duration()), "estimated cost");
    }

    pub fn on_object(&self, plan: &FrozenPlan, relayed: RelayedLoad) {
        self.apply(self.policy.borrow_mut().on_object(&plan.slices, relayed, now().as_duration()), "measured cost");
        self.charge_resent_bytes();
    }

    fn charge_resent_bytes(&self) {
        let bytes = self.context.bucket_state.take_resent_bytes();
        if bytes > 0 {
            let switch = self.policy.borrow_mut().on_resent(bytes, now().as_duration());
            if switch.is_some() {
                self.context.bucket_state.set_too_slow_until(now() + TOO_SLOW_PERIOD);
            }
            self.apply(switch, "uploaded records had to be sent directly too");
        }
    }

    fn apply(&self, switch: Option<ModeSwitch>, reason: &str) {
        let (is_uploading, path, costs) = match switch {
            None => return,
            Some(ModeSwitch::ToRemoteWal(costs)) => (true, "the remote WAL", costs),
            Some(ModeSwitch::ToDirect(costs)) => (false, "direct replication", costs),
        };
        if let Some(occurrences) = self.switch_log.record_for(path, 1, now().as_duration()) {
            let cost_ratio = format!("{:.2}", costs.remote_wal / costs.direct);
            info!(reason, %cost_ratio, occurrences, "adaptive topics switched to {path}");
        }
        self.context.bucket_state.set_uploads_adaptive_topics(is_uploading);
        self.context.metrics.adaptive_uploading.set(i64::from(is_uploading));
        self.context.metrics.adaptive_switches.increment();
    }
}

fn policy_config(wal: &WalConfig) -> AdaptiveConfig {
    AdaptiveConfig {
        prices: wal.prices.clone(),
        retention: wal.retention,
        interval: wal.upload_interval,
        // The estimate must hold on the slowest bucket too, whose objects are the smallest.
        upload_bytes: full_bytes_min(wal.upload_interval, wal.upload_bytes),
    }
}
