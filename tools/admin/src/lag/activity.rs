//! Reads from the brokers' metrics how fast a group advances, and which clients a quota throttles.

use std::collections::BTreeMap;
use std::net::IpAddr;

use sakia_metrics::{OTHER, distinct_label_value, label_value, samples};
use sakia_protocol::client::MemberDescription;

const CONSUME_RATE: &str = "sakia_group_lag_consumed_offsets_per_second";
const THROTTLED: &str = "sakia_client_throttled_ratio";

/// The families that [`Activity`] needs.
pub const ACTIVITY_METRICS: &[&str] = &[CONSUME_RATE, THROTTLED];

/// The default is for a user who may not read metrics, so that everything is unknown.
#[derive(Default)]
pub struct Activity {
    /// The group's offsets per second, by topic.
    consume_rates: BTreeMap<String, f64>,
    /// The largest share of the time for which a broker has throttled a client, by client ID and host, and then by
    /// principal.
    throttled: BTreeMap<(String, String), BTreeMap<String, f64>>,
    /// Whether a broker that has not responded could be throttling a client.
    is_partial: bool,
}

impl Activity {
    /// Reads the pages of the brokers. `is_partial` says whether that of any running broker is missing.
    pub fn new<'a>(group_id: &str, pages: impl Iterator<Item = &'a str>, is_partial: bool) -> Self {
        let group = distinct_label_value(group_id);
        let mut activity = Self { is_partial, ..Self::default() };
        for sample in pages.flat_map(samples) {
            if sample.family == CONSUME_RATE && sample.label("group") == group {
                activity.consume_rates.insert(sample.label("topic").to_owned(), sample.value);
            } else if sample.family == THROTTLED {
                let client = (sample.label("client_id").to_owned(), sample.label("host").to_owned());
                let by_principal = activity.throttled.entry(client).or_default();
                let ratio = by_principal.entry(sample.label("principal").to_owned()).or_default();
                *ratio = ratio.max(sample.value);
            }
        }
        activity
    }

    pub(super) fn consume_rate(&self, topic: &str) -> Option<f64> {
        self.consume_rates.get(topic).copied()
    }

    /// Returns the share of the time for which a quota has muted a member's client, or `None` if that is unknown.
    pub fn throttled_ratio(&self, member: &MemberDescription) -> Option<f64> {
        self.of_client(&member.client_id, &member.client_host)
    }

    pub(super) fn of_client(&self, client_id: &str, host: &str) -> Option<f64> {
        let host: IpAddr = host.trim_start_matches('/').parse().ok()?;
        let client = (label_value(Some(client_id.as_bytes())).into_owned(), host.to_canonical().to_string());
        let ratios = |client| self.throttled.get(&client).into_iter().flat_map(BTreeMap::values).copied();
        let own = ratios(client.clone()).reduce(f64::max);
        if own > Some(0.0) {
            // A member's principal is not described, so it is unknown which of several has the quota.
            return own.filter(|_| ratios(client).all(|ratio| ratio > 0.0));
        }
        // The sum of the clients without series may include this one.
        let others = ratios((OTHER.to_owned(), OTHER.to_owned())).reduce(f64::max);
        own.or(others).filter(|_| !self.is_partial && others.unwrap_or(0.0) == 0.0)
    }
}
