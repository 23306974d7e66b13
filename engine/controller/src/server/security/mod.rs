//! Security on the controller, and the handlers of the security APIs that brokers share with it.
//!
//! `authorization` is the step that every request passes, and `envelope` restores the identity of a client whose
//! request a broker has forwarded. `acls`, `scram` and `quotas` describe and alter the security metadata, and
//! `initial_users` creates the first SCRAM users.

mod acl_filter;
pub(super) mod acls;
mod authorization;
pub(super) mod envelope;
mod initial_users;
pub(super) mod quotas;
pub(super) mod scram;

pub use acls::{check_acl_codes, describe_acls};
pub use authorization::CLUSTER_DENIED;
pub(super) use authorization::{Authorization, authorize_config_resource};
pub(super) use initial_users::InitialUsers;
pub use quotas::describe_client_quotas;
pub use scram::describe_user_scram_credentials;

use super::{ApiError, invalid_request};
use crate::CommandError;
use crate::limits::{SECURITY_CHANGES_MAX, SECURITY_NAME_BYTES_MAX};

fn check_name_length(name: &str) -> Result<(), ApiError> {
    if name.len() > SECURITY_NAME_BYTES_MAX {
        return Err(invalid_request(format!("A name cannot be longer than {SECURITY_NAME_BYTES_MAX} bytes.")));
    }
    Ok(())
}

fn check_change_count(count: usize) -> Result<(), CommandError> {
    if count > SECURITY_CHANGES_MAX {
        return Err(CommandError::TooMany { resource: "changes in one request", max: SECURITY_CHANGES_MAX });
    }
    Ok(())
}
