//! The first authentication of a connection.

use super::*;
use crate::unauthenticated::EXCESS_BYTES_MAX;

#[test]
fn every_mechanism_sets_the_principal_with_both_handshake_versions() {
    simulate(async {
        let server = Server::start(None).await;
        let token = token(1, wall_clock_ms() + 60_000);
        for config in all_mechanisms() {
            let mut client = RawClient::connect().await;
            assert_eq!(client.authenticate(&config, Some(&token)).await.unwrap().error_code, 0);
            assert_eq!(client.principal().await.unwrap(), "User:alice");

            let mut client = RawClient::connect().await;
            assert_eq!(client.call(&handshake_request(config.mechanism().name()), 0).await.unwrap().error_code, 0);
            let (mut sasl, first) = SaslClient::start(&config, &[7; 24], Some(&token)).unwrap();
            let mut next = Some(first);
            while let Some(message) = next {
                let length = u32::try_from(message.len()).unwrap().to_be_bytes();
                client.send(&[Bytes::copy_from_slice(&length), message.into()]).await;
                next = sasl.step(&client.next_frame().await.unwrap(), &mut Default::default()).unwrap();
            }
            assert_eq!(client.principal().await.unwrap(), "User:alice");
        }
        assert_eq!(server.metric("successful_authentication_total").await, 8);
        assert_eq!(server.metric("successful_authentication_no_reauth_total").await, 4);
    });
}

#[test]
fn wrong_credentials_get_kafkas_error_after_the_delay_and_the_connection_is_closed() {
    simulate(async {
        let server = Server::start(None).await;
        let expired = token(1, wall_clock_ms() - 1000);
        for (config, message) in [
            (plain("alice", "wrong"), "Authentication failed: Invalid username or password"),
            (
                scram(ScramMechanism::Sha256, "wrong"),
                "Authentication failed during authentication due to invalid credentials with SASL mechanism \
                 SCRAM-SHA-256",
            ),
            (oauthbearer(), r#"{"status":"invalid_token"}"#),
        ] {
            let mut client = RawClient::connect().await;
            let started_at = now();
            let response = client.authenticate(&config, Some(&expired)).await.unwrap();
            assert_eq!(response.error_code, ErrorCode::SaslAuthenticationFailed.code());
            assert_eq!(response.error_message.unwrap(), message);
            assert!(now() - started_at >= FAILURE_DELAY);
            assert_eq!(client.principal().await, None);
        }
        let response = RawClient::connect().await.call(&handshake_request("GSSAPI"), 1).await.unwrap();
        assert_eq!(response.error_code, ErrorCode::UnsupportedSaslMechanism.code());
        assert_eq!(response.mechanisms, ["PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512", "OAUTHBEARER"]);
        assert_eq!((server.metric("failed_authentication_total").await, server.handler.started.get()), (4, 0));
    });
}

#[test]
fn pipelined_request_is_served_only_after_a_successful_authentication() {
    simulate(async {
        let server = Server::start(None).await;
        let handshake = frame(&handshake_request("PLAIN"), 1);
        let [right, wrong] = [PASSWORD, "wrong"].map(|password| frame(&plain_request("alice", password), 1));
        for (frames, responses) in [
            (vec![metadata_frame(), handshake.clone(), right.clone()], 0),
            (vec![right.clone(), metadata_frame()], 0),
            (vec![handshake.clone(), metadata_frame(), right.clone()], 1),
            (vec![handshake.clone(), handshake.clone(), right.clone(), metadata_frame()], 2),
            (vec![handshake.clone(), wrong, right.clone(), metadata_frame()], 2),
        ] {
            let mut client = RawClient::connect().await;
            client.send(&frames).await;
            for _ in 0..responses {
                client.next_frame().await.unwrap();
            }
            assert_eq!((client.next_frame().await, server.handler.started.get()), (None, 0));
        }
        let mut client = RawClient::connect().await;
        client.send(&[handshake, right, metadata_frame()]).await;
        assert_eq!(client.receive::<SaslHandshakeRequest>(1).await.unwrap().error_code, 0);
        assert_eq!(client.receive::<SaslAuthenticateRequest>(1).await.unwrap().error_code, 0);
        assert_eq!(
            client.receive::<MetadataRequest>(METADATA_VERSION).await.unwrap().cluster_id.unwrap(),
            "User:alice"
        );
    });
}

#[test]
fn unsupported_api_versions_can_be_repeated_only_a_few_times() {
    simulate(async {
        let _server = Server::start(None).await;
        let mut client = RawClient::connect().await;
        for gets_response in [true, true, true, true, false] {
            client.send(&[frame(&ApiVersionsRequest::default(), 1)]).await;
            assert_eq!(client.next_frame().await.is_some(), gets_response);
        }
    });
}

#[test]
fn api_versions_can_be_repeated_only_after_an_error() {
    simulate(async {
        let _server = Server::start(None).await;
        let request = ApiVersionsRequest::default();
        for is_repeated in [false, true] {
            let mut client = RawClient::connect().await;
            assert_eq!(client.call(&request, 1).await.unwrap().error_code, ErrorCode::UnsupportedVersion.code());
            assert_eq!(client.call(&request, 0).await.unwrap().error_code, 0);
            if is_repeated {
                assert_eq!(client.call(&request, 0).await, None)
            } else {
                assert_eq!(client.authenticate(&plain("bob", PASSWORD), None).await.unwrap().error_code, 0)
            }
        }
    });
}

#[test]
fn oversized_frames_are_rejected_at_once_and_stalled_clients_within_seconds() {
    simulate(async {
        let server = Server::start(None).await;
        let limit = u32::try_from(FRAME_BYTES_MAX).unwrap();
        for (length, seconds) in [(limit + 1, 0), (u32::MAX, 0), (limit, AUTHENTICATION_TIMEOUT.as_secs())] {
            let started_at = now();
            let mut client = RawClient::connect().await;
            client.send(&[Bytes::copy_from_slice(&length.to_be_bytes())]).await;
            assert_eq!((client.next_frame().await, (now() - started_at).as_secs()), (None, seconds));
        }
        assert_eq!(server.metric("failed_authentication_total").await, 3);
    });
}

#[test]
fn node_without_metadata_waits_briefly_and_never_reports_a_wrong_password() {
    simulate(async {
        let server = Server::start(None).await;
        let config = scram(ScramMechanism::Sha512, PASSWORD);
        let handler = server.handler.clone();
        let credentials = handler.credentials.take();
        assert_eq!(RawClient::connect().await.authenticate(&config, None).await, None);
        let _loading = spawn(TaskPriority::Foreground, async move {
            sleep(Duration::from_secs(1)).await;
            handler.credentials.replace(credentials);
        });
        RawClient::authenticated(&config).await;
    });
}

#[test]
fn signing_keys_follow_the_jwks_at_a_limited_rate_and_survive_a_failed_refresh() {
    simulate(async {
        let error = NodeSecurity::load(&security_config(None), &Registry::new()).await.err().unwrap().to_string();
        assert!(error.contains("listener SASL") && error.contains("cannot read /jwks"), "{error}");
        let _server = Server::start(None).await;
        let publish = async |document| fs::replace_file("/jwks".as_ref(), document).await.unwrap();

        publish(jwks(2)).await;
        assert!(is_key_accepted(2).await, "an unknown key ID should cause a refresh");
        publish(jwks(3)).await;
        assert!(!is_key_accepted(3).await, "a second refresh should wait for the cooldown");
        sleep(Duration::from_secs(11)).await;
        assert!(!is_key_accepted(2).await && is_key_accepted(3).await);

        publish(b"<html>".to_vec()).await;
        sleep(Duration::from_mins(3)).await;
        assert!(is_key_accepted(3).await);
        publish(jwks(4)).await;
        sleep(Duration::from_secs(61)).await;
        assert!(!is_key_accepted(3).await, "the periodic refresh should remove a revoked key");
    });
}

#[test]
fn unauthenticated_connections_at_the_connection_limit_give_way_but_authenticated_ones_do_not() {
    simulate(async {
        let server = Server::start(None).await;
        let config = plain("alice", PASSWORD);
        let mut stalled = Vec::new();
        let mut served = Vec::new();
        for _ in 0..CONNECTIONS_MAX {
            stalled.push(RawClient::connect().await);
        }
        let started_at = now();
        for _ in 0..CONNECTIONS_MAX {
            served.push(RawClient::authenticated(&config).await);
        }
        assert!(now() - started_at < Duration::from_secs(2), "the stalled connections have not timed out");
        assert_eq!(server.usage("max.connections"), 99);
        assert_eq!(RawClient::connect().await.next_frame().await, None);
        assert_eq!(server.usage("max.connections"), 99, "the limit never counts as reached");
        for client in &mut served {
            assert_eq!(client.principal().await.unwrap(), "User:alice");
        }
    });
}

#[test]
fn deadline_is_renewed_by_each_step_but_not_by_bytes_or_failed_requests() {
    simulate(async {
        let server = Server::start(None).await;
        let pause = AUTHENTICATION_TIMEOUT * 9 / 10;
        let mut slow = RawClient::connect().await;
        let authenticate = frame(&plain_request("alice", PASSWORD), 1);
        let steps = [frame(&ApiVersionsRequest::default(), 0), frame(&handshake_request("PLAIN"), 1), authenticate];
        for step in steps.clone() {
            sleep(pause).await;
            slow.send(&[step]).await;
            slow.next_frame().await.unwrap();
        }
        assert_eq!(slow.principal().await.unwrap(), "User:alice");
        assert!((89..=90).contains(&server.usage("connection.authentication.timeout.ms")));

        for no_step in [steps[0].slice(..6), frame(&ApiVersionsRequest::default(), 1)] {
            let started_at = now();
            let mut client = RawClient::connect().await;
            sleep(pause).await;
            client.send(&[no_step]).await;
            while client.next_frame().await.is_some() {}
            assert_eq!((now() - started_at).as_secs(), AUTHENTICATION_TIMEOUT.as_secs());
        }
    });
}

#[test]
fn deadline_is_extended_up_to_a_limit_while_a_busy_process_works_through_its_connections() {
    simulate(async {
        let _server = Server::start(None).await;
        let started_at = now();
        let mut stalled = RawClient::connect().await;
        let mut clients = Vec::new();
        for _ in 0..6 {
            clients.push(RawClient::connect().await);
        }
        sleep(AUTHENTICATION_TIMEOUT * 3 / 4).await;
        for client in &mut clients {
            assert_eq!(client.authenticate(&plain("alice", PASSWORD), None).await.unwrap().error_code, 0);
            sleep(AUTHENTICATION_TIMEOUT / 2).await;
        }
        assert_eq!(stalled.next_frame().await, None);
        assert_eq!((now() - started_at).as_secs(), 4 * AUTHENTICATION_TIMEOUT.as_secs());
    });
}

#[test]
fn large_token_is_accepted_while_stalled_large_frames_evict_each_other() {
    simulate(async {
        let server = Server::start(Some(Duration::from_mins(1))).await;
        let length = u32::try_from(FRAME_BYTES_MAX).unwrap().to_be_bytes();
        let partial = [Bytes::copy_from_slice(&length), vec![0; FRAME_BYTES_MAX - 1].into()];
        let mut stalled = Vec::new();
        for _ in 0..EXCESS_BYTES_MAX / FRAME_BYTES_MAX + 20 {
            let client = RawClient::connect().await;
            client.send(&partial).await;
            stalled.push(client);
        }
        assert_eq!(server.metric("failed_authentication_total").await, 20);

        let claims = json!({"sub": "alice", "iat": 0, "exp": i32::MAX, "groups": "g".repeat(330_000)});
        let token = sign(1, &claims);
        let mut client = RawClient::connect().await;
        for _authentication_and_renewal in 0..2 {
            assert_eq!(client.authenticate(&oauthbearer(), Some(&token)).await.unwrap().error_code, 0);
        }
        assert_eq!(server.usage("sasl.server.max.receive.size"), 83);
    });
}
