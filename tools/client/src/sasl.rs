//! The SASL credentials of a tool, and the advice for its user when a login fails.

use std::time::{Duration, Instant};

use ring::rand::{SecureRandom, SystemRandom};
use sakia_network::authentication::oauth::TokenProvider;
use sakia_protocol::api::error::ErrorCode;
use sakia_security::Secret;
use sakia_security::config::{SaslClientConfig, TokenSource};
use sakia_security::sasl::{LoginError, SaslLogin};

/// The share of a session's lifetime after which it is renewed.
const RENEWAL_SHARE: f64 = 0.8;

/// Returns an OAUTHBEARER token, or the reason why there is none. It may block.
pub type TokenSupplier = Box<dyn Fn() -> Result<Secret, String> + Send + Sync>;

/// The mechanism and the credentials of a client. OAUTHBEARER tokens are cached until shortly before they expire.
pub struct SaslCredentials {
    config: SaslClientConfig,
    tokens: Option<TokenSupplier>,
}

impl SaslCredentials {
    pub(crate) fn new(config: SaslClientConfig) -> Self {
        let tokens: Option<TokenSupplier> = match &config {
            SaslClientConfig::OAuthBearer { token, .. } => {
                // For MSK, this provider returns the error of a program that does not call `with_msk_signer`.
                let provider = TokenProvider::new(token.clone());
                Some(Box::new(move || provider.token().map_err(|error| error.to_string())))
            }
            SaslClientConfig::Plain { .. } | SaslClientConfig::Scram { .. } => None,
        };
        Self { config, tokens }
    }

    /// See [`Connector::with_msk_signer`](crate::Connector::with_msk_signer). Returns `None` for other credentials.
    pub(crate) fn with_msk_signer(&self, new_signer: impl FnOnce(Option<String>) -> TokenSupplier) -> Option<Self> {
        let SaslClientConfig::OAuthBearer { token: TokenSource::MskIam { profile }, .. } = &self.config else {
            return None;
        };
        Some(Self { config: self.config.clone(), tokens: Some(new_signer(profile.clone())) })
    }

    /// Prepares one authentication. It blocks while an OAUTHBEARER token is obtained.
    ///
    /// # Errors
    /// Returns the reason if there is no token, or if the mechanism cannot represent the credentials.
    pub fn start(&self) -> Result<SaslLogin, String> {
        let token = self.tokens.as_ref().map(|supplier| supplier()).transpose()?;
        SaslLogin::start(&self.config, &secure_random(), token.as_ref()).map_err(|error| self.explain(error))
    }

    /// Returns the cause of a failed login and its remedy.
    pub fn explain(&self, error: LoginError) -> String {
        match error {
            LoginError::HandshakeRejected(ErrorCode::IllegalSaslState) => {
                "the listener does not use SASL; set security.protocol to SSL or PLAINTEXT, or check the port".into()
            }
            LoginError::HandshakeRejected(error) => format!("{error}; see the broker's log"),
            LoginError::UnsupportedMechanism { requested, enabled } => {
                format!("the listener does not offer {requested}; set sasl.mechanism to {}", enabled.join(" or "))
            }
            LoginError::Rejected { error, message } => {
                format!("{}; {}", message.unwrap_or_else(|| error.to_string()), self.remedy())
            }
            LoginError::Mechanism(error) => error.to_string(),
        }
    }

    fn remedy(&self) -> String {
        match &self.config {
            SaslClientConfig::Plain { username, .. } | SaslClientConfig::Scram { username, .. } => {
                format!("check that user {username} exists and that the password is correct")
            }
            SaslClientConfig::OAuthBearer { token: TokenSource::MskIam { .. }, .. } => {
                "check that the IAM policy of the AWS credentials allows kafka-cluster:Connect".to_owned()
            }
            SaslClientConfig::OAuthBearer { .. } => "check the token's expiry, audience and issuer".to_owned(),
        }
    }
}

/// Returns the time from which a session that starts now must be renewed before any request, if it expires.
pub fn renewal_time(session_lifetime_ms: i64) -> Option<Instant> {
    let millis = u64::try_from(session_lifetime_ms).ok().filter(|millis| *millis > 0)?;
    Instant::now().checked_add(Duration::from_millis(millis).mul_f64(RENEWAL_SHARE))
}

/// Returns random bytes from the operating system, for a nonce, a salt or a password.
pub fn secure_random<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    SystemRandom::new().fill(&mut bytes).expect("the operating system provides random bytes");
    bytes
}
