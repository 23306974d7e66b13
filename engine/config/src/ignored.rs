//! Tells the tools which of the configs that a cluster accepts have no effect.

use crate::dynamic::find_broker_key;
use crate::keys::{Effect, INERT_GROUP_KEYS};
use crate::unsupported::{UNSUPPORTED_BROKER_KEYS, Verdict};
use crate::{ConfigKey, ResourceType, TOPIC_KEYS, find_key};

/// Returns a sentence that says why a value is stored without any effect, or `None` if it has one or is rejected.
pub fn why_ignored(resource_type: ResourceType, name: &str, value: &str) -> Option<&'static str> {
    // The providers are read before the typed config is built.
    let is_ignored = |key: &ConfigKey| matches!(key.effect, Effect::None) && key.name != "config.providers";
    let of_key = |key: &'static ConfigKey| is_ignored(key).then_some(key.documentation);
    match resource_type {
        ResourceType::Topic => find_key(TOPIC_KEYS, name).and_then(of_key),
        ResourceType::Group => find_key(INERT_GROUP_KEYS, name).and_then(of_key),
        ResourceType::Broker => match (UNSUPPORTED_BROKER_KEYS.classify(name, value), find_broker_key(name)) {
            (Some(Verdict::Ignored(reason)), _) => Some(reason),
            (_, Some(key)) => of_key(key),
            (None, None) => Some("Sakia has no such key."),
            (Some(_), None) => None,
        },
        ResourceType::BrokerLogger | ResourceType::ClientMetrics => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::keys::INERT_DYNAMIC_KEYS;

    #[test]
    fn every_accepted_key_without_an_effect_has_a_reason() {
        let of_broker = |name| why_ignored(ResourceType::Broker, name, "16");
        assert!(of_broker("num.io.threads").unwrap().contains("`shards`"));
        assert!(INERT_DYNAMIC_KEYS.iter().all(|key| of_broker(key.name).is_some()));
        assert!(of_broker("plugin.key").is_some() && of_broker("log.preallocate").is_some());
        assert!(why_ignored(ResourceType::Topic, "preallocate", "true").is_some());
        assert!(why_ignored(ResourceType::Group, "streams.num.warmup.replicas", "1").is_some());

        assert_eq!(["log.retention.ms", "listener.name.client.max.connections"].map(of_broker), [None; 2]);
        assert_eq!(why_ignored(ResourceType::Topic, "retention.ms", "1"), None);
        assert_eq!(why_ignored(ResourceType::Group, "share.auto.offset.reset", "earliest"), None);
    }
}
