//! The verdict on the health of the cluster, with its reasons. It uses the same levels as `sakia cluster health`.

use serde::Serialize;

use crate::format;
use crate::topology::{BrokerStatus, Topology};

/// The variants are ordered by increasing severity.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize)]
pub(crate) enum Verdict {
    Healthy,
    /// The cluster serves all clients, but has lost redundancy or capacity.
    Degraded,
    /// Some clients fail, or the cluster cannot react to the next failure.
    Unhealthy,
}

/// The verdict, with its reasons from the most to the least severe.
#[derive(Serialize)]
pub(crate) struct Health {
    verdict: Verdict,
    reasons: Vec<Reason>,
}

#[derive(Serialize)]
struct Reason {
    verdict: Verdict,
    text: String,
    /// The page that has the details.
    page: &'static str,
}

/// What is known about the controller beyond the metadata, which names one even after all controllers have failed.
#[derive(Default)]
pub(crate) struct ControllerContact {
    /// Whether this node is a controller that knows no leader.
    pub(crate) is_leaderless: bool,
    /// The number of brokers whose heartbeats succeed.
    pub(crate) connected: usize,
    /// The brokers whose heartbeats fail.
    pub(crate) disconnected: Vec<i32>,
}

/// The numbers of partitions whose brokers report a problem that the metadata does not show.
#[derive(Default)]
pub(crate) struct LeaderReports {
    pub(crate) late_transactions: f64,
    pub(crate) tiered_log_gaps: f64,
}

const BROKERS_PAGE: &str = "/brokers";
const PARTITIONS_PAGE: &str = "/topics?unhealthy=1&internal=1";

impl Health {
    pub(crate) fn assess(topology: &Topology, controller: &ControllerContact, reports: &LeaderReports) -> Self {
        let mut health = Self { verdict: Verdict::Healthy, reasons: Vec::new() };
        health.check_controller(controller);
        health.check_brokers(topology);
        let counts = &topology.counts;
        for (count, verdict, problem) in [
            (counts.offline, Verdict::Unhealthy, "offline, so clients can neither produce nor consume"),
            (counts.under_min_isr, Verdict::Unhealthy, "below min.insync.replicas, so writes with acks=all fail"),
            (counts.under_replicated, Verdict::Degraded, "under-replicated"),
            (counts.with_offline_replica, Verdict::Degraded, "missing a replica whose log directory has failed"),
        ] {
            let subject = if count == 1 { "partition is" } else { "partitions are" };
            if count > 0 {
                health.add(verdict, format!("{} {subject} {problem}.", format::count(count as f64)), PARTITIONS_PAGE);
            }
        }
        let gap = "a gap in tiered storage, which consumers cannot read";
        let hanging = "a hanging transaction, which holds back read_committed consumers";
        for (count, verdict, problem, page) in [
            (reports.tiered_log_gaps, Verdict::Unhealthy, gap, "/topics"),
            (reports.late_transactions, Verdict::Degraded, hanging, "/groups"),
        ] {
            let subject = if count < 2.0 { "partition has" } else { "partitions have" };
            if count > 0.0 {
                health.add(verdict, format!("{} {subject} {problem}.", format::count(count)), page);
            }
        }
        health.reasons.sort_by_key(|reason| std::cmp::Reverse(reason.verdict));
        health
    }

    fn check_controller(&mut self, controller: &ControllerContact) {
        let is_unreachable = controller.connected == 0 && !controller.disconnected.is_empty();
        if is_unreachable || (controller.is_leaderless && controller.connected == 0) {
            let text =
                "No active controller can be reached, so leaders are not replaced and this page may be outdated.";
            self.add(Verdict::Unhealthy, text.to_owned(), BROKERS_PAGE);
        } else if controller.is_leaderless {
            let text = "This controller has no contact with an active controller, so this page may be outdated.";
            self.add(Verdict::Degraded, text.to_owned(), BROKERS_PAGE);
        } else if !controller.disconnected.is_empty() {
            let text = format!("{} unable to reach the active controller.", brokers_are(&controller.disconnected));
            self.add(Verdict::Degraded, text, BROKERS_PAGE);
        }
    }

    fn check_brokers(&mut self, topology: &Topology) {
        let brokers = || topology.brokers.values();
        if brokers().all(|broker| broker.status >= BrokerStatus::Unresponsive) {
            self.add(Verdict::Unhealthy, "No broker is available.".to_owned(), BROKERS_PAGE);
        }
        for (status, problem) in [
            (BrokerStatus::Fenced, "fenced, which means down or still starting"),
            (BrokerStatus::Unresponsive, "not responding"),
            (BrokerStatus::Impaired, "impaired by a disk, the network or an object store"),
            (BrokerStatus::ShuttingDown, "shutting down"),
        ] {
            let ids: Vec<i32> = brokers().filter(|broker| broker.status == status).map(|broker| broker.id).collect();
            if !ids.is_empty() {
                self.add(Verdict::Degraded, format!("{} {problem}.", brokers_are(&ids)), BROKERS_PAGE);
            }
        }
    }

    fn add(&mut self, verdict: Verdict, text: String, page: &'static str) {
        self.verdict = self.verdict.max(verdict);
        self.reasons.push(Reason { verdict, text, page });
    }
}

/// Returns the beginning of a sentence, such as `Brokers 1 and 2 are`.
fn brokers_are(ids: &[i32]) -> String {
    match ids {
        [id] => format!("Broker {id} is"),
        _ => format!("Brokers {} are", format::list(&ids.iter().map(i32::to_string).collect::<Vec<_>>())),
    }
}

#[cfg(test)]
mod tests {
    use sakia_protocol::ids::BrokerId;

    use super::BrokerStatus::{Active, Fenced, Impaired, Unresponsive};
    use super::*;
    use crate::topology::{Broker, Counts};

    fn topology(statuses: &[BrokerStatus], counts: Counts) -> Topology {
        let broker = |(id, &status)| {
            let (zone, listeners, impairments) = (None, Vec::new(), None);
            let broker =
                Broker { id, zone, listeners, status, is_read_replica: false, impairments, replicas: 0, leaders: 0 };
            (BrokerId::new(id), broker)
        };
        Topology { brokers: (1..).zip(statuses).map(broker).collect(), counts }
    }

    #[test]
    fn verdict_is_that_of_the_most_severe_reason() {
        let verdict = |statuses: &[_], counts| {
            Health::assess(&topology(statuses, counts), &Default::default(), &Default::default()).verdict
        };
        let none = Counts::default();
        assert_eq!(verdict(&[Active], Counts { reassigning: 1, ..none }), Verdict::Healthy);
        assert_eq!(verdict(&[Active, Impaired], none), Verdict::Degraded);
        assert_eq!(verdict(&[Active], Counts { under_replicated: 1, ..none }), Verdict::Degraded);
        assert_eq!(verdict(&[Active], Counts { under_min_isr: 1, ..none }), Verdict::Unhealthy);
        assert_eq!(verdict(&[Fenced, Unresponsive], none), Verdict::Unhealthy);
        assert_eq!(verdict(&[], none), Verdict::Unhealthy);

        let topology = topology(&[Fenced, Active, Fenced], Counts { offline: 1, ..none });
        let reasons = Health::assess(&topology, &ControllerContact::default(), &LeaderReports::default()).reasons;
        assert!(reasons[0].text.starts_with("1 partition is offline"), "{}", reasons[0].text);
        assert!(reasons[1].text.starts_with("Brokers 1 and 3 are fenced"), "{}", reasons[1].text);
    }

    #[test]
    fn intact_metadata_does_not_hide_what_leaders_report() {
        let topology = topology(&[Active], Counts::default());
        let verdict = |late_transactions, tiered_log_gaps| {
            let reports = LeaderReports { late_transactions, tiered_log_gaps };
            Health::assess(&topology, &ControllerContact::default(), &reports).verdict
        };
        assert_eq!(verdict(1.0, 0.0), Verdict::Degraded);
        assert_eq!(verdict(0.0, 1.0), Verdict::Unhealthy);
    }

    #[test]
    fn intact_metadata_does_not_hide_a_lost_controller() {
        let topology = topology(&[Active, Active], Counts::default());
        let verdict = |is_leaderless, connected, disconnected| {
            let controller = ControllerContact { is_leaderless, connected, disconnected };
            Health::assess(&topology, &controller, &LeaderReports::default()).verdict
        };
        assert_eq!(verdict(false, 0, vec![1, 2]), Verdict::Unhealthy);
        assert_eq!(verdict(true, 0, vec![]), Verdict::Unhealthy);
        assert_eq!(verdict(true, 2, vec![]), Verdict::Degraded);
        assert_eq!(verdict(false, 1, vec![2]), Verdict::Degraded);
    }
}
