//! The map from address ranges to the zones of clients, `client.zone.address.ranges`.

use std::net::IpAddr;
use std::sync::Arc;

use ipnet::{IpNet, Ipv4Net};

use crate::values::invalid;
use crate::{BrokerConfig, ConfigError};

/// The length of the prefix `::ffff:0:0/96`, which IPv4 addresses have in IPv6 form.
const IPV4_MAPPED_PREFIX_BITS: u8 = 96;

/// Address ranges that do not overlap, each with the name of its zone.
#[derive(Default, Debug)]
pub struct ZoneRanges(Vec<(IpNet, String)>);

impl ZoneRanges {
    /// The broker config that holds the ranges.
    pub const KEY: &str = "client.zone.address.ranges";

    /// Parses a list of `range=zone`, such as `10.0.1.0/24=az1,2001:db8:2::/48=az2`.
    ///
    /// # Errors
    /// If an entry is malformed, or if two ranges overlap.
    pub fn parse(list: &str) -> Result<Self, ConfigError> {
        let entries = list.split(',').map(str::trim).filter(|entry| !entry.is_empty());
        let mut ranges = entries.map(parse_entry).collect::<Result<Vec<_>, _>>()?;
        // Of two ranges that overlap, one contains the other, and therefore also its own successor in this order.
        ranges.sort();
        for ((outer, outer_zone), (inner, inner_zone)) in ranges.iter().zip(ranges.iter().skip(1)) {
            if outer.contains(inner) {
                let expected = format!("overlaps with `{outer}={outer_zone}`; an address may be in only one range");
                return Err(invalid(Self::KEY, &format!("{inner}={inner_zone}"), &expected));
            }
        }
        Ok(Self(ranges))
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the zone of each range. Several ranges can have the same zone.
    pub fn into_zones(self) -> impl Iterator<Item = String> {
        self.0.into_iter().map(|(_, zone)| zone)
    }

    /// Returns the zone of the range that contains `address`.
    pub fn zone_of(&self, address: IpAddr) -> Option<&str> {
        let address = address.to_canonical();
        self.0.iter().find(|(range, _)| range.contains(&address)).map(|(_, zone)| zone.as_str())
    }
}

/// Sets the ranges from the static or the dynamic value of `config`.
pub(crate) fn apply(config: &mut BrokerConfig) -> Result<(), ConfigError> {
    config.zone_ranges = Arc::new(ZoneRanges::parse(config.value(ZoneRanges::KEY).unwrap_or_default())?);
    Ok(())
}

fn parse_entry(entry: &str) -> Result<(IpNet, String), ConfigError> {
    let malformed = || {
        let expected =
            "must be a comma-separated list of `<address>/<prefix length>=<zone>`, such as `10.0.1.0/24=az1`";
        invalid(ZoneRanges::KEY, entry, expected)
    };
    let (range, zone) = entry.split_once('=').ok_or_else(malformed)?;
    let range: IpNet = range.trim().parse().map_err(|_| malformed())?;
    if zone.is_empty() || zone.contains('=') {
        return Err(malformed());
    }
    if range != range.trunc() {
        let expected = format!("has address bits beyond its prefix length; did you mean `{}`?", range.trunc());
        return Err(invalid(ZoneRanges::KEY, entry, &expected));
    }
    Ok((to_canonical(range), zone.trim().to_owned()))
}

/// Converts a range of IPv4 addresses in IPv6 form to an IPv4 range.
fn to_canonical(range: IpNet) -> IpNet {
    match (range.addr().to_canonical(), range.prefix_len().checked_sub(IPV4_MAPPED_PREFIX_BITS)) {
        (IpAddr::V4(address), Some(prefix_len)) => Ipv4Net::new_assert(address, prefix_len).into(),
        _ => range,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::broker::tests::read;

    #[test]
    fn address_has_the_zone_of_its_range_in_either_form() {
        let list = "10.0.2.0/24=az2, 10.0.1.0/24 = az1,2001:db8::/32=az3,::ffff:10.0.4.0/120=az4,10.0.3.7/32=az1,";
        let ranges = read(&[(ZoneRanges::KEY, list)]).unwrap().zone_ranges;
        for (address, zone) in [
            ("10.0.1.0", Some("az1")),
            ("10.0.1.255", Some("az1")),
            ("::ffff:10.0.2.9", Some("az2")),
            ("2001:db8:1::1", Some("az3")),
            ("10.0.4.1", Some("az4")),
            ("10.0.3.7", Some("az1")),
            ("10.0.3.8", None),
            ("2001:db9::1", None),
        ] {
            assert_eq!(ranges.zone_of(address.parse().unwrap()), zone, "{address}");
        }
        assert!(read(&[]).unwrap().zone_ranges.is_empty());
    }

    #[test]
    fn malformed_and_overlapping_ranges_are_rejected() {
        for (list, expected) in [
            ("10.0.1.0/24", "such as"),
            ("10.0.1.0/24= ", "such as"),
            ("10.0.1.0=az1", "such as"),
            ("10.0.1.0/33=az1", "such as"),
            ("az1=10.0.1.0/24", "such as"),
            ("10.0.1.0/24=az1 10.0.2.0/24=az2", "such as"),
            ("10.0.1.5/24=az1", "did you mean `10.0.1.0/24`"),
            ("10.0.9.0/24=az2,11.0.0.0/8=az3,10.0.0.0/16=az1", "overlaps with `10.0.0.0/16=az1`"),
            ("10.0.0.0/24=az2,10.0.0.0/16=az1", "overlaps with `10.0.0.0/16=az1`"),
            ("10.0.1.0/24=az1,::ffff:10.0.1.0/120=az2", "overlaps with `10.0.1.0/24=az1`"),
            ("2001:db8::/32=az1,2001:db8:1::/48=az2", "overlaps"),
        ] {
            let error = read(&[(ZoneRanges::KEY, list)]).expect_err(list).to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
