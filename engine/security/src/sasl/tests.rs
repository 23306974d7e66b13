//! Tests of the mechanisms.

use std::collections::BTreeMap;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use sakia_metadata::scram::ScramCredentials;
use serde_json::json;

use super::jwt::tests::{NOW_MS, key_set, token_with};
use super::jwt::{JwtError, KeySet};
use super::scram::client::ScramClient;
use super::scram::server::ScramServer;
use super::scram::{SaltedPasswordCache, derive_credential, salt_password};
use super::*;
use crate::Secret;
use crate::config::TokenSource;

const SHA_256: Mechanism = Mechanism::Scram(ScramMechanism::Sha256);

// The example of RFC 7677, section 3.
const SALT: &str = "W22ZaJ0SNY7soEsUEjb6gQ==";
const CLIENT_NONCE: &str = "rOprNGfwEbeRWgbNEkqO";
const SERVER_NONCE: &str = "%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0";
const CLIENT_FIRST: &str = "n,,n=user,r=rOprNGfwEbeRWgbNEkqO";
const SERVER_FIRST: &str = "r=rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0,s=W22ZaJ0SNY7soEsUEjb6gQ==,i=4096";
const CLIENT_FINAL: &str =
    "c=biws,r=rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0,p=dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ=";
const SERVER_FINAL: &str = "v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4=";

/// A server on which `user` and `a=2C,b` have the password `pencil`.
struct Fixture {
    config: SaslServerConfig,
    credentials: ScramCredentials,
    keys: KeySet,
}

impl Fixture {
    fn new() -> Self {
        let password = Secret::new("pencil");
        let salt = BASE64_STANDARD.decode(SALT).unwrap();
        let by_mechanism = BTreeMap::from(ScramMechanism::ALL.map(|mechanism| {
            (mechanism, derive_credential(mechanism, &salt_password(mechanism, &password, &salt, 4096), &salt, 4096))
        }));
        let users = ["user", "a=2C,b"];
        let plain = Some(users.map(|user| (user.to_owned(), password.clone())).into());
        Self {
            config: SaslServerConfig { plain, oauthbearer: Some(jwt::tests::config()), ..SaslServerConfig::default() },
            credentials: users.map(|user| (user.to_owned(), by_mechanism.clone())).into(),
            keys: key_set(),
        }
    }

    fn context(&self) -> ServerContext<'_> {
        let Self { config, credentials, keys } = self;
        ServerContext { config, scram_credentials: credentials, signing_keys: keys, now_ms: NOW_MS, nonce: [2; 24] }
    }

    fn first_step(&self, mechanism: Mechanism, message: &str) -> Result<ServerStep, SaslServerError> {
        SaslServer::new(mechanism).step(message.as_bytes(), &self.context())
    }

    fn run(&self, config: &SaslClientConfig, token: Option<&Secret>) -> Result<Authenticated, SaslServerError> {
        let (mut client, mut message) = SaslClient::start(config, &[1; 24], token).unwrap();
        let mut server = SaslServer::new(config.mechanism());
        loop {
            let step = server.step(&message, &self.context())?;
            match (client.step(&step.message, &mut Default::default()).unwrap(), step.authenticated) {
                (Some(next), None) => message = next,
                (None, Some(authenticated)) => {
                    assert_eq!(server.step(&message, &self.context()), Err(SaslServerError::Malformed));
                    return Ok(authenticated);
                }
                _ => panic!("only one end has completed the exchange"),
            }
        }
    }

    fn rfc_server(&self) -> ScramServer {
        let (server, challenge) =
            ScramServer::start(ScramMechanism::Sha256, CLIENT_FIRST.as_bytes(), &self.credentials, SERVER_NONCE)
                .unwrap();
        assert_eq!(challenge, SERVER_FIRST.as_bytes());
        server
    }
}

fn password_clients(username: &str, password: &str) -> [SaslClientConfig; 3] {
    let username = username.to_owned();
    let password = Secret::new(password);
    let [sha_256, sha_512] = ScramMechanism::ALL.map(|mechanism| SaslClientConfig::Scram {
        mechanism,
        username: username.clone(),
        password: password.clone(),
    });
    [SaslClientConfig::Plain { username, password }, sha_256, sha_512]
}

fn rfc_client() -> ScramClient {
    let (client, first) =
        ScramClient::start(ScramMechanism::Sha256, "user", &Secret::new("pencil"), CLIENT_NONCE.into());
    assert_eq!(first, CLIENT_FIRST.as_bytes());
    client
}

fn oauth_client(extension: &str) -> SaslClientConfig {
    let extensions = BTreeMap::from([(extension.to_owned(), "a b".to_owned())]);
    SaslClientConfig::OAuthBearer { token: TokenSource::File("token".into()), extensions }
}

#[test]
fn scram_matches_the_example_of_rfc_7677() {
    let fixture = Fixture::new();
    let (expected, proof) = rfc_client().prove(SERVER_FIRST.as_bytes(), &mut SaltedPasswordCache::default()).unwrap();
    assert_eq!(proof, CLIENT_FINAL.as_bytes());
    let (authenticated, signature) = fixture.rfc_server().finish(&proof, &fixture.credentials).unwrap();
    assert_eq!((authenticated.principal.name(), &signature[..]), ("user", SERVER_FINAL.as_bytes()));
    assert_eq!(expected.verify(&signature), Ok(()));
}

#[test]
fn password_mechanisms_accept_only_the_right_password_and_do_not_name_the_cause() {
    let fixture = Fixture::new();
    for user in ["user", "a=2C,b"] {
        for client in password_clients(user, "pencil") {
            assert_eq!(fixture.run(&client, None), Ok(Authenticated::user(user)));
        }
    }
    for (wrong, unknown) in password_clients("user", "pencil2").iter().zip(&password_clients("mallory", "pencil")) {
        let errors = [wrong, unknown].map(|client| fixture.run(client, None).unwrap_err());
        assert_eq!(
            errors,
            [SaslServerError::WrongPassword("user".into()), SaslServerError::UnknownUser("mallory".into())]
        );
        let [first, second] = errors.map(|error| error.client_message(wrong.mechanism(), false));
        assert_eq!(first, second);
    }
}

#[test]
fn plain_reports_malformed_messages_as_kafka_does() {
    let fixture = Fixture::new();
    assert!(fixture.first_step(Mechanism::Plain, "user\0user\0pencil").is_ok());
    for (message, expected) in [
        ("", "expected 3 tokens, got 1"),
        ("\0user\0pencil\0\0", "expected 3 tokens, got 4"),
        ("\0\0pencil", "username not specified"),
        ("\0mallory\0", "password not specified"),
        ("admin\0user\0pencil", "authorization id that is different from username"),
    ] {
        let text = fixture.first_step(Mechanism::Plain, message).unwrap_err().client_message(Mechanism::Plain, false);
        assert!(text.ends_with(expected), "{message:?}: {text}");
    }
}

#[test]
fn scram_server_checks_the_first_message() {
    let fixture = Fixture::new();
    let step = |message: &str| fixture.first_step(SHA_256, message).map(drop);
    assert_eq!(step("n,a=user,n=user,r=x,tokenauth=false,other=a=b"), Ok(()));
    assert_eq!(step("n,,n=user,r=x,tokenauth=TRUE"), Err(SaslServerError::DelegationToken));
    assert!(matches!(step("n,a=admin,n=user,r=x"), Err(SaslServerError::AuthorizationId { .. })));
    let long = format!("n,,n=user,r={}", "x".repeat(3000));
    let malformed = ["", "y,,n=user,r=x", "p=tls,,n=user,r=x", "n,,m=1,n=user,r=x", "n,,n=us=er,r=x", "n,,n=,r=x"];
    for message in malformed.into_iter().chain(["n,,n=user,r=", "n,,n=user,r=x,", "n,,n=a\0b,r=x", long.as_str()]) {
        assert_eq!(step(message), Err(SaslServerError::Malformed), "{message}");
    }
}

#[test]
fn scram_server_rejects_a_replay_a_padded_proof_and_a_user_who_was_just_deleted() {
    let fixture = Fixture::new();
    let mut server = SaslServer::new(SHA_256);
    server.step(CLIENT_FIRST.as_bytes(), &fixture.context()).unwrap();
    assert_eq!(
        server.step(CLIENT_FINAL.as_bytes(), &fixture.context()),
        Err(SaslServerError::WrongNonce("user".into()))
    );
    let padded = CLIENT_FINAL.replace("dVQ=", "dVQA");
    let error = fixture.rfc_server().finish(padded.as_bytes(), &fixture.credentials).unwrap_err();
    assert_eq!(error, SaslServerError::WrongPassword("user".into()));
    let error = fixture.rfc_server().finish(CLIENT_FINAL.as_bytes(), &ScramCredentials::new()).unwrap_err();
    assert_eq!(error, SaslServerError::UnknownUser("user".into()));
}

#[test]
fn scram_server_accepts_the_repeated_client_nonce_of_old_librdkafka() {
    let fixture = Fixture::new();
    let proof = "1Y75+q7XaCGJj/r6vyQWwoNxSzV5ksS8xhp5Lqyriec=";
    let finish = |prefix: &str| {
        let message = format!("c=biws,r={prefix}{CLIENT_NONCE}{SERVER_NONCE},p={proof}");
        fixture.rfc_server().finish(message.as_bytes(), &fixture.credentials).map(drop)
    };
    assert_eq!(finish(CLIENT_NONCE), Ok(()));
    assert_eq!(finish("other"), Err(SaslServerError::WrongNonce("user".into())));
}

#[test]
fn scram_client_rejects_a_dishonest_server() {
    let mut cache = SaltedPasswordCache::default();
    let mut prove = |from: &str, to: &str| rfc_client().prove(SERVER_FIRST.replace(from, to).as_bytes(), &mut cache);
    assert_eq!(prove("4096", "1").err(), Some(SaslClientError::Iterations(1)));
    assert_eq!(prove("4096", "16385").err(), Some(SaslClientError::Iterations(16385)));
    assert_eq!(prove(CLIENT_NONCE, "other").err(), Some(SaslClientError::WrongNonce));
    assert_eq!(prove(SERVER_NONCE, "").err(), Some(SaslClientError::WrongNonce));
    for (message, expected) in [
        ("", SaslClientError::Malformed),
        ("v=", SaslClientError::WrongSignature),
        (SERVER_FINAL.replace("6rri", "7rri").as_str(), SaslClientError::WrongSignature),
        ("e=other-error", SaslClientError::Rejected("other-error".into())),
    ] {
        assert_eq!(prove("i=", "i=").unwrap().0.verify(message.as_bytes()), Err(expected));
    }
}

#[test]
fn oauthbearer_authenticates_the_subject_until_the_token_expires() {
    let fixture = Fixture::new();
    let token = token_with("exp", json!(1600));
    let authenticated = fixture.run(&oauth_client("cluster"), Some(&Secret::new(token.clone()))).unwrap();
    assert_eq!((authenticated.principal.name(), authenticated.expires_at_ms), ("alice", Some(1_600_000)));
    let step = |message: String| fixture.first_step(Mechanism::OAuthBearer, &message).map(drop);
    // This is the form of the example in RFC 7628, section 4.1.
    assert_eq!(step(format!("n,a=alice,\x01host=example.com\x01port=143\x01auth=bearer {token}\x01\x01")), Ok(()));
    let as_admin = step(format!("n,a=admin,\x01auth=Bearer {token}\x01\x01"));
    assert!(matches!(as_admin, Err(SaslServerError::AuthorizationId { .. })));
    for message in ["\x01", "n,,\x01\x01", "n,,\x01auth=Basic x\x01\x01", "n,,\x01auth=Bearer x\x01"] {
        assert_eq!(step(message.to_owned()), Err(SaslServerError::Malformed), "{message:?}");
    }
}

#[test]
fn oauthbearer_reports_an_invalid_token_in_a_challenge() {
    let config = oauth_client("cluster");
    let token = Secret::new(token_with("exp", json!(1000)));
    let error = Fixture::new().run(&config, Some(&token)).unwrap_err();
    assert_eq!(error, SaslServerError::InvalidToken(JwtError::Expired(500)));
    let (mut client, _) = SaslClient::start(&config, &[1; 24], Some(&token)).unwrap();
    assert_eq!(client.step(error.challenge().unwrap(), &mut Default::default()), Ok(Some(vec![1])));
    assert!(matches!(client.step(b"", &mut Default::default()), Err(SaslClientError::Rejected(_))));
    let start =
        |config: &SaslClientConfig, token: &str| SaslClient::start(config, &[1; 24], Some(&Secret::new(token))).err();
    assert_eq!(start(&config, "a\x01b"), Some(SaslClientError::InvalidToken));
    assert_eq!(start(&oauth_client("auth"), "a"), Some(SaslClientError::InvalidExtension("auth".into())));
}

#[test]
fn peer_text_is_escaped_and_truncated() {
    assert_eq!(PeerText::from("a\n'\x1b").to_string(), r"'a\n\'\u{1b}'");
    assert_eq!(PeerText::from("é".repeat(500).as_str()).to_string().chars().count(), PEER_TEXT_CHARS_MAX + 2);
}
