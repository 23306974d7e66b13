//! The result of a page: a template with its view, or an error.

use hyper::StatusCode;
use minijinja::Value;
use sakia_admin::format::clip;
use sakia_metadata::acl::{AclOperation, ResourceType};
use sakia_protocol::api::error::ErrorCode;
use serde::Serialize;

use crate::brokers::bootstrap::NoBroker;

/// A page that is ready to be rendered.
pub(crate) struct Page {
    pub(crate) template: &'static str,
    pub(crate) title: String,
    pub(crate) view: Value,
    pub(crate) status: StatusCode,
    pub(crate) refreshes: bool,
}

impl Page {
    /// Creates a page. The fields of `view` become the variables of the template.
    pub(crate) fn new(template: &'static str, title: impl Into<String>, view: impl Serialize) -> Self {
        let view = Value::from_serialize(view);
        Self { template, title: title.into(), view, status: StatusCode::OK, refreshes: true }
    }

    /// Keeps the browser from reloading the page periodically.
    pub(crate) fn without_refresh(self) -> Self {
        Self { refreshes: false, ..self }
    }
}

/// The reason that a page cannot be shown. The `Display` output is addressed to the user.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub(crate) enum PageError {
    /// The resource does not exist. The text is a complete sentence.
    #[error("{0}")]
    NotFound(String),
    #[error("This page needs the {operation:?} permission on {}.", describe_resource(*.resource_type, .name))]
    Forbidden { operation: AclOperation, resource_type: ResourceType, name: String },
    #[error("The parameter \"{name}\" {reason}.")]
    BadParameter { name: String, reason: String },
    #[error(transparent)]
    MetadataNotLoaded(#[from] NoBroker),
    /// The data cannot be obtained now. The text is a complete sentence.
    #[error("{0}")]
    Unavailable(String),
    #[error(
        "This console shows no records without authentication, because other machines can reach it. Set \
         console.auth.token, or set console.records=all to let all of them read every record."
    )]
    AnonymousRecordsDisabled,
}

impl PageError {
    /// Creates the error for a parameter. `reason` continues the sentence, as in "must be a number".
    pub(crate) fn bad_parameter(name: &str, reason: impl Into<String>) -> Self {
        Self::BadParameter { name: name.to_owned(), reason: reason.into() }
    }

    /// Fails if a broker's response has an error.
    pub(crate) fn check(error_code: i16) -> Result<(), Self> {
        match ErrorCode::from_wire(error_code) {
            ErrorCode::None => Ok(()),
            error => Err(Self::Unavailable(format!("The broker has responded with {error}."))),
        }
    }

    /// Returns the page that explains the error. It refreshes if the cause is temporary.
    pub(crate) fn into_page(self) -> Page {
        let (status, title) = match self {
            Self::NotFound(_) => (StatusCode::NOT_FOUND, "Not found"),
            Self::Forbidden { .. } | Self::AnonymousRecordsDisabled => (StatusCode::FORBIDDEN, "Access denied"),
            Self::BadParameter { .. } => (StatusCode::BAD_REQUEST, "Invalid request"),
            Self::MetadataNotLoaded(_) => (StatusCode::SERVICE_UNAVAILABLE, "Waiting for metadata"),
            Self::Unavailable(_) => (StatusCode::SERVICE_UNAVAILABLE, "Unavailable"),
        };
        let page = Page::new("error.html", title, minijinja::context! { message => self.to_string() });
        Page { status, refreshes: status == StatusCode::SERVICE_UNAVAILABLE, ..page }
    }
}

fn describe_resource(resource_type: ResourceType, name: &str) -> String {
    match resource_type {
        ResourceType::Cluster => "the cluster".to_owned(),
        other => format!("{} \"{}\"", format!("{other:?}").to_lowercase(), clip(name, 249)),
    }
}
