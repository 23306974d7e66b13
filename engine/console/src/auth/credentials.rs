//! Checks the credentials that Kafka clients use: SCRAM and PLAIN passwords, and OAUTHBEARER tokens.

use std::sync::Arc;

use sakia_config::BrokerConfig;
use sakia_io::wall_clock_ms;
use sakia_metadata::scram::{ScramCredential, ScramCredentials, ScramMechanism};
use sakia_network::authentication::SaslListener;
use sakia_network::node_security::NodeSecurity;
use sakia_network::offload::Offload;
use sakia_security::sasl::scram::{derive_credential, salt_password};
use sakia_security::{Principal, Secret};

/// A user whose credential has been verified.
pub(super) struct Login {
    pub(super) principal: Principal,
    credential: Credential,
}

enum Credential {
    Scram(ScramMechanism, ScramCredential),
    /// A password from the static config of a listener.
    Plain(Arc<SaslListener>, Secret),
    Token {
        expires_at_ms: Option<i64>,
    },
}

impl Login {
    /// Returns whether the credential has neither expired, nor been changed or deleted.
    pub(super) fn is_valid(&self, users: &ScramCredentials) -> bool {
        match &self.credential {
            Credential::Scram(mechanism, credential) => {
                users.get(self.principal.name()).and_then(|user| user.get(mechanism)) == Some(credential)
            }
            Credential::Plain(listener, password) => has_plain_user(listener, self.principal.name(), password),
            Credential::Token { expires_at_ms } => expires_at_ms.is_none_or(|expiry| wall_clock_ms() < expiry),
        }
    }
}

pub(super) struct CredentialVerifier {
    /// The SASL listeners of this node.
    listeners: Vec<Arc<SaslListener>>,
    /// Runs hashing and signature checks one at a time, outside the control thread.
    offload: Offload,
}

impl CredentialVerifier {
    pub(super) fn new(config: &BrokerConfig, security: &NodeSecurity) -> Self {
        let listeners = config.security.listeners.keys().filter_map(|name| security.listener(name).sasl).collect();
        Self { listeners, offload: Offload::default() }
    }

    pub(super) fn accepts_tokens(&self) -> bool {
        self.listeners.iter().any(|listener| listener.config().oauthbearer.is_some())
    }

    pub(super) async fn verify_password(
        &self,
        user: &str,
        password: &Secret,
        users: &ScramCredentials,
    ) -> Option<Login> {
        let plain = self.listeners.iter().find(|listener| has_plain_user(listener, user, password));
        let credential = if let Some(listener) = plain {
            Credential::Plain(listener.clone(), password.clone())
        } else {
            // An unknown user waits in the same queue as a known one.
            let stored = users.get(user).cloned().unwrap_or_default();
            let password = password.clone();
            let find = move || stored.into_iter().find(|(mechanism, it)| is_password_of(*mechanism, it, &password));
            let (mechanism, credential) = self.offload.run(find).await?;
            Credential::Scram(mechanism, credential)
        };
        Some(Login { principal: Principal::user(user), credential })
    }

    pub(super) async fn verify_token(&self, token: &Secret) -> Option<Login> {
        let listeners = self.listeners.clone();
        let token = token.clone();
        let now_ms = wall_clock_ms();
        let validate = move || listeners.iter().find_map(|listener| listener.validate_token(&token, now_ms));
        let user = self.offload.run(validate).await?;
        Some(Login { principal: user.principal, credential: Credential::Token { expires_at_ms: user.expires_at_ms } })
    }
}

fn has_plain_user(listener: &SaslListener, user: &str, password: &Secret) -> bool {
    listener.config().plain.as_ref().is_some_and(|users| users.get(user) == Some(password))
}

/// The comparison need not take constant time, because it compares hashes that the user cannot choose.
fn is_password_of(mechanism: ScramMechanism, stored: &ScramCredential, password: &Secret) -> bool {
    let salted = salt_password(mechanism, password, &stored.salt, stored.iterations.max(1));
    derive_credential(mechanism, &salted, &stored.salt, stored.iterations).stored_key == stored.stored_key
}
