//! The state machine of the broker's registration with the controller. This module performs no I/O.
//!
//! | from | event | to |
//! | --- | --- | --- |
//! | any | The controller accepts a registration. | `Registered`, or `Retiring` if the epoch is being retired |
//! | `Registered` | The broker needs a new epoch. | `Retiring` |
//! | `Registered`, `Retiring` | The controller no longer knows the epoch. | `Lost` |
//! | `Retiring` | The controller has moved leadership away. | `Retired` |
//!
//! The controller returns the same epoch when the same incarnation registers again. Retiring an epoch therefore starts
//! a new incarnation.

use sakia_protocol::ids::{BrokerEpoch, Uuid};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum RegistrationState {
    /// This process has not registered yet.
    Unregistered,
    /// The broker is registered and sends heartbeats. The controller may still have it fenced.
    Registered { epoch: BrokerEpoch },
    /// The broker is registered, and its heartbeats request a controlled shutdown so that it can obtain a new epoch.
    Retiring { epoch: BrokerEpoch },
    /// The controller rejected a heartbeat, and the broker is registering again under the same incarnation.
    Lost { epoch: BrokerEpoch, is_retiring: bool },
    /// The controller ended the epoch at the broker's request, and the broker is registering under a new incarnation.
    Retired { epoch: BrokerEpoch },
}

/// The broker's registration, and what the next registration request has to report.
#[derive(Clone, Copy, Debug)]
pub(super) struct Registration {
    state: RegistrationState,
    /// The random incarnation ID. It changes whenever an epoch is retired.
    incarnation: Uuid,
    /// The last epoch that this process retired. Later registrations report it as cleanly shut down (R3).
    last_retired_epoch: Option<BrokerEpoch>,
    /// The epoch named by the latest renewal request. The request has no effect unless that epoch is current.
    renewal_epoch: Option<BrokerEpoch>,
    /// The latest epoch whose WAL stream another broker has sealed.
    sealed_epoch: Option<BrokerEpoch>,
    /// Whether a log has lost data and the controller has yet to accept a registration as an unclean restart (R3).
    has_unreported_log_loss: bool,
}

impl Registration {
    pub(super) fn new(incarnation: Uuid) -> Self {
        Self {
            state: RegistrationState::Unregistered,
            incarnation,
            last_retired_epoch: None,
            renewal_epoch: None,
            sealed_epoch: None,
            has_unreported_log_loss: false,
        }
    }

    /// Returns the current broker epoch, or `None` while the broker is not registered.
    pub(super) fn epoch(&self) -> Option<BrokerEpoch> {
        match self.state {
            RegistrationState::Registered { epoch } | RegistrationState::Retiring { epoch } => Some(epoch),
            _ => None,
        }
    }

    /// Returns the most recent broker epoch of this process, even if it has been lost or retired.
    pub(super) fn last_epoch(&self) -> Option<BrokerEpoch> {
        match self.state {
            RegistrationState::Unregistered => None,
            RegistrationState::Registered { epoch }
            | RegistrationState::Retiring { epoch }
            | RegistrationState::Lost { epoch, .. }
            | RegistrationState::Retired { epoch } => Some(epoch),
        }
    }

    pub(super) fn incarnation(&self) -> Uuid {
        self.incarnation
    }

    pub(super) fn last_retired_epoch(&self) -> Option<BrokerEpoch> {
        self.last_retired_epoch
    }

    /// Returns whether the current incarnation has been registered at any time.
    pub(super) fn has_incarnation_registered(&self) -> bool {
        !matches!(self.state, RegistrationState::Unregistered | RegistrationState::Retired { .. })
    }

    pub(super) fn is_retiring(&self) -> bool {
        matches!(self.state, RegistrationState::Retiring { .. } | RegistrationState::Lost { is_retiring: true, .. })
    }

    pub(super) fn has_unreported_log_loss(&self) -> bool {
        self.has_unreported_log_loss
    }

    /// Returns the current broker epoch if its renewal has been requested.
    pub(super) fn epoch_to_renew(&self) -> Option<BrokerEpoch> {
        self.epoch().filter(|epoch| self.renewal_epoch == Some(*epoch))
    }

    /// Requests the renewal of `epoch`. A late request for an earlier epoch does not cancel one for a later epoch.
    pub(super) fn request_renewal(&mut self, epoch: BrokerEpoch) {
        self.renewal_epoch = self.renewal_epoch.max(Some(epoch));
    }

    /// Returns whether another broker has sealed the WAL stream of the current broker epoch.
    pub(super) fn is_stream_sealed(&self) -> bool {
        self.epoch().is_some_and(|epoch| self.sealed_epoch == Some(epoch))
    }

    pub(super) fn on_stream_sealed(&mut self, epoch: BrokerEpoch) {
        self.sealed_epoch = self.sealed_epoch.max(Some(epoch));
    }

    pub(super) fn on_log_lost(&mut self) {
        self.has_unreported_log_loss = true;
    }

    pub(super) fn on_log_loss_reported(&mut self) {
        self.has_unreported_log_loss = false;
    }

    /// Records that the controller accepted a registration. If it returned the epoch that was being retired, the
    /// retirement continues.
    pub(super) fn on_registered(&mut self, epoch: BrokerEpoch) {
        self.state = if self.is_retiring() && self.last_epoch() == Some(epoch) {
            RegistrationState::Retiring { epoch }
        } else {
            RegistrationState::Registered { epoch }
        };
    }

    /// Records that the controller no longer knows `epoch`, which is the current one.
    pub(super) fn on_lost(&mut self, epoch: BrokerEpoch) {
        self.state = RegistrationState::Lost { epoch, is_retiring: self.is_retiring() };
    }

    /// Starts retiring `epoch`. This has no effect if another epoch has replaced it.
    pub(super) fn begin_retiring(&mut self, epoch: BrokerEpoch) {
        match &mut self.state {
            RegistrationState::Registered { epoch: current } if *current == epoch => {
                self.state = RegistrationState::Retiring { epoch };
            }
            RegistrationState::Lost { epoch: lost, is_retiring } if *lost == epoch => *is_retiring = true,
            _ => {}
        }
    }

    /// Records that the controller ended `epoch`, which is the current one, and starts a new incarnation.
    pub(super) fn on_retired(&mut self, epoch: BrokerEpoch, next_incarnation: Uuid) {
        self.state = RegistrationState::Retired { epoch };
        self.last_retired_epoch = Some(epoch);
        self.incarnation = next_incarnation;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retirement_continues_only_if_a_lost_registration_regains_its_epoch() {
        let [first, second] = [5, 9].map(BrokerEpoch::new);
        let mut lost = Registration::new(Uuid::ZERO);
        lost.on_registered(first);
        lost.request_renewal(first);
        lost.on_lost(first);
        lost.begin_retiring(first);
        assert_eq!((lost.epoch(), lost.last_epoch(), lost.epoch_to_renew()), (None, Some(first), None));
        for (epoch, is_retiring) in [(first, true), (second, false)] {
            let mut registration = lost;
            registration.on_registered(epoch);
            assert_eq!(registration.is_retiring(), is_retiring);
            assert_eq!(registration.epoch_to_renew().is_some(), is_retiring);
        }
    }

    #[test]
    fn stale_renewal_request_does_not_cancel_the_current_one() {
        let [stale, current] = [5, 9].map(BrokerEpoch::new);
        let mut registration = Registration::new(Uuid::ZERO);
        registration.on_registered(current);
        registration.request_renewal(current);
        registration.request_renewal(stale);
        assert_eq!(registration.epoch_to_renew(), Some(current));
    }

    #[test]
    fn only_a_seal_of_the_current_epoch_counts() {
        let [stale, current, next] = [5, 9, 12].map(BrokerEpoch::new);
        let mut registration = Registration::new(Uuid::ZERO);
        registration.on_registered(current);
        registration.request_renewal(current);
        registration.on_stream_sealed(stale);
        assert!(!registration.is_stream_sealed());
        registration.on_stream_sealed(current);
        registration.on_stream_sealed(stale);
        assert!(registration.is_stream_sealed());
        registration.on_registered(next);
        assert!(!registration.is_stream_sealed());
    }

    #[test]
    fn retiring_an_epoch_starts_an_unregistered_incarnation() {
        let [first, second] = [5, 9].map(BrokerEpoch::new);
        let next_incarnation = Uuid::from_bytes([1; 16]);
        let mut registration = Registration::new(Uuid::ZERO);
        registration.on_registered(first);
        registration.begin_retiring(first);
        assert!(registration.has_incarnation_registered());
        registration.on_retired(first, next_incarnation);
        assert!(!registration.has_incarnation_registered());
        assert_eq!((registration.epoch(), registration.incarnation()), (None, next_incarnation));
        registration.on_registered(second);
        registration.begin_retiring(first);
        assert!(!registration.is_retiring(), "a stale epoch does not affect the current one");
        assert_eq!(registration.last_retired_epoch(), Some(first));
    }
}
