//! The context of one admin request.

use std::fmt;
use std::time::Duration;

use sakia_io::{Instant, now};
use sakia_metadata::Image;
use sakia_metadata::acl::{AclOperation, ResourceType};
use sakia_network::access_control::{Access, AccessControl};
use sakia_network::connection::Request;
use sakia_protocol::api::error::ErrorCode;

use super::ApiError;
use crate::Controller;

/// The bounds on a request's timeout. They equal those on the time for which a forwarding broker waits.
const TIMEOUT_MIN: Duration = Duration::from_secs(1);
const TIMEOUT_MAX: Duration = Duration::from_secs(30);

/// The controller as one client may use it. A handler that needs more receives it as a separate argument.
pub(crate) struct AdminContext<'a> {
    pub(crate) controller: &'a Controller,
    pub(crate) request: &'a Request,
    pub(crate) access_control: &'a AccessControl,
    pub(crate) arrived_at: Instant,
}

/// The permissions of the client that has sent a request, as a broker or a controller knows them.
pub trait ClientAccess {
    /// Calls `check` with the current metadata, and the permissions that the client has in it.
    fn with_access<T>(&self, check: impl FnOnce(&Image, Access<'_>) -> T) -> T;

    /// Checks an operation that the client asks for. A denial goes to the audit log.
    fn authorize(&self, operation: AclOperation, resource_type: ResourceType, name: &str) -> bool {
        self.with_access(|_, access| access.authorize(operation, resource_type, name))
    }
}

impl ClientAccess for AdminContext<'_> {
    fn with_access<T>(&self, check: impl FnOnce(&Image, Access<'_>) -> T) -> T {
        let image = self.controller.image();
        check(&image, self.access_control.access(&image.acls, self.request))
    }
}

impl AdminContext<'_> {
    /// Fails once the client has stopped waiting, so that a delayed request cannot undo what the client did next.
    /// `timeout_ms` is `None` if the request has no such field.
    pub(crate) fn check_deadline(&self, timeout_ms: Option<i32>) -> Result<(), ApiError> {
        let timeout = timeout_ms.map_or(TIMEOUT_MAX, |ms| Duration::from_millis(u64::try_from(ms).unwrap_or(0)));
        let deadline = self.arrived_at + timeout.clamp(TIMEOUT_MIN, TIMEOUT_MAX);
        if now() < deadline { Ok(()) } else { Err(ErrorCode::RequestTimedOut.into()) }
    }

    /// Writes a change that the client makes to the audit log.
    ///
    /// Changes of security settings and of the cluster itself are logged before they are proposed, so that not even a
    /// crash or a change of the leader hides one.
    pub(crate) fn audit(&self, change: fmt::Arguments<'_>) {
        self.access_control.log_change(self.request, change);
    }

    /// Logs a change whose commit was not confirmed, because it can still take effect.
    pub(crate) fn audit_if_unknown<T>(&self, outcome: &Result<T, ApiError>, change: fmt::Arguments<'_>) {
        if outcome.as_ref().is_err_and(|error| error.is_outcome_unknown) {
            self.audit(format_args!("may have {change}; the outcome is unknown"));
        }
    }
}
