//! Parses and validates the members of the controller quorum.

use sakia_protocol::ids::BrokerId;

use crate::values::{invalid, missing};
use crate::{BrokerConfig, ConfigError, ConfigValues, ProcessRole};

/// The maximum size of the controller quorum. Each additional voter slows down every metadata change.
const MAX_VOTERS: usize = 5;

const VOTERS: &str = "controller.quorum.voters";

/// A member of the controller quorum.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Voter {
    /// The controller's `node.id`.
    pub id: BrokerId,
    /// The host of the controller's listener.
    pub host: String,
    /// The port of the controller's listener.
    pub port: u16,
}

pub(crate) fn parse_voters(config: &mut BrokerConfig, values: &ConfigValues) -> Result<(), ConfigError> {
    config.voters = read(values, config.node_id, &config.roles)?;
    Ok(())
}

/// Reads `controller.quorum.voters`, or `controller.quorum.bootstrap.servers` if the former is not set.
///
/// Bootstrap servers have no IDs, so each gets the local ID. That is correct for a single controller, and a broker uses
/// only the addresses.
fn read(values: &ConfigValues, local_id: BrokerId, roles: &[ProcessRole]) -> Result<Vec<Voter>, ConfigError> {
    let parse_address = |text: &str, address: &str, expected: &str| {
        let parsed = address.rsplit_once(':').and_then(|(host, port)| Some((host.to_owned(), port.parse().ok()?)));
        parsed.ok_or_else(|| invalid(VOTERS, text, expected))
    };
    let voter = |text: &str| {
        let expected = "must have the form id@host:port";
        let (id, address) = text.split_once('@').ok_or_else(|| invalid(VOTERS, text, expected))?;
        let id = id.parse().ok().and_then(BrokerId::from_wire).ok_or_else(|| invalid(VOTERS, text, expected))?;
        let (host, port) = parse_address(text, address, expected)?;
        Ok(Voter { id, host, port })
    };
    let voters: Vec<Voter> = values.list(VOTERS).map(voter).collect::<Result<_, _>>()?;
    if !voters.is_empty() {
        validate(&voters, local_id, roles).map_err(|expected| invalid(VOTERS, values.text(VOTERS), expected))?;
        return Ok(voters);
    }
    let servers: Vec<Voter> = values
        .list("controller.quorum.bootstrap.servers")
        .map(|text| {
            parse_address(text, text, "must have the form host:port").map(|(host, port)| Voter {
                id: local_id,
                host,
                port,
            })
        })
        .collect::<Result<_, _>>()?;
    match servers.len() {
        0 => Err(missing(VOTERS, "list the controllers, such as `3@127.0.0.1:9093`")),
        2.. if roles.contains(&ProcessRole::Controller) => {
            Err(missing(VOTERS, "a controller needs the node.id of every voter"))
        }
        _ => Ok(servers),
    }
}

/// Validates the list of voters. The error describes the requirement that it violates.
fn validate(voters: &[Voter], local_id: BrokerId, roles: &[ProcessRole]) -> Result<(), &'static str> {
    let has_duplicate = |same: fn(&Voter, &Voter) -> bool| {
        voters.iter().enumerate().any(|(number, voter)| voters.iter().skip(number + 1).any(|other| same(voter, other)))
    };
    if voters.len() > MAX_VOTERS {
        return Err("must list at most five controllers");
    }
    if has_duplicate(|one, other| one.id == other.id) {
        return Err("must not contain duplicate node IDs");
    }
    if has_duplicate(|one, other| (&one.host, one.port) == (&other.host, other.port)) {
        return Err("must not contain duplicate addresses");
    }
    match (roles.contains(&ProcessRole::Controller), voters.iter().any(|voter| voter.id == local_id)) {
        (true, false) => Err("must include this controller's node.id"),
        (false, true) => Err("must not include this broker's node.id; controllers need their own IDs"),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    fn read_as(role: ProcessRole, pairs: &[(&str, &str)]) -> Result<Vec<i32>, ConfigError> {
        let texts: BTreeMap<String, String> =
            pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        let (values, _) = ConfigValues::validate(&texts).expect("the keys are known");
        read(&values, BrokerId::new(3), &[role]).map(|voters| voters.iter().map(|voter| voter.id.get()).collect())
    }

    #[test]
    fn valid_voter_lists_are_parsed_and_invalid_ones_are_rejected() {
        let read = |role, text| read_as(role, &[(VOTERS, text)]).ok();
        assert_eq!(read(ProcessRole::Controller, "3@a:1, 4@b:1,5@a:2"), Some(vec![3, 4, 5]));
        assert_eq!(read(ProcessRole::Controller, "4@a:1,5@b:1"), None, "the list omits this controller");
        assert_eq!(read(ProcessRole::Broker, "4@a:1,5@b:1"), Some(vec![4, 5]));
        for text in ["3@a:1,4@b:1", "4@a:1,4@b:1", "4@a:1,5@a:1", "4@a", "a:1", "-1@a:1", "4@a:x"] {
            assert_eq!(read(ProcessRole::Broker, text), None, "{text}");
        }
        assert_eq!(read(ProcessRole::Broker, "4@a:1,5@b:1,6@c:1,7@d:1,8@e:1,9@f:1"), None, "too many voters");
    }

    #[test]
    fn bootstrap_servers_suffice_for_a_broker_and_for_a_single_controller() {
        let servers = |role, text| read_as(role, &[("controller.quorum.bootstrap.servers", text)]);
        assert_eq!(servers(ProcessRole::Broker, "a:1,b:1").map(|voters| voters.len()).ok(), Some(2));
        assert_eq!(servers(ProcessRole::Controller, "a:1").ok(), Some(vec![3]));
        assert!(matches!(servers(ProcessRole::Controller, "a:1,b:1"), Err(ConfigError::MissingKey { .. })));
        assert!(matches!(servers(ProcessRole::Broker, ""), Err(ConfigError::MissingKey { .. })));
    }
}
