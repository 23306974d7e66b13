//! Tests of stores, certificate verification and connections.

use std::collections::VecDeque;
use std::io::{Read, Write};
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, GeneralSubtree, IsCa, Issuer, KeyPair,
    NameConstraints, PKCS_ECDSA_P256_SHA256, PKCS_ED25519, SigningKey, date_time_ymd,
};
use rustls::crypto::cipher::{MessageEncrypter, OutboundPlainMessage};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::time_provider::DefaultTimeProvider;
use rustls::{
    AlertDescription, ClientConnection, ConnectionTrafficSecrets, ContentType, Error, ProtocolVersion,
    SupportedCipherSuite,
};
use usize_cast::IntoUsize;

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
    let mut client = client.connect(HOST)?;
    let mut server = server.accept()?;
    let mut to_client = BytesMut::new();
    let mut to_server = BytesMut::new();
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
    let broker = Credential::self_signed(broker);
    let alice = Credential::self_signed(params("alice", &["alice"]));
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
        &file(&[0xce, 0xce, 0xce, 0xce, 0]),
        "keytool -importkeystore -srckeystore /etc/node.jks -srcstoretype JCEKS -destkeystore /etc/node.p12",
    );
    assert_contains(&file(b""), "not in PEM, PKCS12 or JKS format");
    assert_contains(&file(&ca.certificate), "not in PEM, PKCS12 or JKS format");
    assert_contains(&file(ca.certificate_pem().as_bytes()), "no private key");
    assert_contains(&file(ca.key.serialize_pem().as_bytes()), "no certificate");
    let other = ca.issue(params("other", &[]));
    assert_contains(&file((other.key.serialize_pem() + &ca.certificate_pem()).as_bytes()), "does not match");
    assert_contains(&error(ca.issue(expired(params("old", &[]))).trusting(&ca), b""), "CN=old expired on");
    assert_contains(&error(TlsConfig { protocols: vec!["TLSv1.1".into()], ..server.clone() }, b""), "must contain");
    let cipher_suites = vec!["TLS_RSA_WITH_AES_128_CBC_SHA".into()];
    assert_contains(&error(TlsConfig { cipher_suites, ..server.clone() }, b""), "use any of TLS_AES_128_GCM_SHA256");
}

#[test]
fn key_of_a_pkcs12_store_can_have_its_own_password() {
    use p12_keystore::{Certificate, KeyStore, KeyStoreEntry, PrivateKey, PrivateKeyChain};

    let node = Credential::self_signed(params("node", &[HOST]));
    let key = PrivateKey::from_der(&node.key.serialize_der()).unwrap();
    let chain = PrivateKeyChain::new(vec![1_u8], key, [Certificate::from_der(&node.certificate).unwrap()]);
    let mut store = KeyStore::new();
    store.add_entry("node", KeyStoreEntry::PrivateKeyChain(chain));
    // The first section has the certificates, and the second the key.
    let sections = [(0, "store"), (1, "key")].map(|(index, password)| {
        let encoded = store.writer(password).encryption_iterations(1).mac_iterations(1).write().unwrap();
        stores::sections(&encoded).unwrap()[index].encoded.to_vec()
    });
    let files = [("/node.p12".into(), stores::encode_store(&sections.concat()))].into();
    let inputs = TlsInputs { files, ..inputs() };
    for (key_password, is_valid) in [(Some("key"), true), (Some("wrong"), false), (None, false)] {
        let keystore = Some(StoreSource::File { path: "/node.p12".into(), password: Some(Secret::new("store")) });
        let config = TlsConfig { keystore, key_password: key_password.map(Secret::new), ..TlsConfig::default() };
        assert_eq!(ServerEndpoint::new(&config, &inputs).is_ok(), is_valid, "{key_password:?}");
    }
}

/// Connects a rustls client to a server of this module.
fn connect_reference_client(client: &TlsConfig, server: &TlsConfig) -> (ClientConnection, TlsConnection) {
    let mut config = client_config(client, &inputs()).unwrap();
    config.enable_secret_extraction = true;
    let mut client = ClientConnection::new(Arc::new(config), server_name(HOST).unwrap()).unwrap();
    let mut server = ServerEndpoint::new(server, &inputs()).unwrap().accept().unwrap();
    let mut incoming = BytesMut::new();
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

fn open_all(layer: &mut TlsConnection, mut records: &mut [u8]) -> Result<Vec<u8>, Error> {
    let mut plaintext = Vec::new();
    while !records.is_empty() {
        let length = record_len(records)?;
        let (record, rest) = records.split_at_mut_checked(length).ok_or(Error::DecryptError)?;
        layer.open(record, |data| plaintext.extend_from_slice(data))?;
        records = rest;
    }
    Ok(plaintext)
}

/// Encrypts `data` from buffers of mixed sizes.
fn seal(layer: &mut TlsConnection, mut data: &[u8]) -> Vec<u8> {
    let length = data.len();
    let mut parts = VecDeque::new();
    for size in [0, 9, 4096, 1, 4096, 4000, 4000, 4000, 4000, 20_000, usize::MAX] {
        parts.push_back(Bytes::copy_from_slice(data.split_off(..size.min(data.len())).unwrap()));
    }
    let mut out = vec![0; TlsConnection::sealed_bytes_max(length)];
    let written = layer.seal(&mut parts, length, &mut out).unwrap();
    out[..written].to_vec()
}

#[test]
fn data_and_key_updates_pass_with_every_cipher_suite() {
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
        client.send_close_notify();
        assert_eq!(layer.open(&mut take_output(&mut client), |_| {}), Ok(Record::Closed));
        deliver(&mut client, &layer.close());
        assert!(client.process_new_packets().unwrap().peer_has_closed());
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
        let config = TlsConfig { protocols: vec![protocol.to_owned()], ..self_trusting_config() };
        let inputs = inputs();
        Self {
            client: ClientEndpoint::new(&config, &inputs).unwrap(),
            server: ServerEndpoint::new(&config, &inputs).unwrap(),
        }
    }

    fn connect(&self) -> (TlsConnection, TlsConnection) {
        let (client, server) = handshake(&self.client, &self.server, |_| {}).unwrap();
        (client.finish().unwrap(), server.finish().unwrap())
    }
}

#[test]
fn changed_record_fails_the_connection_with_an_alert() {
    for endpoints in ["TLSv1.2", "TLSv1.3"].map(Endpoints::new) {
        let (mut client, mut server) = endpoints.connect();
        let mut record = seal(&mut client, b"data");
        *record.last_mut().unwrap() ^= 1;
        assert_eq!(open_all(&mut server, &mut record), Err(Error::DecryptError));
        assert_eq!(open_all(&mut server, &mut seal(&mut client, b"more")), Err(Error::DecryptError));
        assert!(server.seal(&mut [Bytes::from("x")].into(), 1, &mut [0; 1000]).is_err());
        let alert = Error::AlertReceived(AlertDescription::BadRecordMac);
        assert_eq!(open_all(&mut client, &mut server.close()), Err(alert));
    }
}

/// A TLS 1.3 client that holds its own key, so that it can send authentic records that rustls never would.
struct RawClient {
    encrypter: Box<dyn MessageEncrypter>,
    sequence: u64,
}

impl RawClient {
    fn connect(config: &TlsConfig) -> (Self, TlsConnection) {
        let (client, server) = connect_reference_client(config, config);
        let Some(SupportedCipherSuite::Tls13(suite)) = client.negotiated_cipher_suite() else { panic!("not TLS 1.3") };
        let (sequence, ConnectionTrafficSecrets::Aes128Gcm { key, iv }) =
            client.dangerous_extract_secrets().unwrap().tx
        else {
            panic!("not AES-128-GCM");
        };
        (Self { encrypter: suite.aead_alg.encrypter(key, iv), sequence }, server)
    }

    fn record(&mut self, typ: ContentType, content: &[u8]) -> Vec<u8> {
        let message = OutboundPlainMessage { typ, version: ProtocolVersion::TLSv1_2, payload: content.into() };
        self.sequence += 1;
        self.encrypter.encrypt(message, self.sequence - 1).unwrap().encode()
    }
}

fn self_trusting_config() -> TlsConfig {
    let node = Credential::self_signed(params("node", &[HOST]));
    node.trusting(&node)
}

#[test]
fn fragmented_message_survives_interleaved_writes_and_is_bounded() {
    let config = self_trusting_config();
    let (mut client, mut server) = RawClient::connect(&config);
    for byte in [24, 0, 0, 1, 1] {
        assert_eq!(server.open(&mut client.record(ContentType::Handshake, &[byte]), |_| {}), Ok(Record::Control));
        assert_eq!(
            seal(&mut server, b"data")[3..5] == [0, 22],
            client.sequence == 5,
            "only a complete request triggers a key update"
        );
    }
    let (mut client, mut server) = RawClient::connect(&config);
    assert!(server.open(&mut client.record(ContentType::Handshake, &[24, 0, 0xff, 0]), |_| {}).is_ok());
    assert!(server.open(&mut client.record(ContentType::Handshake, &[0; 2000]), |_| {}).is_err());
}

/// Changes byte strings at random, reproducibly.
struct Mutator(u64);

impl Mutator {
    fn below(&mut self, bound: usize) -> usize {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33).into_usize() % bound
    }

    fn mutate(&mut self, bytes: &mut Vec<u8>) {
        for _ in 0..=self.below(3) {
            let position = self.below(bytes.len() + 1);
            let value = u8::try_from(self.below(256)).unwrap();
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
    let mut random = Mutator(1);
    let config = self_trusting_config();
    let mut session = RawClient::connect(&config);
    for _ in 0..frames {
        let version = random.below(2);
        let Endpoints { client, server } = &endpoints[version];
        match random.below(32) {
            0 => {
                let target = random.below(2);
                let mut flight = 0..;
                let tamper = |bytes: &mut Vec<u8>| {
                    if flight.next() == Some(target) {
                        random.mutate(bytes);
                    }
                };
                drop(handshake(client, server, tamper));
            }
            1..20 => {
                let mut hello = hellos[version].clone();
                random.mutate(&mut hello);
                let _ = server.accept().unwrap().advance(&mut hello.as_slice().into(), &mut Vec::new());
            }
            20..30 => {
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
                let (sender, receiver) = &mut session;
                match receiver.open(&mut sender.record(kind, &content), |_| {}) {
                    Ok(_) => drop(seal(receiver, b"data")),
                    Err(_) => {
                        receiver.close();
                        session = RawClient::connect(&config);
                    }
                }
            }
        }
    }
}

/// Returns the CA certificate and the keystore in a file of `testdata`.
fn openssl_credentials(name: &str) -> (String, String) {
    let path = format!("{}/src/tls/testdata/{name}.pem", env!("CARGO_MANIFEST_DIR"));
    let text = std::fs::read_to_string(path).unwrap();
    let (ca, keystore) = text.split_at(text.rfind("-----BEGIN CERTIFICATE").unwrap());
    (ca.to_owned(), keystore.to_owned())
}

#[test]
fn signatures_of_company_cas_are_verified() {
    let ecdsa = ["p256-sha512", "p384-sha512", "p521-sha224", "p521-sha256", "p521-sha384", "p521-sha512"];
    for name in ecdsa.into_iter().chain(["rsa-sha512", "rsa-pss-sha512", "pss-key-sha512"]) {
        let (ca, keystore) = openssl_credentials(name);
        let config = TlsConfig {
            keystore: inline(keystore.clone()),
            truststore: inline(ca),
            client_auth: ClientAuth::Required,
            ..TlsConfig::default()
        };
        assert_eq!(connect(&config, &config), "User:CN=broker", "{name}");

        let mut forged = CertificateDer::from_pem_slice(keystore.as_bytes()).unwrap().to_vec();
        let subject = forged.windows(6).position(|it| it == b"broker").unwrap();
        forged[subject] = b'B';
        let key = &keystore[keystore.find("-----BEGIN PRIVATE").unwrap()..];
        let forger = TlsConfig { keystore: inline(pem("CERTIFICATE", &forged) + key), ..config.clone() };
        assert_contains(&connect(&forger, &config), "unknown CA");
        assert_contains(&connect(&config, &forger), "unknown CA");
    }
}

#[test]
fn unusable_entries_of_a_truststore_are_reported() {
    let cas = ["p521-sha512", "rsa-sha512", "rsa1024", "brainpool"].map(|name| openssl_credentials(name).0);
    let config = TlsConfig { truststore: inline(cas.concat() + &pem("X509 CRL", b"0")), ..TlsConfig::default() };
    let report = TruststoreReport::new(&config, &inputs()).unwrap();
    let skipped: Vec<_> = report.skipped.iter().map(|entry| entry.name.as_str()).collect();
    assert_eq!((report.trusted.len(), skipped), (2, vec!["X509 CRL", "CN=rsa1024", "CN=brainpool"]));
}
