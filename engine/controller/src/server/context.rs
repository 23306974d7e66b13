//! The context of one admin request.

use std::fmt;

use sakia_metadata::acl::{AclOperation, ResourceType};
use sakia_network::access_control::{Access, AccessControl};
use sakia_network::connection::Request;

use crate::Controller;

/// The controller as one client may use it. A handler that needs more receives it as a separate argument.
pub(crate) struct AdminContext<'a> {
    pub(crate) controller: &'a Controller,
    pub(crate) request: &'a Request,
    pub(crate) access_control: &'a AccessControl,
}

impl AdminContext<'_> {
    /// Calls `check` with the permissions that the client has now.
    pub(crate) fn with_access<T>(&self, check: impl FnOnce(Access<'_>) -> T) -> T {
        let image = self.controller.image();
        check(self.access_control.access(&image.acls, self.request))
    }

    /// Checks an operation that the client asks for. A denial goes to the audit log.
    pub(crate) fn authorize(&self, operation: AclOperation, resource_type: ResourceType, name: &str) -> bool {
        self.with_access(|access| access.authorize(operation, resource_type, name))
    }

    /// Writes a change that the client has made to the audit log.
    pub(crate) fn audit(&self, change: fmt::Arguments<'_>) {
        self.access_control.log_change(self.request, change);
    }
}
