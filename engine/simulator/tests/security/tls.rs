//! A cluster whose nodes connect to each other with mutual TLS.
//!
//! The certificates use Ed25519, whose signatures have a fixed size, so that a run depends only on its seed.

use std::time::Duration;

use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, PKCS_ED25519};
use sakia_io::sim::{Crash, World};

use crate::checkers::checks;
use crate::harness::MINUTE;
use crate::harness::cluster::{Cluster, ClusterSpec, Node};
use crate::harness::trace;
use crate::tests::security::sasl::{replicate_over_moved_connections, start_with_load};

const HOSTS: &[&str] = &["az1", "az2", "control", "control10", "control11"];

/// The PEM texts of a CA's certificate, and of a key and a certificate that it has issued.
struct Certificates {
    ca: String,
    key: String,
    chain: String,
}

impl Certificates {
    fn new(hosts: &[&str]) -> Self {
        let [ca_key, key] =
            [(); 2].map(|()| KeyPair::generate_for(&PKCS_ED25519).expect("valid certificate parameters"));
        let mut ca = CertificateParams::default();
        ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        ca.serial_number = Some(1_u64.into());
        let mut node = CertificateParams::new(hosts.iter().map(|host| (*host).to_owned()).collect::<Vec<_>>())
            .expect("valid certificate parameters");
        node.distinguished_name.push(DnType::CommonName, "node");
        node.serial_number = Some(2_u64.into());
        let chain =
            node.signed_by(&key, &Issuer::from_params(&ca, &ca_key)).expect("valid certificate parameters").pem();
        Self {
            ca: ca.self_signed(&ca_key).expect("valid certificate parameters").pem(),
            key: key.serialize_pem(),
            chain,
        }
    }

    /// Configures a node with this key, and with the CA of `trusted`. Clients keep their plaintext listener.
    fn install(&self, node: &mut Node, trusted: &Self, is_broker: bool) {
        let advertised = format!("PLAINTEXT://{0}:9092,INTERNAL://{0}:9094", node.machine.name());
        let mut properties = vec![
            ("listener.security.protocol.map", "PLAINTEXT:PLAINTEXT,INTERNAL:SSL,CONTROLLER:SSL"),
            ("controller.listener.names", "CONTROLLER"),
            ("ssl.client.auth", "required"),
            ("ssl.keystore.type", "PEM"),
            ("ssl.keystore.key", self.key.as_str()),
            ("ssl.keystore.certificate.chain", self.chain.as_str()),
            ("ssl.truststore.type", "PEM"),
            ("ssl.truststore.certificates", trusted.ca.as_str()),
        ];
        if is_broker {
            properties.extend([
                ("listeners", "PLAINTEXT://:9092,INTERNAL://:9094"),
                ("advertised.listeners", advertised.as_str()),
                ("inter.broker.listener.name", "INTERNAL"),
            ]);
        }
        node.set_properties(&properties);
    }

    fn cluster(&self, controllers: usize) -> Cluster {
        let mut cluster = Cluster::new(1, &ClusterSpec { controllers, ..ClusterSpec::default() });
        cluster.controllers.iter_mut().for_each(|node| self.install(node, self, false));
        cluster.brokers.iter_mut().for_each(|node| self.install(node, self, true));
        cluster
    }
}

fn replicate_and_fail_over() -> u64 {
    let mut cluster = Certificates::new(HOSTS).cluster(3);
    let (tp, history, consumer) = start_with_load(&mut cluster);
    cluster.world.run_for(Duration::from_secs(1));
    assert!(cluster.metric("kafka_server_socket_server_metrics_successful_authentication_total", "INTERNAL") > 0);

    let leader = checks::leader_of(&cluster, &tp);
    let controller = cluster.active_controller().expect("a controller is active");
    let acknowledged = history.with(&tp, |partition| partition.acknowledged);
    cluster.crash_controller(controller, Crash::Kill);
    cluster.crash_broker(leader, Crash::Kill);
    let progress = |_: &World| history.with(&tp, |partition| partition.acknowledged) > acknowledged + 100;
    cluster.world.run_until(MINUTE, progress).expect("writes should resume after the failover");
    cluster.start_missing();
    checks::finish(&mut cluster, &history, &[consumer]);
    cluster.world.trace_hash()
}

#[test]
fn cluster_replicates_and_fails_over_deterministically() {
    assert_eq!(replicate_and_fail_over(), replicate_and_fail_over());
}

#[test]
fn encrypted_connections_move_between_shards_without_a_new_handshake() {
    replicate_over_moved_connections(&mut Certificates::new(HOSTS).cluster(1));
}

/// Runs a controller and one broker, which must not be able to register. Returns the warnings of both.
fn warnings_of_rejected_broker(controller: &Certificates, broker: &Certificates) -> Vec<String> {
    let warnings = trace::capture_warnings(|| {
        let mut cluster = controller.cluster(1);
        broker.install(&mut cluster.brokers[0], controller, true);
        cluster.start_controller(0);
        cluster.start_broker(0);
        cluster.world.run_for(Duration::from_secs(8));
        let failures = "kafka_server_socket_server_metrics_failed_authentication_total";
        let attempts = cluster.controllers[0].metric(failures, "CONTROLLER");
        assert!((2..60).contains(&attempts), "{attempts} attempts; the broker should retry with a backoff");
    });
    warnings.into_iter().map(|(_, message)| message).collect()
}

#[test]
fn both_nodes_log_the_cause_of_a_failed_authentication() {
    let count = |warnings: &[String], part: &str| warnings.iter().filter(|message| message.contains(part)).count();
    let warnings = warnings_of_rejected_broker(&Certificates::new(HOSTS), &Certificates::new(HOSTS));
    assert!(count(&warnings, "on listener CONTROLLER: TLS handshake failed: the peer's certificate is signed by") > 0);
    assert_eq!(count(&warnings, "failed to authenticate with a node: the peer rejected our"), 1, "{warnings:#?}");

    let misnamed = Certificates::new(&["elsewhere"]);
    let warnings = warnings_of_rejected_broker(&misnamed, &misnamed);
    let cause = "with a node: TLS handshake failed: the peer's certificate is not valid for the host name control";
    assert_eq!(count(&warnings, cause), 1, "{warnings:#?}");
}
