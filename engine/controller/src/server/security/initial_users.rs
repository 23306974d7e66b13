//! Creates the users of `initial.scram.users`, the counterpart of `kafka-storage format --add-scram`.
//!
//! They are created once, while the cluster has never had a SCRAM user. That covers a new cluster and one that enables
//! SCRAM later, and a deleted user does not return at a restart. Until then, the controller listener authenticates them
//! from the config, so that controllers can use SCRAM before they have a quorum.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use sakia_io::random_bytes;
use sakia_metadata::Image;
use sakia_metadata::scram::{ScramChange, ScramCredentials};
use sakia_security::sasl::scram::InitialScramUser;
use tracing::info;

use crate::command::CreateInitialScramUsers;
use crate::{Controller, ProposeError};

/// The longest interval between two checks of whether this controller can create the users.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);

pub(crate) struct InitialUsers {
    changes: Vec<ScramChange>,
    credentials: Arc<ScramCredentials>,
}

impl InitialUsers {
    pub(crate) fn new(users: &[InitialScramUser]) -> Self {
        let changes: Vec<_> = users.iter().map(|user| user.to_change(&random_bytes::<32>())).collect();
        let mut credentials = ScramCredentials::new();
        for change in &changes {
            change.apply_to(&mut credentials);
        }
        Self { changes, credentials: Arc::new(credentials) }
    }

    /// Returns the credentials with which the controller listener authenticates peers.
    pub(crate) fn credentials(&self, image: &Image) -> Arc<ScramCredentials> {
        if image.has_had_scram_users { image.scram_credentials.clone() } else { self.credentials.clone() }
    }

    /// Creates the users as soon as this controller is active.
    pub(crate) async fn run(self: Rc<Self>, controller: Controller) {
        while self.is_pending(&controller.image()) {
            // A failure means that this controller is not active, and the next round tries again.
            let _ = self.create(&controller).await;
            controller.wait_for_entry_after(controller.commit_index(), CHECK_INTERVAL).await;
        }
    }

    /// Creates the users if they are due. Broker registration waits for this, so a broker's first image has them.
    pub(crate) async fn create(&self, controller: &Controller) -> Result<(), ProposeError> {
        if !self.is_pending(&controller.image()) {
            return Ok(());
        }
        let changes = self.changes.clone();
        if !controller.propose(CreateInitialScramUsers { changes }).await?.events.is_empty() {
            let users: Vec<_> = self.credentials.keys().collect();
            info!(?users, "created the users of initial.scram.users");
        }
        Ok(())
    }

    fn is_pending(&self, image: &Image) -> bool {
        !self.changes.is_empty() && !image.has_had_scram_users
    }
}
