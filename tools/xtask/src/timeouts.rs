//! A timeout for each Rust test, which the standard test harness does not have.
//!
//! The harness reports a test that has been running for a minute, provided that it uses more than one thread. The rest
//! of the timeout is measured from that line.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

const SLOW_TEST_SUFFIX: &str = " has been running for over 60 seconds";
const SLOW_TEST_AGE: Duration = Duration::from_secs(60);

pub(crate) struct TestTimeouts {
    timeout: Option<Duration>,
    /// The deadlines of the slow tests that are still running.
    deadlines: BTreeMap<String, Instant>,
}

impl TestTimeouts {
    pub(crate) fn new(timeout: Option<Duration>) -> Self {
        Self { timeout, deadlines: BTreeMap::new() }
    }

    /// Processes a line of the output of `cargo test`.
    pub(crate) fn scan(&mut self, line: &str, now: Instant) {
        let Some(timeout) = self.timeout else { return };
        if line.starts_with("running ") {
            // The previous test binary has ended, possibly without a result for every test.
            self.deadlines.clear();
        }
        let Some(rest) = line.strip_prefix("test ") else { return };
        if let Some(test) = rest.strip_suffix(SLOW_TEST_SUFFIX) {
            self.deadlines.insert(test.to_owned(), now + timeout.saturating_sub(SLOW_TEST_AGE));
        } else if let Some(test) = rest.split(' ').next() {
            self.deadlines.remove(test);
        }
    }

    /// Returns a test whose deadline has passed. The caller ends its binary, so the other tests are forgotten.
    pub(crate) fn take_expired(&mut self, now: Instant) -> Option<String> {
        let test = self.deadlines.iter().find(|(_, deadline)| **deadline <= now)?.0.clone();
        self.deadlines.clear();
        Some(test)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_test_that_is_still_running_expires() {
        let start = Instant::now();
        let mut timeouts = TestTimeouts::new(Some(Duration::from_secs(100)));
        timeouts.scan("test a::finishes has been running for over 60 seconds", start);
        timeouts.scan("test b::hangs has been running for over 60 seconds", start);
        timeouts.scan("test a::finishes ... ok", start);
        assert_eq!(timeouts.take_expired(start + Duration::from_secs(39)), None);
        assert_eq!(timeouts.take_expired(start + Duration::from_secs(40)).as_deref(), Some("b::hangs"));
    }
}
