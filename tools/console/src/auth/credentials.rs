//! Has a broker check the credentials that Kafka clients use: SCRAM and PLAIN passwords, and OAUTHBEARER tokens.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::Duration;

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use sakia_admin::metadata::ClusterMetadata;
use sakia_io::{Instant, now};
use sakia_metadata::scram::ScramMechanism;
use sakia_protocol::messages::sasl_handshake::SaslHandshakeRequest;
use sakia_security::Secret;
use sakia_security::config::{ClientSecurityConfig, SaslClientConfig, TokenSource};

use super::{LoginError, LoginForm};
use crate::brokers::Address;
use crate::context::Services;
use crate::user::User;

const PLAIN: &str = "PLAIN";
const OAUTHBEARER: &str = "OAUTHBEARER";

/// How long a broker may take for the handshakes and the first response.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(2);

/// How long the mechanisms of the listener are remembered.
const MECHANISMS_LIFETIME: Duration = Duration::from_mins(1);

#[derive(Default)]
pub(super) struct CredentialVerifier {
    /// The mechanisms that the listener offers, and when they expire.
    mechanisms: RefCell<Option<(Vec<String>, Instant)>>,
    /// The time until which the login form starts no further probe, because anybody can request it.
    next_probe_at: Cell<Option<Instant>>,
}

impl CredentialVerifier {
    pub(super) async fn probe(&self, services: &Services) {
        if self.next_probe_at.get().is_none_or(|time| time <= now()) {
            self.next_probe_at.set(Some(now() + LOGIN_TIMEOUT));
            // After a failure, the last known mechanisms apply.
            let _ = self.mechanisms(services).await;
        }
    }

    pub(super) fn accepts_tokens(&self) -> bool {
        self.mechanisms.borrow().as_ref().is_some_and(|(mechanisms, _)| mechanisms.iter().any(|it| it == OAUTHBEARER))
    }

    /// Returns the SASL mechanisms of the listener, which it lists in response to a handshake.
    async fn mechanisms(&self, services: &Services) -> Result<Vec<String>, LoginError> {
        if let Some((mechanisms, _)) = self.mechanisms.borrow().as_ref().filter(|(_, expiry)| now() < *expiry) {
            return Ok(mechanisms.clone());
        }
        // A broker would log any mechanism that it does not offer as a failure.
        let own = services.config.client.sasl.as_ref().map_or(PLAIN, mechanism_name);
        let request = SaslHandshakeRequest { mechanism: own.to_owned() };
        let probe = connect_as(services, None, None).await?;
        let response =
            services.bootstrap.on_any(async |address| probe.clients.call(address, &request, LOGIN_TIMEOUT).await);
        let mechanisms = response.await.map_err(|_| LoginError::NoBroker)?.mechanisms;
        self.mechanisms.replace(Some((mechanisms.clone(), now() + MECHANISMS_LIFETIME)));
        Ok(mechanisms)
    }

    /// Tries the credentials with each mechanism of the listener that can carry them.
    pub(super) async fn verify(&self, services: &Services, form: &LoginForm) -> Result<User, LoginError> {
        let offered = self.mechanisms(services).await?;
        let (name, candidates, rejection) = if form.token.expose().is_empty() {
            (form.username.clone(), password_logins(form, &services.config.client), LoginError::WrongPassword)
        } else {
            let token = TokenSource::Fixed(form.token.clone());
            let login = SaslClientConfig::OAuthBearer { token, extensions: BTreeMap::new() };
            (subject_of(&form.token), vec![login], LoginError::InvalidToken)
        };
        for login in candidates.iter().filter(|login| offered.iter().any(|it| it == mechanism_name(login))) {
            let user = connect_as(services, Some(name.clone()), Some(login)).await?;
            let is_accepted = async |address: &Address| match user
                .clients
                .call(address, &ClusterMetadata::cluster_request(), LOGIN_TIMEOUT)
                .await
            {
                Ok(_) => Ok(true),
                Err(_) if user.is_rejected() => Ok(false),
                Err(error) => Err(error),
            };
            if services.bootstrap.on_any(is_accepted).await.map_err(|_| LoginError::NoBroker)? {
                return Ok(user);
            }
        }
        Err(rejection)
    }
}

async fn connect_as(
    services: &Services,
    name: Option<String>,
    login: Option<&SaslClientConfig>,
) -> Result<User, LoginError> {
    let connector = services.own_user.clients.connector().with_sasl(login).await;
    Ok(User::new(name, connector.map_err(|_| LoginError::InvalidToken)?))
}

/// PLAIN reveals the password, so it comes last. It also needs TLS, unless the operator has chosen it for the console.
fn password_logins(
    LoginForm { username, password, .. }: &LoginForm,
    own: &ClientSecurityConfig,
) -> Vec<SaslClientConfig> {
    let scram =
        |mechanism| SaslClientConfig::Scram { mechanism, username: username.clone(), password: password.clone() };
    let plain = SaslClientConfig::Plain { username: username.clone(), password: password.clone() };
    let allows_plain = own.tls.is_some() || matches!(own.sasl, Some(SaslClientConfig::Plain { .. }));
    [ScramMechanism::Sha512, ScramMechanism::Sha256]
        .map(scram)
        .into_iter()
        .chain(allows_plain.then_some(plain))
        .collect()
}

fn mechanism_name(login: &SaslClientConfig) -> &'static str {
    match login {
        SaslClientConfig::Plain { .. } => PLAIN,
        SaslClientConfig::Scram { mechanism, .. } => mechanism.name(),
        SaslClientConfig::OAuthBearer { .. } => OAUTHBEARER,
    }
}

/// Returns the name under which the user of a token is shown. Only the brokers verify the token.
fn subject_of(token: &Secret) -> String {
    let subject = || {
        let payload = BASE64_URL_SAFE_NO_PAD.decode(token.expose().split('.').nth(1)?).ok()?;
        Some(serde_json::from_slice::<serde_json::Value>(&payload).ok()?.get("sub")?.as_str()?.to_owned())
    };
    subject().unwrap_or_else(|| "OAuth user".to_owned())
}
