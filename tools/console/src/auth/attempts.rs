//! Limits the login attempts of each address.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};
use std::time::Duration;

use sakia_io::Instant;

/// The number of attempts that may fail, or be in progress, within one window. Successful logins do not count, and the
/// page says when to try again.
const ATTEMPTS_MAX: u32 = 10;
const WINDOW: Duration = Duration::from_secs(60);

/// The maximum number of tracked addresses. A further one replaces the address with the oldest window.
const ADDRESSES_MAX: usize = 4096;

struct Window {
    ends_at: Instant,
    attempts: u32,
}

#[derive(Default)]
pub(super) struct LoginAttempts(RefCell<BTreeMap<IpAddr, Window>>);

impl LoginAttempts {
    /// Counts an attempt, unless the address has reached its limit.
    pub(super) fn try_begin(&self, address: IpAddr, now: Instant) -> bool {
        let key = network_of(address);
        let mut windows = self.0.borrow_mut();
        if windows.len() >= ADDRESSES_MAX && !windows.contains_key(&key) {
            let oldest = windows.iter().min_by_key(|(_, window)| window.ends_at).map(|(key, _)| *key);
            windows.remove(&oldest.expect("the map is full"));
        }
        let window = windows.entry(key).or_insert(Window { ends_at: now, attempts: 0 });
        if window.ends_at <= now {
            *window = Window { ends_at: now + WINDOW, attempts: 0 };
        }
        let is_allowed = window.attempts < ATTEMPTS_MAX;
        window.attempts += u32::from(is_allowed);
        is_allowed
    }

    /// Takes back an attempt that has succeeded. Earlier failures still count.
    pub(super) fn refund(&self, address: IpAddr) {
        if let Some(window) = self.0.borrow_mut().get_mut(&network_of(address)) {
            window.attempts = window.attempts.saturating_sub(1);
        }
    }
}

/// One IPv6 host commonly controls a whole /64 network.
fn network_of(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
        address @ IpAddr::V4(_) => address,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failures_block_a_network_until_its_window_ends() {
        let attempts = LoginAttempts::default();
        let start = Instant::from_duration(Duration::ZERO);
        let begin = |address: &str, at| attempts.try_begin(address.parse().unwrap(), at);
        assert!((0..ATTEMPTS_MAX).all(|host| begin(&format!("fd00::{host}"), start)));
        assert!(!begin("fd00::ffff", start) && begin("fd01::1", start));
        attempts.refund("fd00::1".parse().unwrap());
        assert!(begin("fd00::1", start) && !begin("fd00::1", start));
        assert!(begin("fd00::1", start + WINDOW));
    }

    #[test]
    fn the_number_of_addresses_is_bounded() {
        let attempts = LoginAttempts::default();
        let start = Instant::from_duration(Duration::ZERO);
        assert!((0..4200_u32).all(|host| attempts.try_begin(IpAddr::from(host.to_be_bytes()), start)));
        assert_eq!(attempts.0.borrow().len(), ADDRESSES_MAX);
    }
}
