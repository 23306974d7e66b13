//! Session expiry and re-authentication (KIP-368), on the server and in the peer client.

use super::*;
use crate::peer::{PeerAddress, PeerClient, RpcError};

const LIFETIME: Duration = Duration::from_secs(3);

async fn peer_client(sasl: SaslClientConfig) -> Rc<PeerClient> {
    let mut config = SecurityConfig::default();
    config.inter_broker.sasl = Some(sasl);
    let security = NodeSecurity::load(&config, &Registry::new()).await.unwrap();
    let address = PeerAddress {
        host: "broker".to_owned(),
        port: 9092,
        client_id: "peer".to_owned(),
        max_response_bytes: 1 << 20,
    };
    Rc::new(security.inter_broker().client(address, TaskPriority::Foreground))
}

async fn principal_of(peer: &PeerClient) -> Result<String, RpcError> {
    let response = peer.call(&MetadataRequest::default(), METADATA_VERSION, Duration::from_secs(2)).await?;
    Ok(response.cluster_id.unwrap())
}

async fn write_token(lifetime_ms: i64) {
    let contents = format!("{}\n", token(1, wall_clock_ms() + lifetime_ms).expose());
    fs::replace_file("/token".as_ref(), contents.into_bytes()).await.unwrap();
}

#[test]
fn expired_session_is_closed_at_its_next_request_unless_that_renews_it() {
    simulate(async {
        let server = Server::start(Some(LIFETIME)).await;
        let config = plain("alice", PASSWORD);
        let mut expired = RawClient::authenticated(&config).await;
        let mut renewed = RawClient::authenticated(&config).await;
        sleep(LIFETIME).await;
        assert_eq!((expired.principal().await, server.handler.started.get()), (None, 0));
        assert_eq!(renewed.authenticate(&config, None).await.unwrap().session_lifetime_ms, 3000);
        assert_eq!(renewed.principal().await.unwrap(), "User:alice");
        assert_eq!(server.metric("expired_connections_killed_count").await, 1);
        assert_eq!(server.metric("successful_reauthentication_total").await, 1);
    });
}

#[test]
fn session_ends_with_its_token_even_without_a_configured_lifetime() {
    simulate(async {
        let _server = Server::start(None).await;
        let mut client = RawClient::connect().await;
        let response = client.authenticate(&oauthbearer(), Some(&token(1, wall_clock_ms() + 10_000))).await.unwrap();
        assert!((8_000..=10_000).contains(&response.session_lifetime_ms), "{response:?}");
        sleep(Duration::from_secs(10)).await;
        assert_eq!(client.principal().await, None);
        let response = RawClient::connect().await.authenticate(&oauthbearer(), Some(&token(1, i64::MAX))).await;
        assert_eq!(response.unwrap().error_code, 0);
    });
}

#[test]
fn reauthentication_keeps_the_order_of_pipelined_requests() {
    simulate(async {
        let server = Server::start(Some(LIFETIME)).await;
        server.handler.response_delay.set(LIFETIME * 3);
        let mut client = RawClient::authenticated(&plain("alice", PASSWORD)).await;
        let renewal = [frame(&handshake_request("PLAIN"), 1), frame(&plain_request("alice", PASSWORD), 1)];
        client.send(&[&[metadata_frame()][..], &renewal, &[metadata_frame()]].concat()).await;
        client.receive::<MetadataRequest>(METADATA_VERSION).await.unwrap();
        assert_eq!(client.receive::<SaslHandshakeRequest>(1).await.unwrap().error_code, 0);
        assert_eq!(client.receive::<SaslAuthenticateRequest>(1).await.unwrap().error_code, 0);
        client.receive::<MetadataRequest>(METADATA_VERSION).await.unwrap();
    });
}

#[test]
fn slow_reauthentication_succeeds() {
    simulate(async {
        let _server = Server::start(Some(LIFETIME)).await;
        let mut client = RawClient::authenticated(&plain("alice", PASSWORD)).await;
        client.call(&handshake_request("PLAIN"), 1).await.unwrap();
        sleep(5 * AUTHENTICATION_TIMEOUT).await;
        assert_eq!(client.call(&plain_request("alice", PASSWORD), 2).await.unwrap().error_code, 0);
        assert_eq!(client.principal().await.unwrap(), "User:alice");
    });
}

#[test]
fn reauthentication_rejects_another_user_another_mechanism_other_requests_and_a_deleted_user() {
    simulate(async {
        let server = Server::start(Some(LIFETIME)).await;
        let alice = plain("alice", PASSWORD);
        let scram = scram(ScramMechanism::Sha256, PASSWORD);
        let response = RawClient::authenticated(&alice).await.authenticate(&plain("bob", PASSWORD), None).await;
        let message = response.unwrap().error_message.unwrap();
        assert_eq!(message, "Cannot change principals during re-authentication from User.alice: User.bob");
        assert_eq!(RawClient::authenticated(&alice).await.authenticate(&scram, None).await, None);

        let mut client = RawClient::authenticated(&alice).await;
        client.call(&handshake_request("PLAIN"), 1).await.unwrap();
        assert_eq!(client.principal().await, None);

        let mut client = RawClient::authenticated(&scram).await;
        server.handler.credentials.replace(Some(Arc::default()));
        let message = client.authenticate(&scram, None).await.unwrap().error_message.unwrap();
        assert!(message.starts_with("Authentication failed during re-authentication"), "{message}");
        assert_eq!(client.principal().await, None);
        assert_eq!((server.metric("failed_reauthentication_total").await, server.handler.started.get()), (4, 0));
    });
}

#[test]
fn sasl_requests_outside_an_authentication_get_illegal_sasl_state() {
    for lifetime in [None, Some(LIFETIME)] {
        simulate(async move {
            let _server = Server::start(lifetime).await;
            let config = plain("alice", PASSWORD);
            let mut client = RawClient::authenticated(&config).await;
            if lifetime.is_some() {
                // A second re-authentication within a second is not allowed.
                client.authenticate(&config, None).await.unwrap();
            }
            let illegal_state = ErrorCode::IllegalSaslState.code();
            assert_eq!(client.call(&handshake_request("PLAIN"), 1).await.unwrap().error_code, illegal_state);
            assert_eq!(client.call(&plain_request("bob", PASSWORD), 2).await.unwrap().error_code, illegal_state);
            assert_eq!(client.principal().await.unwrap(), "User:alice");
        });
    }
}

#[test]
fn peer_client_renews_its_session_without_failing_a_request() {
    // With the shorter lifetime, the server refuses most re-authentications, and the client reconnects instead.
    for (lifetime, is_reconnecting) in [(LIFETIME, false), (Duration::from_millis(900), true)] {
        for config in all_mechanisms() {
            simulate(async move {
                let server = Server::start(Some(lifetime)).await;
                server.handler.response_delay.set(Duration::from_millis(120));
                write_token(600_000).await;
                let peer = peer_client(config).await;
                let mut calls = Vec::new();
                for _ in 0..200 {
                    let peer = peer.clone();
                    calls.push(spawn(TaskPriority::Foreground, async move { principal_of(&peer).await }));
                    sleep(Duration::from_millis(50)).await;
                }
                for call in calls {
                    assert_eq!(call.await.unwrap(), "User:alice");
                }
                sleep(lifetime * 3).await;
                principal_of(&peer).await.unwrap();
                assert!(server.metric("successful_reauthentication_total").await >= 4);
                assert_eq!(server.metric("successful_authentication_total").await > 1, is_reconnecting);
                assert_eq!(server.metric("expired_connections_killed_count").await, 0);
            });
        }
    }
}

#[test]
fn peer_client_reports_rejected_credentials_and_reads_a_replaced_token_file() {
    simulate(async {
        let server = Server::start(None).await;
        let error = principal_of(&*peer_client(plain("alice", "wrong")).await).await.unwrap_err();
        assert!(
            matches!(&error, RpcError::Unreachable { reason, .. } if reason.contains("Invalid username")),
            "{error}"
        );
        write_token(5000).await;
        let peer = peer_client(oauthbearer()).await;
        principal_of(&peer).await.unwrap();
        sleep(Duration::from_secs(6)).await;
        let error = principal_of(&peer).await.unwrap_err().to_string();
        assert!(error.contains("invalid_token"), "{error}");
        write_token(5000).await;
        principal_of(&peer).await.unwrap();
        assert_eq!(server.handler.started.get(), 2);
    });
}
