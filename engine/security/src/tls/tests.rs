//! Tests of stores, certificate verification and records. The connection types of rustls are the reference peer.

use std::collections::VecDeque;
use std::io::{Read, Write};
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, GeneralSubtree, IsCa, Issuer, KeyPair,
    NameConstraints, PKCS_ECDSA_P256_SHA256, PKCS_ED25519, SigningKey, date_time_ymd,
};
use rustls::time_provider::DefaultTimeProvider;
use rustls::{AlertDescription, ClientConnection, ContentType, Error};

use super::*;
use crate::Secret;
use crate::config::{ClientAuth, StoreSource, TlsConfig};

const HOST: &str = "broker.example";

/// A key with its certificate.
struct Credential {
    key: KeyPair,
    params: CertificateParams,
    certificate: Vec<u8>,
}

fn params(name: &str, hosts: &[&str]) -> CertificateParams {
    let mut params = CertificateParams::new(hosts.iter().map(|host| (*host).to_owned()).collect::<Vec<_>>()).unwrap();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    params
}

fn ca_params(name: &str) -> CertificateParams {
    let mut params = params(name, &[]);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params
}

fn expired(mut params: CertificateParams) -> CertificateParams {
    params.not_after = date_time_ymd(2020, 1, 1);
    params
}

fn pem(label: &str, content: &[u8]) -> String {
    let text = base64::Engine::encode(&base64::engine::general_purpose::STANDARD, content);
    format!("-----BEGIN {label}----- {text} -----END {label}-----")
}

fn inline(text: String) -> Option<StoreSource> {
    Some(StoreSource::Pem(Secret::new(text)))
}

impl Credential {
    fn self_signed(params: CertificateParams) -> Self {
        let key = KeyPair::generate_for(&PKCS_ED25519).unwrap();
        Self { certificate: params.self_signed(&key).unwrap().der().to_vec(), key, params }
    }

    fn issue(&self, params: CertificateParams) -> Self {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).unwrap();
        let certificate = params.signed_by(&key, &Issuer::from_params(&self.params, &self.key)).unwrap();
        Self { certificate: certificate.der().to_vec(), key, params }
    }

    /// Issues a certificate without the version and the extensions.
    fn issue_v1(&self, params: CertificateParams) -> Self {
        let v3 = self.issue(params);
        let parts = der::elements(&v3.certificate).unwrap();
        let fields: Vec<&[u8]> = der::elements(parts[0].encoded).unwrap()[1..7].iter().map(|it| it.encoded).collect();
        let signed = der::encode(der::SEQUENCE, &fields);
        let signature = der::encode(der::BIT_STRING, &[&[0], &self.key.sign(&signed).unwrap()]);
        let certificate = der::encode(der::SEQUENCE, &[&signed, parts[1].encoded, &signature]);
        Self { certificate, key: v3.key, params: v3.params }
    }

    fn certificate_pem(&self) -> String {
        pem("CERTIFICATE", &self.certificate)
    }

    /// Returns settings for mutual TLS with this credential.
    fn trusting(&self, trusted: &Self) -> TlsConfig {
        TlsConfig {
            keystore: inline(self.key.serialize_pem() + &self.certificate_pem()),
            truststore: inline(trusted.certificate_pem()),
            client_auth: ClientAuth::Required,
            ..TlsConfig::default()
        }
    }
}

fn inputs() -> TlsInputs {
    TlsInputs { files: Default::default(), system_roots: Vec::new(), clock: Arc::new(DefaultTimeProvider) }
}

/// A clock by which the certificates from `expired` are still valid.
#[derive(Debug)]
struct PastClock;

impl rustls::time_provider::TimeProvider for PastClock {
    fn current_time(&self) -> Option<rustls::pki_types::UnixTime> {
        Some(rustls::pki_types::UnixTime::since_unix_epoch(std::time::Duration::from_secs(1_000_000_000)))
    }
}

/// Runs a handshake, passing each flight of the client through `tamper`. Returns the client's side and the server's.
fn handshake(
    client: &ClientEndpoint,
    server: &ServerEndpoint,
    mut tamper: impl FnMut(&mut Vec<u8>),
) -> Result<(Handshake, Handshake), Error> {
    let (mut client, mut server) = (client.connect(HOST)?, server.accept()?);
    let (mut to_client, mut to_server) = (BytesMut::new(), BytesMut::new());
    for _ in 0..3 {
        let mut flight = Vec::new();
        client.advance(&mut to_client, &mut flight)?;
        tamper(&mut flight);
        to_server.extend_from_slice(&std::mem::take(&mut flight));
        server.advance(&mut to_server, &mut flight)?;
        to_client.extend_from_slice(&flight);
    }
    if client.is_complete() && server.is_complete() { Ok((client, server)) } else { Err(Error::HandshakeNotComplete) }
}

/// Connects with both protocols, and returns the client's principal or the description of the failure.
fn connect_at(client: &TlsConfig, client_inputs: &TlsInputs, server: &TlsConfig) -> String {
    let [first, second] = ["TLSv1.2", "TLSv1.3"].map(|protocol| {
        let client = TlsConfig { protocols: vec![protocol.to_owned()], ..client.clone() };
        let server = ServerEndpoint::new(server, &inputs()).unwrap();
        match handshake(&ClientEndpoint::new(&client, client_inputs).unwrap(), &server, |_| {}) {
            Ok((_, accepted)) => server.principal(accepted.peer_certificate()).unwrap().to_string(),
            Err(error) => describe_error(&error),
        }
    });
    assert_eq!(first, second);
    first
}

fn connect(client: &TlsConfig, server: &TlsConfig) -> String {
    connect_at(client, &inputs(), server)
}

#[track_caller]
fn assert_contains(text: &str, part: &str) {
    assert!(text.contains(part), "{text}");
}

/// Returns a CA and the settings of a server with a certificate from it.
fn ca_and_server() -> (Credential, TlsConfig) {
    let ca = Credential::self_signed(ca_params("ca"));
    let server = ca.issue(params("broker", &[HOST])).trusting(&ca);
    (ca, server)
}

#[test]
fn client_certificate_must_be_valid_and_from_a_trusted_ca() {
    let (ca, server) = ca_and_server();
    let past = TlsInputs { clock: Arc::new(PastClock), ..inputs() };
    let impostor = Credential::self_signed(ca_params("ca"));
    for client_auth in [ClientAuth::Required, ClientAuth::Requested] {
        let server = TlsConfig { client_auth, ..server.clone() };
        for issue in [Credential::issue, Credential::issue_v1] {
            assert_eq!(connect(&issue(&ca, params("alice", &[])).trusting(&ca), &server), "User:CN=alice");
            let old = issue(&ca, expired(params("alice", &[]))).trusting(&ca);
            assert_contains(&connect_at(&old, &past, &server), "expired on Jan  1 00:00:00 2020");
            assert_contains(&connect(&issue(&impostor, params("alice", &[])).trusting(&ca), &server), "unknown CA");
        }
    }
}

#[test]
fn client_without_certificate_is_anonymous_unless_one_is_required() {
    let (ca, server) = ca_and_server();
    let client = TlsConfig { truststore: inline(ca.certificate_pem()), ..TlsConfig::default() };
    assert_contains(&connect(&client, &server), "sent no certificate");
    assert_eq!(connect(&client, &TlsConfig { client_auth: ClientAuth::Requested, ..server }), "User:ANONYMOUS");
}

#[test]
fn certificate_in_the_truststore_is_accepted_but_cannot_issue_others() {
    let mut broker = ca_params("broker");
    broker.subject_alt_names = params("", &[HOST]).subject_alt_names;
    let (broker, alice) = (Credential::self_signed(broker), Credential::self_signed(params("alice", &["alice"])));
    let server = broker.trusting(&alice);
    assert_eq!(connect(&alice.trusting(&broker), &server), "User:CN=alice");
    for forged in [alice.issue(params("admin", &[])), alice.issue_v1(params("admin", &[]))] {
        assert_contains(&connect(&forged.trusting(&broker), &server), "unknown CA");
    }
}

#[test]
fn common_name_is_a_host_name_only_without_dns_names_and_name_constraints() {
    let ca = Credential::self_signed(ca_params("ca"));
    let client = ca.issue(params("alice", &[])).trusting(&ca);
    for issue in [Credential::issue, Credential::issue_v1] {
        for name in [HOST, "*.EXAMPLE"] {
            assert_eq!(connect(&client, &issue(&ca, params(name, &[])).trusting(&ca)), "User:CN=alice");
        }
        let other = issue(&ca, params("other.example", &[])).trusting(&ca);
        assert_contains(&connect(&client, &other), "not valid for the host name broker.example");
        assert_eq!(connect(&TlsConfig { skip_hostname_verification: true, ..client.clone() }, &other), "User:CN=alice");
    }
    assert_contains(&connect(&client, &ca.issue(params(HOST, &["other.example"])).trusting(&ca)), "host name");

    let mut constrained = ca_params("constrained");
    let permitted_subtrees = vec![GeneralSubtree::DnsName("elsewhere".to_owned())];
    constrained.name_constraints = Some(NameConstraints { permitted_subtrees, excluded_subtrees: Vec::new() });
    let constrained = Credential::self_signed(constrained);
    let client = TlsConfig { truststore: inline(constrained.certificate_pem()), ..client };
    for issue in [Credential::issue, Credential::issue_v1] {
        assert_contains(&connect(&client, &issue(&constrained, params(HOST, &[])).trusting(&ca)), "peer's certificate");
    }
}

#[test]
fn unusable_settings_say_what_is_wrong() {
    let (ca, server) = ca_and_server();
    let error = |config: TlsConfig, content: &[u8]| {
        let inputs = TlsInputs { files: [("/etc/node.jks".into(), content.to_vec())].into(), ..inputs() };
        ServerEndpoint::new(&config, &inputs).err().expect("the settings are invalid").to_string()
    };
    let keystore = Some(StoreSource::File { path: "/etc/node.jks".into(), password: None });
    let file = |content: &[u8]| error(TlsConfig { keystore: keystore.clone(), ..server.clone() }, content);
    assert_contains(
        &file(&[0xfe, 0xed, 0xfe, 0xed, 0]),
        "keytool -importkeystore -srckeystore /etc/node.jks -srcstoretype JKS -destkeystore /etc/node.p12",
    );
    assert_contains(&file(b""), "not in PEM or PKCS12 format");
    assert_contains(&file(&ca.certificate), "not in PEM or PKCS12 format");
    assert_contains(&file(ca.certificate_pem().as_bytes()), "no private key");
    assert_contains(&file(ca.key.serialize_pem().as_bytes()), "no certificate");
    let other = ca.issue(params("other", &[]));
    assert_contains(&file((other.key.serialize_pem() + &ca.certificate_pem()).as_bytes()), "does not match");
    assert_contains(&error(ca.issue(expired(params("old", &[]))).trusting(&ca), b""), "CN=old expired on");
    assert_contains(&error(TlsConfig { protocols: vec!["TLSv1.1".into()], ..server.clone() }, b""), "must contain");
    let cipher_suites = vec!["TLS_RSA_WITH_AES_128_CBC_SHA".into()];
    assert_contains(&error(TlsConfig { cipher_suites, ..server.clone() }, b""), "use any of TLS_AES_128_GCM_SHA256");
}

/// Connects a rustls client to a server of this module.
fn connect_reference_client(client: &TlsConfig, server: &TlsConfig) -> (ClientConnection, RecordLayer) {
    let config = Arc::new(client_config(client, &inputs()).unwrap());
    let mut client = ClientConnection::new(config, server_name(HOST).unwrap()).unwrap();
    let (mut server, mut incoming) =
        (ServerEndpoint::new(server, &inputs()).unwrap().accept().unwrap(), BytesMut::new());
    while !server.is_complete() {
        let mut outgoing = Vec::new();
        // Single bytes exercise every position at which a read can end.
        for byte in take_output(&mut client) {
            incoming.extend_from_slice(&[byte]);
            server.advance(&mut incoming, &mut outgoing).unwrap();
        }
        deliver(&mut client, &outgoing);
    }
    (client, server.finish().unwrap())
}

fn take_output(client: &mut ClientConnection) -> Vec<u8> {
    let mut output = Vec::new();
    while client.wants_write() {
        client.write_tls(&mut output).unwrap();
    }
    output
}

/// Passes records to a rustls client and returns their plaintext.
fn deliver(client: &mut ClientConnection, mut records: &[u8]) -> Vec<u8> {
    let mut plaintext = Vec::new();
    while !records.is_empty() {
        client.read_tls(&mut records).unwrap();
        client.process_new_packets().unwrap();
        let _would_block = client.reader().read_to_end(&mut plaintext);
    }
    plaintext
}

fn open_all(layer: &mut RecordLayer, mut records: &mut [u8]) -> Result<Vec<u8>, Error> {
    let mut plaintext = Vec::new();
    while !records.is_empty() {
        let length = record_len(records)?;
        let (record, rest) = records.split_at_mut_checked(length).ok_or(Error::DecryptError)?;
        if let Record::Data(range) = layer.open(record)? {
            plaintext.extend_from_slice(&record[range]);
        }
        records = rest;
    }
    Ok(plaintext)
}

fn seal(layer: &mut RecordLayer, data: &[u8]) -> BytesMut {
    let (mut parts, mut out): (VecDeque<Bytes>, _) =
        (data.chunks(7001).map(Bytes::copy_from_slice).collect(), BytesMut::new());
    layer.seal(&mut parts, data.len(), &mut out).unwrap();
    assert!(out.len() <= RecordLayer::sealed_bytes_max(data.len()));
    out
}

#[test]
fn records_of_every_cipher_suite_agree_with_rustls() {
    let (ca, server) = ca_and_server();
    let client = ca.issue(params("alice", &[])).trusting(&ca);
    let ciphers = ["AES_128_GCM_SHA256", "AES_256_GCM_SHA384", "CHACHA20_POLY1305_SHA256"];
    for (prefix, cipher) in ["TLS_", "TLS_ECDHE_ECDSA_WITH_"].into_iter().flat_map(|it| ciphers.map(|c| (it, c))) {
        let client = TlsConfig { cipher_suites: vec![format!("{prefix}{cipher}")], ..client.clone() };
        let (mut client, mut layer) = connect_reference_client(&client, &server);
        for length in [1, PLAINTEXT_BYTES_MAX, PLAINTEXT_BYTES_MAX + 1, 50_000] {
            // Trailing zeros must not be taken for padding.
            let data: Vec<u8> = (0..=250).cycle().take(length - 1).chain([0]).collect();
            let is_updated = client.refresh_traffic_keys().is_ok();
            assert_eq!(is_updated, prefix == "TLS_");
            client.writer().write_all(&data).unwrap();
            assert_eq!(open_all(&mut layer, &mut take_output(&mut client)).unwrap(), data);
            let sealed = seal(&mut layer, &data);
            assert_eq!(sealed[3..5] == [0, 22], is_updated, "a requested key update precedes the data");
            assert_eq!(deliver(&mut client, &sealed), data);
        }
        let mut alert = BytesMut::new();
        layer.seal_alert(AlertDescription::CloseNotify, &mut alert).unwrap();
        deliver(&mut client, &alert);
        assert!(client.process_new_packets().unwrap().peer_has_closed());
        client.send_close_notify();
        assert_eq!(layer.open(&mut take_output(&mut client)), Ok(Record::Closed));
    }
}

#[test]
fn server_prefers_aes_128_gcm() {
    let (ca, server) = ca_and_server();
    let cipher_suites = vec!["TLS_AES_256_GCM_SHA384".into(), "TLS_AES_128_GCM_SHA256".into()];
    let client = TlsConfig { cipher_suites, ..ca.issue(params("alice", &[])).trusting(&ca) };
    let suite = connect_reference_client(&client, &server).0.negotiated_cipher_suite().unwrap().suite();
    assert_eq!(suite, rustls::CipherSuite::TLS13_AES_128_GCM_SHA256);
}

/// A client and a server that trust each other.
struct Endpoints {
    client: ClientEndpoint,
    server: ServerEndpoint,
}

impl Endpoints {
    fn new(protocol: &str) -> Self {
        let node = Credential::self_signed(params("node", &[HOST]));
        let config = TlsConfig { protocols: vec![protocol.to_owned()], ..node.trusting(&node) };
        let inputs = inputs();
        Self {
            client: ClientEndpoint::new(&config, &inputs).unwrap(),
            server: ServerEndpoint::new(&config, &inputs).unwrap(),
        }
    }

    fn connect(&self) -> (RecordLayer, RecordLayer) {
        let (client, server) = handshake(&self.client, &self.server, |_| {}).unwrap();
        (client.finish().unwrap(), server.finish().unwrap())
    }
}

fn seal_raw(layer: &mut RecordLayer, kind: ContentType, content: &[u8]) -> BytesMut {
    let mut out = BytesMut::new();
    layer.encrypt(kind, content.len(), &mut out, |out| out.extend_from_slice(content)).unwrap();
    out
}

#[test]
fn changed_replayed_and_reordered_records_are_rejected() {
    for endpoints in ["TLSv1.2", "TLSv1.3"].map(Endpoints::new) {
        let (mut client, mut server) = endpoints.connect();
        // A rejected record uses up its sequence number, so both sides stay in step.
        for position in 0..seal(&mut endpoints.connect().0, b"data").len() {
            let mut record = seal(&mut client, b"data");
            record[position] ^= 1;
            // The length is not authenticated as a field in TLS 1.2. It only delimits the record.
            assert!(server.open(&mut record).is_err() || matches!(position, 3 | 4), "byte {position}");
        }
        let record = seal(&mut client, b"data");
        assert_eq!(open_all(&mut server, &mut record.clone()).unwrap(), b"data");
        assert_eq!(open_all(&mut server, &mut record.clone()), Err(Error::DecryptError));

        let (mut client, mut server) = endpoints.connect();
        let _dropped = seal(&mut client, b"first");
        assert_eq!(open_all(&mut server, &mut seal(&mut client, b"second")), Err(Error::DecryptError));
    }
}

#[test]
fn only_key_updates_and_tickets_for_clients_may_follow_the_handshake() {
    let endpoints = Endpoints::new("TLSv1.3");
    let is_accepted = |to_client: bool, records: &[(ContentType, &[u8])]| {
        let (client, server) = endpoints.connect();
        let (mut sender, mut receiver) = if to_client { (server, client) } else { (client, server) };
        records.iter().all(|(kind, content)| receiver.open(&mut seal_raw(&mut sender, *kind, content)).is_ok())
    };
    let (message, data) = (ContentType::Handshake, ContentType::ApplicationData);
    assert!(is_accepted(false, &[(message, &[24, 0]), (message, &[0, 1]), (message, &[1])]));
    assert!(!is_accepted(false, &[(message, &[24, 0]), (data, b"x")]));
    assert!(!is_accepted(false, &[(message, &[24, 0, 0, 1, 0, 24])]));
    assert!(!is_accepted(false, &[(message, &[24, 0, 0, 1, 2])]));
    assert!(!is_accepted(false, &[(message, &[4, 0, 0, 2, 7, 7])]));
    assert!(is_accepted(true, &[(message, &[4, 0, 0, 2, 7]), (message, &[7, 4, 0, 0, 0]), (data, b"x")]));
    assert!(!is_accepted(true, &[(message, &[4, 1, 0, 0])]));
    let (mut client, mut server) = Endpoints::new("TLSv1.2").connect();
    assert!(server.open(&mut seal_raw(&mut client, message, &[1, 0, 0, 0])).is_err(), "renegotiation");
}

/// Changes byte strings at random, reproducibly.
struct Mutator(u64);

impl Mutator {
    fn below(&mut self, bound: usize) -> usize {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        usize::try_from(self.0 >> 33).unwrap() % bound
    }

    fn mutate(&mut self, bytes: &mut Vec<u8>) {
        for _ in 0..=self.below(3) {
            let (position, value) = (self.below(bytes.len() + 1), u8::try_from(self.below(256)).unwrap());
            match self.below(8) {
                0 => bytes.truncate(position),
                1 => bytes.insert(position, value),
                2 => bytes.extend_from_within(position..),
                _ => bytes.get_mut(position).into_iter().for_each(|byte| *byte = value),
            }
        }
    }
}

/// `SAKIA_FUZZ_FRAMES` sets the number of inputs.
#[test]
fn mutated_frames_cause_no_panic_and_no_forged_certificate_is_accepted() {
    use rustls::server::danger::ClientCertVerifier;

    let frames = std::env::var("SAKIA_FUZZ_FRAMES").map_or(2000, |count| count.parse::<usize>().unwrap());
    let (ca, server) = ca_and_server();
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let verifier = verifier::CertificateVerifier::new(&server, vec![ca.certificate.clone().into()], &provider);
    let certificates = [ca.issue(params("alice", &[HOST])), ca.issue_v1(params("alice", &[]))];
    let endpoints = ["TLSv1.2", "TLSv1.3"].map(Endpoints::new);
    let hellos = endpoints.each_ref().map(|it| {
        let mut hello = Vec::new();
        it.client.connect(HOST).unwrap().advance(&mut BytesMut::new(), &mut hello).unwrap();
        hello
    });
    let (mut random, mut sessions) = (Mutator(1), endpoints.each_ref().map(Endpoints::connect));
    for _ in 0..frames {
        let version = random.below(2);
        let Endpoints { client, server } = &endpoints[version];
        match random.below(32) {
            0 => {
                let (target, mut flight) = (random.below(2), 0..);
                let tamper = |bytes: &mut Vec<u8>| {
                    if flight.next() == Some(target) {
                        random.mutate(bytes);
                    }
                };
                drop(handshake(client, server, tamper));
            }
            1..12 => {
                let mut hello = hellos[version].clone();
                random.mutate(&mut hello);
                let _ = server.accept().unwrap().advance(&mut hello.as_slice().into(), &mut Vec::new());
            }
            12..20 => {
                let original = &certificates[version].certificate;
                let mut certificate = original.clone();
                random.mutate(&mut certificate);
                let certificate = rustls::pki_types::CertificateDer::from(certificate);
                let _ = server.principal(Some(&certificate));
                if verifier.verify_client_cert(&certificate, &[], rustls::pki_types::UnixTime::now()).is_ok() {
                    let signed = |certificate: &[u8]| der::elements(certificate).unwrap()[0].encoded.to_vec();
                    assert_eq!(signed(&certificate), signed(original));
                }
            }
            _ => {
                let mut content = [vec![24, 0, 0, 1, 1], vec![4, 0, 0, 1, 0], vec![2, 40]][random.below(3)].clone();
                random.mutate(&mut content);
                let kind = ContentType::from([20, 21, 22, 22, 23][random.below(5)]);
                let (sender, receiver) = &mut sessions[version];
                if receiver.open(&mut seal_raw(sender, kind, &content)) == Err(Error::DecryptError) {
                    sessions[version] = endpoints[version].connect();
                }
            }
        }
    }
}
