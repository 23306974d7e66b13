//! Feeds mutations of valid exchanges to the server's state machine: a million frames in the long tier.

use sakia_io::sim::{Random, env_u64, run_seeds};
use sakia_security::sasl::jwt::KeySet;
use sakia_security::sasl::{SaslServer, ServerContext};

use super::*;
use crate::authentication::exchange::{Exchange, Step};

const FRAMES_PER_SEED: u64 = 2000;

/// The SASL messages of a valid exchange.
struct Script {
    mechanism: Mechanism,
    messages: Vec<Vec<u8>>,
    /// The password, proof or token. An exchange must fail unless its last frame contains these bytes.
    secret: Vec<u8>,
}

impl Script {
    fn record(config: &SaslClientConfig, context: &ServerContext<'_>) -> Self {
        let mechanism = config.mechanism();
        let token = token(1, 60_000);
        let (mut client, first) = SaslClient::start(config, &[7; 24], Some(&token)).unwrap();
        let mut server = SaslServer::new(mechanism);
        let mut messages = vec![first];
        loop {
            let challenge = server.step(messages.last().unwrap(), context).unwrap().message;
            let Some(next) = client.step(&challenge, &mut Default::default()).unwrap() else { break };
            messages.push(next);
        }
        let secret = match mechanism {
            Mechanism::Plain => PASSWORD.into(),
            Mechanism::Scram(_) => messages[1].clone(),
            Mechanism::OAuthBearer => token.expose().into(),
        };
        Self { mechanism, messages, secret }
    }

    /// Returns the frames without their length prefixes. One frame, or the message within it, is mutated.
    fn mutated_frames(&self, random: &mut Random) -> Vec<Bytes> {
        let mut messages = self.messages.clone();
        let mutates_message = random.ratio(2, 3);
        if mutates_message {
            let index = random.index(messages.len());
            mutate(&mut messages[index], random);
        }
        let (handshake_version, version) = *random.pick(&[(0, 0), (1, 0), (1, 1), (1, 2)]);
        let mut frames =
            vec![frame(&handshake_request(self.mechanism.name()), handshake_version)[LENGTH_BYTES..].to_vec()];
        frames.extend(messages.into_iter().map(|message| match handshake_version {
            0 => message,
            _ => frame(&SaslAuthenticateRequest { auth_bytes: message.into() }, version)[LENGTH_BYTES..].to_vec(),
        }));
        if !mutates_message {
            let index = random.index(frames.len());
            mutate(&mut frames[index], random);
        }
        frames.into_iter().map(Bytes::from).collect()
    }
}

fn mutate(bytes: &mut Vec<u8>, random: &mut Random) {
    for _ in 0..=random.below(3) {
        let start = random.index(bytes.len() + 1);
        let end = bytes.len().min(start + random.index(12));
        let replacement = match random.below(6) {
            0 => Vec::new(),
            1 => bytes[start..end].iter().map(|byte| byte ^ (1 << random.below(8))).collect(),
            2 => bytes[start..end].repeat(random.index(300)),
            3 => vec![0xff; end - start],
            4 => random.pick(&["\0", "\x01", "\n", ",", "=", ".", "=2C", "é", ",tokenauth=true"]).as_bytes().to_vec(),
            _ => {
                bytes.truncate(start);
                continue;
            }
        };
        drop(bytes.splice(start..end, replacement));
    }
}

#[test]
fn mutated_frames_never_panic_authenticate_without_the_secret_or_forge_a_log_line() {
    let config = server_config(None);
    let keys = KeySet::parse(&jwks(1)).unwrap();
    let context = ServerContext {
        config: &config,
        scram_credentials: &CREDENTIALS,
        signing_keys: &keys,
        now_ms: 0,
        nonce: [9; 24],
    };
    let scripts = all_mechanisms().map(|client| Script::record(&client, &context));
    let seeds = env_u64("SAKIA_FUZZ_FRAMES").map_or(1, |frames| frames.div_ceil(FRAMES_PER_SEED));
    run_seeds(1..=seeds, |seed| {
        let mut random = Random::seeded(seed);
        let mut successes = 0;
        for _ in 0..FRAMES_PER_SEED {
            let script = random.pick(&scripts);
            let mut exchange = Exchange::new(None);
            for frame in script.mutated_frames(&mut random) {
                match exchange.on_frame(&frame, &context) {
                    Step::ApiVersions => exchange.on_api_versions_sent(),
                    Step::Continue(response) => assert!(response.len() < 4096),
                    Step::Authenticated(success) => {
                        assert_eq!(success.identity.principal.name(), "alice");
                        assert!(frame.windows(script.secret.len()).any(|window| window == script.secret), "{frame:?}");
                        successes += 1;
                    }
                    Step::Rejected(rejection) => {
                        assert!(rejection.reason.len() < 4096 && !rejection.reason.contains(char::is_control));
                        break;
                    }
                }
            }
        }
        // Some mutations are harmless, such as those of a correlation ID.
        assert!((1..FRAMES_PER_SEED / 4).contains(&successes), "{successes} exchanges succeeded");
    });
}
