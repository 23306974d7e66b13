//! Finds the keys that belong in the configuration of the other role.

use super::{ConfigProblem, Severity};
use crate::keys::KeyRole;
use crate::{BROKER_KEYS, BrokerConfig, ProcessRole};

/// The keys for which a broker uses the controller's value unless it has its own.
const INHERITED_BY_BROKERS: [&str; 2] = ["num.partitions", "default.replication.factor"];

/// Warns about each key that this process does not read, and notes those that the other role needs as well.
pub(super) fn check(config: &BrokerConfig, problems: &mut Vec<ConfigProblem>) {
    let [role] = config.roles[..] else { return };
    let (own, others) = match role {
        ProcessRole::Broker => ("broker", "controllers"),
        ProcessRole::Controller => ("controller", "brokers"),
    };
    let mut shared = Vec::new();
    for key in BROKER_KEYS.iter().filter(|key| config.properties.contains_key(key.name)) {
        if !key.is_read_by(role) {
            let message = format!("config key `{}` has no effect on a {own}; set it on the {others}", key.name);
            problems.push(ConfigProblem::new(Severity::Warning, key.name, message));
        } else if key.role() == KeyRole::Both
            && !(role == ProcessRole::Controller && INHERITED_BY_BROKERS.contains(&key.name))
        {
            shared.push(format!("`{}`", key.name));
        }
    }
    if !shared.is_empty() {
        let message = format!("the {others} also read {}; give them the same values", shared.join(", "));
        problems.push(ConfigProblem { severity: Severity::Note, key: None, message });
    }
}
