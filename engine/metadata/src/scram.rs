//! The SCRAM credentials of users (KIP-554). The metadata holds derived keys, never a password.

use std::collections::BTreeMap;
use std::fmt;

use sakia_protocol::binary::{binary_enum, binary_struct};

/// The credentials of each user, by mechanism.
pub type ScramCredentials = BTreeMap<String, BTreeMap<ScramMechanism, ScramCredential>>;

/// A SCRAM mechanism. The discriminant is its code in the Kafka protocol.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum ScramMechanism {
    Sha256 = 1,
    Sha512 = 2,
}

impl ScramMechanism {
    pub const ALL: [Self; 2] = [Self::Sha256, Self::Sha512];

    /// Returns the SASL name of the mechanism.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Sha256 => "SCRAM-SHA-256",
            Self::Sha512 => "SCRAM-SHA-512",
        }
    }

    /// Looks up a mechanism by its SASL name.
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|mechanism| mechanism.name() == name)
    }

    /// Looks up a mechanism by its code in the Kafka protocol.
    pub fn from_code(code: i8) -> Option<Self> {
        Self::ALL.into_iter().find(|mechanism| *mechanism as i8 == code)
    }
}

/// What a server stores to verify a password (RFC 5802, section 3). The `Debug` output omits the keys.
#[derive(Clone, PartialEq, Eq)]
pub struct ScramCredential {
    pub salt: Vec<u8>,
    /// `H(ClientKey)`.
    pub stored_key: Vec<u8>,
    /// `HMAC(SaltedPassword, "Server Key")`.
    pub server_key: Vec<u8>,
    pub iterations: u32,
}

impl fmt::Debug for ScramCredential {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ScramCredential").field("iterations", &self.iterations).finish_non_exhaustive()
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ScramChange {
    pub user: String,
    pub mechanism: ScramMechanism,
    /// The new credential. `None` deletes it.
    pub credential: Option<ScramCredential>,
}

impl ScramChange {
    /// Applies the change. A user without any credential is removed.
    pub fn apply_to(&self, credentials: &mut ScramCredentials) {
        let of_user = credentials.entry(self.user.clone()).or_default();
        match &self.credential {
            Some(credential) => of_user.insert(self.mechanism, credential.clone()),
            None => of_user.remove(&self.mechanism),
        };
        if of_user.is_empty() {
            credentials.remove(&self.user);
        }
    }
}

binary_enum!(ScramMechanism { Sha256 = 1, Sha512 = 2 });
binary_struct!(ScramCredential { salt, stored_key, server_key, iterations });
binary_struct!(ScramChange { user, mechanism, credential });
