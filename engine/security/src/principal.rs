//! The identity of a peer.

use std::fmt;

const USER_TYPE: &str = "User";

/// An identity in Kafka's form `type:name`, such as `User:alice`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Principal(Box<str>);

impl Principal {
    pub fn user(name: &str) -> Self {
        Self(format!("{USER_TYPE}:{name}").into())
    }

    /// Returns `User:ANONYMOUS`, the principal of a peer that has not authenticated.
    pub fn anonymous() -> Self {
        Self::user("ANONYMOUS")
    }

    /// Parses `type:name`. Returns `None` if there is no colon.
    pub fn parse(text: &str) -> Option<Self> {
        text.contains(':').then(|| Self(text.into()))
    }

    /// Returns `type:name`, which is the form in ACLs and `super.users`.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns the name without the type, which is the form in quotas.
    pub fn name(&self) -> &str {
        self.0.split_once(':').expect("a principal contains a colon").1
    }
}

impl fmt::Display for Principal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}
