//! The configs that only streams groups have (KIP-1071).

use std::collections::BTreeSet;
use std::sync::Arc;

use super::{Bounded, MembershipConfig};
use crate::values::Value;
use crate::{BrokerConfig, ConfigError, ConfigValues};

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct StreamsGroupConfig {
    pub membership: MembershipConfig,
    /// `streams.initial.rebalance.delay.ms`.
    pub initial_rebalance_delay: Bounded,
    /// `streams.num.standby.replicas`.
    pub standby_replicas: Bounded,
    /// `streams.rack.aware.assignment.tags`.
    pub assignment_tags: Arc<[String]>,
}

impl StreamsGroupConfig {
    pub(crate) fn set_assignment_tags(&mut self, value: Value<'_>) -> Result<(), &'static str> {
        let tags: Vec<&str> = value.text().split(',').map(str::trim).filter(|_| !value.text().is_empty()).collect();
        if tags.contains(&"") || tags.iter().collect::<BTreeSet<_>>().len() < tags.len() {
            return Err("must not have an empty or a repeated tag");
        }
        self.assignment_tags = tags.into_iter().map(str::to_owned).collect();
        Ok(())
    }
}

pub(crate) fn parse_assignment_tags(config: &mut BrokerConfig, values: &ConfigValues) -> Result<(), ConfigError> {
    const KEY: &str = "group.streams.rack.aware.assignment.tags";
    let streams = &mut config.groups.defaults.streams;
    streams.set_assignment_tags(values.get(KEY)).map_err(|expected| values.invalid(KEY, expected))
}
