//! The controllers as the settings name them. Pure.

use sakia_protocol::ids::BrokerId;

use super::broker::{Role, bad, missing};
use super::values::{SettingsError, Values};

/// The maximum number of voters. Five tolerate two failures, and each additional voter slows down commits.
const VOTERS_MAX: usize = 5;

const VOTERS: &str = "controller.quorum.voters";

/// One controller of the quorum.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Voter {
    /// Its `node.id`.
    pub id: BrokerId,
    /// Its address.
    pub host: String,
    /// Its port.
    pub port: u16,
}

/// Reads them for a node. `controller.quorum.bootstrap.servers` tells a broker enough: where they are.
pub(super) fn read(values: &Values, me: BrokerId, roles: &[Role]) -> Result<Vec<Voter>, SettingsError> {
    let place = |text: &str, address: &str, expected: &str| {
        let parsed = address.rsplit_once(':').and_then(|(host, port)| Some((host.to_owned(), port.parse().ok()?)));
        parsed.ok_or_else(|| bad(VOTERS, text, expected))
    };
    let voter = |text: &str| {
        let expected = "must look like id@host:port";
        let (id, address) = text.split_once('@').ok_or_else(|| bad(VOTERS, text, expected))?;
        let id = id.parse().ok().and_then(BrokerId::from_wire).ok_or_else(|| bad(VOTERS, text, expected))?;
        let (host, port) = place(text, address, expected)?;
        Ok(Voter { id, host, port })
    };
    let voters: Vec<Voter> = values.list(VOTERS).map(voter).collect::<Result<_, _>>()?;
    if !voters.is_empty() {
        check(&voters, me, roles).map_err(|expected| bad(VOTERS, values.text(VOTERS), expected))?;
        return Ok(voters);
    }
    let places: Vec<Voter> = values
        .list("controller.quorum.bootstrap.servers")
        .map(|text| place(text, text, "must look like host:port").map(|(host, port)| Voter { id: me, host, port }))
        .collect::<Result<_, _>>()?;
    match places.len() {
        0 => Err(missing(VOTERS, "the controllers, as `3@127.0.0.1:9093`")),
        2.. if roles.contains(&Role::Controller) => {
            Err(missing(VOTERS, "a controller needs the node.id of each of them"))
        }
        _ => Ok(places),
    }
}

/// What is wrong with a set of controllers.
fn check(voters: &[Voter], me: BrokerId, roles: &[Role]) -> Result<(), &'static str> {
    let twice = |same: fn(&Voter, &Voter) -> bool| {
        voters.iter().enumerate().any(|(number, voter)| voters.iter().skip(number + 1).any(|other| same(voter, other)))
    };
    if voters.len() > VOTERS_MAX {
        return Err("must name five controllers at most: each further one makes every change slower");
    }
    if twice(|one, other| one.id == other.id) {
        return Err("must not name a node.id twice");
    }
    if twice(|one, other| (&one.host, one.port) == (&other.host, other.port)) {
        return Err("must not name an address twice");
    }
    match (roles.contains(&Role::Controller), voters.iter().any(|voter| voter.id == me)) {
        (true, false) => Err("must name this controller too, with its node.id"),
        (false, true) => Err("must not name the node.id of this broker: a controller has its own"),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    fn read_as(role: Role, pairs: &[(&str, &str)]) -> Result<Vec<i32>, SettingsError> {
        let texts: BTreeMap<String, String> =
            pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        let (values, _) = Values::check(&texts).expect("known keys");
        read(&values, BrokerId::new(3), &[role]).map(|voters| voters.iter().map(|voter| voter.id.get()).collect())
    }

    #[test]
    fn a_set_of_controllers_is_read_and_a_wrong_one_refused() {
        let read = |role, text| read_as(role, &[(VOTERS, text)]).ok();
        assert_eq!(read(Role::Controller, "3@a:1, 4@b:1,5@a:2"), Some(vec![3, 4, 5]));
        assert_eq!(read(Role::Controller, "4@a:1,5@b:1"), None, "it names others only");
        assert_eq!(read(Role::Broker, "4@a:1,5@b:1"), Some(vec![4, 5]));
        for wrong in ["3@a:1,4@b:1", "4@a:1,4@b:1", "4@a:1,5@a:1", "4@a", "a:1", "-1@a:1", "4@a:x"] {
            assert_eq!(read(Role::Broker, wrong), None, "{wrong}");
        }
        assert_eq!(read(Role::Broker, "4@a:1,5@b:1,6@c:1,7@d:1,8@e:1,9@f:1"), None, "too many");
    }

    #[test]
    fn addresses_alone_are_enough_for_a_broker_and_for_a_quorum_of_one() {
        let places = |role, text| read_as(role, &[("controller.quorum.bootstrap.servers", text)]);
        assert_eq!(places(Role::Broker, "a:1,b:1").map(|voters| voters.len()).ok(), Some(2));
        assert_eq!(places(Role::Controller, "a:1").ok(), Some(vec![3]));
        assert!(matches!(places(Role::Controller, "a:1,b:1"), Err(SettingsError::Missing { .. })));
        assert!(matches!(places(Role::Broker, ""), Err(SettingsError::Missing { .. })));
    }
}
