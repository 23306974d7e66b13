//! Tests of credentials that change while a node runs.

use sakia_security::sasl::jwt;

use super::*;
use crate::node_security::CredentialUpdates;
use crate::peer::PeerAddress;

#[test]
fn rotated_passwords_and_tokens_apply_to_new_connections() {
    simulate(async {
        let server = Server::start(None).await;
        let mut config = security_config(None);
        config.inter_broker.sasl = Some(plain("alice", PASSWORD));
        config.http.token = Some(Secret::new("old"));
        let node = NodeSecurity::load(&config, &Registry::new()).await.unwrap();
        let [to_server, to_node] = [(); 2].map(|()| CredentialUpdates::default());
        let _tasks = [server.security.watch_credentials(to_server.clone()), node.watch_credentials(to_node.clone())];
        let can_connect = async || {
            sleep(Duration::from_secs(1)).await;
            let address = PeerAddress {
                host: "broker".to_owned(),
                port: 9092,
                client_id: "peer".to_owned(),
                max_response_bytes: 1 << 20,
            };
            let peer = node.inter_broker().client(address, TaskPriority::Foreground);
            peer.call(&MetadataRequest::default(), METADATA_VERSION, Duration::from_secs(5)).await.is_ok()
        };
        let mut open = RawClient::authenticated(&plain("bob", PASSWORD)).await;
        assert!(can_connect().await);

        let listener = config.listeners.get_mut("SASL").unwrap().sasl.as_mut().unwrap();
        listener.plain = Some([("alice".to_owned(), Secret::new("new"))].into());
        config.inter_broker.sasl = Some(plain("alice", "new"));
        config.http.token = Some(Secret::new("new"));
        to_server.send(config.clone());
        assert!(!can_connect().await);
        to_node.send(config);
        assert!(can_connect().await);
        assert_eq!(node.http_token().unwrap().current().expose(), "new");
        assert_eq!(open.principal().await.unwrap(), "User:bob");
    });
}

#[test]
fn key_that_is_removed_from_a_file_is_rejected_within_a_minute() {
    simulate(async {
        fs::replace_file("/jwks".as_ref(), jwks(1)).await.unwrap();
        let mut config = security_config(None);
        let sasl = config.listeners.get_mut("SASL").unwrap().sasl.as_mut().unwrap();
        sasl.oauthbearer.as_mut().unwrap().jwks_refresh_interval = Duration::from_hours(1);
        let settings = sasl.oauthbearer.clone().unwrap();
        let listener = NodeSecurity::load(&config, &Registry::new()).await.unwrap().listener("SASL").sasl.unwrap();
        let is_accepted = || {
            let keys = listener.jwks.as_ref().unwrap().keys();
            jwt::validate(token(1, wall_clock_ms() + 60_000).expose(), &keys, &settings, wall_clock_ms()).is_ok()
        };
        assert!(is_accepted());
        fs::replace_file("/jwks".as_ref(), jwks(2)).await.unwrap();
        sleep(Duration::from_secs(61)).await;
        assert!(!is_accepted());
    });
}
