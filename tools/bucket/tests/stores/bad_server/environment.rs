//! Tests that the clients follow the environment: the AWS region, endpoint and CA bundle, and the proxy variables.
//!
//! Environment variables are per process, so each case re-executes this test binary to read an object. Where a request
//! would leave this host, the mock server is the proxy and records its destination.

use std::io::Write;
use std::net::{SocketAddr, TcpListener};
use std::process::Command;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair, date_time_ymd};
use rustls::pki_types::PrivateKeyDer;
use rustls::{ServerConfig, ServerConnection, StreamOwned};
use sakia_remote::key::ObjectKey;
use sakia_store::ObjectStore;
use sakia_store::open::open;

use super::identities::home_with;
use super::{MockServer, read_request, response, wait};

/// The variable that holds the store's URL. It is set only in the child process.
const URL: &str = "SAKIA_TEST_URL";
/// The outcome of a successful read.
const READ: &str = "read 2345";
const PROXY_WITH_PASSWORD: &str = "http://me:hunter2@{server}";
/// The header for that proxy, in lowercase like all recorded requests.
const PROXY_AUTHORIZATION: &str = "proxy-authorization: basic bwu6ahvudgvymg==\r\n";

type Variables<'a> = &'a [(&'a str, &'a str)];

/// In the child process, reads an object, prints the outcome and returns `true`. In the parent, returns `false`.
fn read_if_child() -> bool {
    let Ok(url) = std::env::var(URL) else { return false };
    let read = || -> Result<_, Box<dyn std::error::Error>> {
        let opened = open(&url, "store".to_owned(), 1, Duration::from_secs(20), std::env::vars().collect())?;
        Ok(wait(opened.store.get(&ObjectKey::new("p/a"), 2..6))?)
    };
    match read() {
        Ok(bytes) => eprintln!("read {}", String::from_utf8_lossy(&bytes)),
        Err(error) => eprintln!("{error}"),
    }
    true
}

/// Runs the current test in a child process that has only credentials and `variables`, and returns its outcome.
/// `{server}` in the URL or in a value is replaced with `server`.
fn outcome_of_child(server: SocketAddr, url: &str, variables: Variables<'_>) -> String {
    let defaults = [
        (URL, url),
        ("HOME", "/nobody"),
        ("AWS_ACCESS_KEY_ID", "a"),
        ("AWS_SECRET_ACCESS_KEY", "b"),
        ("AWS_EC2_METADATA_DISABLED", "true"),
        ("GOOGLE_BEARER_TOKEN", "token"),
        ("AZURE_STORAGE_ACCOUNT_KEY", "c2VjcmV0"),
    ];
    let mut child = Command::new(std::env::current_exe().expect("this test"));
    child.args(["--nocapture", "--exact", std::thread::current().name().expect("the name of the test")]).env_clear();
    for (name, value) in defaults.iter().chain(variables) {
        child.env(name, value.replace("{server}", &server.to_string()));
    }
    let output = child.output().expect("command should start");
    assert!(String::from_utf8_lossy(&output.stdout).contains("1 passed"), "{output:?}");
    String::from_utf8_lossy(&output.stderr).trim().to_owned()
}

fn object() -> String {
    let headers = "connection: close\r\ncontent-range: bytes 2-5/10\r\netag: \"e\"\r\n\
                   last-modified: Fri, 01 Jan 2021 00:00:00 GMT\r\n";
    response("206 P", headers, "2345")
}

/// Returns the only request of a successful read from `server`.
fn only_request(server: &MockServer, url: &str, variables: Variables<'_>) -> String {
    let earlier = server.requests().len();
    assert_eq!(outcome_of_child(server.address, url, variables), READ, "{url} {variables:?}");
    let [request] = &server.requests()[earlier..] else { panic!("{:?}", server.requests()) };
    request.clone()
}

fn rejected_tunnel() -> String {
    response("403 Forbidden", "", "")
}

/// Returns the host and port to which a read would go over TLS.
fn destination(url: &str, variables: Variables<'_>) -> String {
    let proxy = MockServer::new(vec![rejected_tunnel()]);
    let outcome = outcome_of_child(proxy.address, url, &[variables, &[("HTTPS_PROXY", "{server}")]].concat());
    let [request] = &proxy.requests()[..] else { panic!("{outcome}") };
    request.split(' ').nth(1).expect("a request line").to_owned()
}

#[test]
fn region_comes_from_the_url_then_the_variables_then_the_profile() {
    if read_if_child() {
        return;
    }
    let home = home_with(
        "region-home",
        &[("config", "[default]\nregion = sa-east-1\n[profile role]\nsource_profile = default\n")],
    );
    let all = [("AWS_REGION", "eu-west-1"), ("AWS_DEFAULT_REGION", "eu-west-2"), ("HOME", &home)];
    assert_eq!(destination("s3://wal?region=us-west-2", &all), "wal.s3.us-west-2.amazonaws.com:443");
    assert_eq!(destination("s3://wal", &all), "wal.s3.eu-west-1.amazonaws.com:443");
    assert_eq!(destination("s3://wal", &all[1..]), "wal.s3.eu-west-2.amazonaws.com:443");
    assert_eq!(destination("s3://wal", &all[2..]), "wal.s3.sa-east-1.amazonaws.com:443");
    assert_eq!(destination("s3://wal", &[all[2], ("AWS_PROFILE", "role")]), "wal.s3.sa-east-1.amazonaws.com:443");
}

#[test]
fn variable_that_would_be_ignored_sends_no_request_to_aws() {
    if read_if_child() {
        return;
    }
    for (name, value, advice) in [
        ("AWS_ENDPOINT", "https://store", "set AWS_ENDPOINT_URL"),
        ("AWS_S3_ENDPOINT", "https://store", "set AWS_ENDPOINT_URL"),
        ("AWS_DEFAULT_PROFILE", "private", "set AWS_PROFILE"),
        ("AWS_USE_FIPS_ENDPOINT", "1", "must be true or false"),
    ] {
        let proxy = MockServer::new(vec![rejected_tunnel()]);
        let variables = [(name, value), ("AWS_REGION", "us-east-1"), ("HTTPS_PROXY", "{server}")];
        let outcome = outcome_of_child(proxy.address, "s3://wal", &variables);
        assert!(outcome.contains(advice) && proxy.requests().is_empty(), "{name}: {outcome}");
    }
    assert_eq!(destination("s3://wal?endpoint=https://url", &[("AWS_ENDPOINT", "https://store")]), "url:443");
}

#[test]
fn region_of_the_instance_is_the_last_resort() {
    if read_if_child() {
        return;
    }
    let token = response("200 OK", "connection: close\r\nx-aws-ec2-metadata-token-ttl-seconds: 21600\r\n", "token");
    let region = response("200 OK", "connection: close\r\n", "eu-north-1");
    let metadata = MockServer::new(vec![token, region]);
    let endpoint = format!("http://{}", metadata.address);
    let variables = [("AWS_EC2_METADATA_DISABLED", "false"), ("AWS_EC2_METADATA_SERVICE_ENDPOINT", &endpoint)];
    assert_eq!(destination("s3://wal?endpoint=https://store", &variables), "store:443");
    assert!(metadata.requests().is_empty());
    assert_eq!(destination("s3://wal", &variables), "wal.s3.eu-north-1.amazonaws.com:443");
}

#[test]
fn endpoint_comes_from_the_url_then_the_variables_then_the_profile() {
    if read_if_child() {
        return;
    }
    let config = "[default]\nendpoint_url = https://profile\n[profile other]\nservices = local\n\
                  [services local]\ns3 =\n  endpoint_url = https://services\n";
    let home = home_with("endpoint-home", &[("config", config)]);
    let all = [("AWS_ENDPOINT_URL_S3", "https://s3-only"), ("AWS_ENDPOINT_URL", "https://any:9000"), ("HOME", &home)];
    assert_eq!(destination("s3://wal?endpoint=https://url", &all), "url:443");
    assert_eq!(destination("s3://wal", &all), "s3-only:443");
    assert_eq!(destination("s3://wal?region=eu-west-1", &all[1..]), "any:9000");
    assert_eq!(destination("s3://wal", &all[2..]), "profile:443");
    assert_eq!(destination("s3://wal", &[all[2], ("AWS_PROFILE", "other")]), "services:443");
}

#[test]
fn empty_variable_hides_no_other_source() {
    if read_if_child() {
        return;
    }
    let home = home_with("empty-home", &[("config", "[default]\nendpoint_url = https://profile\n")]);
    for name in ["AWS_PROFILE", "AWS_CONFIG_FILE", "AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_S3"] {
        assert_eq!(destination("s3://wal?region=eu-west-1", &[(name, ""), ("HOME", &home)]), "profile:443", "{name}");
    }
    let config = "[default]\nsource_profile = base\n[profile base]\nregion = eu-north-1\n";
    let region_home = home_with("empty-region-home", &[("config", config)]);
    for name in ["AWS_PROFILE", "AWS_CONFIG_FILE", "AWS_REGION"] {
        let found = destination("s3://wal", &[(name, ""), ("HOME", &region_home)]);
        assert_eq!(found, "wal.s3.eu-north-1.amazonaws.com:443", "{name}");
    }
    let endpoints = [("AWS_ENDPOINT_URL_S3", ""), ("AWS_ENDPOINT_URL", "https://any"), ("HOME", &home)];
    assert_eq!(destination("s3://wal", &endpoints), "any:443");
    let regions = [("AWS_REGION", ""), ("AWS_DEFAULT_REGION", "eu-west-2"), ("AWS_DEFAULT_PROFILE", "default")];
    assert_eq!(destination("s3://wal", &regions), "wal.s3.eu-west-2.amazonaws.com:443");
}

#[test]
fn private_store_gets_path_style_requests_signed_for_the_configured_region() {
    if read_if_child() {
        return;
    }
    let server = MockServer::new(vec![object()]);
    let all = [("AWS_ENDPOINT_URL", "http://{server}"), ("AWS_REGION", "garage")];
    for (variables, scope) in [(&all[..], "/garage/s3/"), (&all[..1], "/us-east-1/s3/")] {
        let request = only_request(&server, "s3://wal", variables);
        assert!(request.starts_with("get /wal/p/a ") && request.contains(scope), "{request}");
    }
}

#[test]
fn switches_select_among_the_endpoints_of_aws() {
    if read_if_child() {
        return;
    }
    let url = "s3://wal?region=us-east-2";
    let ignored = [("AWS_IGNORE_CONFIGURED_ENDPOINT_URLS", "true"), ("AWS_ENDPOINT_URL", "https://store")];
    assert_eq!(destination(url, &ignored), "wal.s3.us-east-2.amazonaws.com:443");
    assert_eq!(destination(url, &[("AWS_USE_FIPS_ENDPOINT", "true")]), "wal.s3-fips.us-east-2.amazonaws.com:443");
    let dual_stack = [("AWS_USE_DUALSTACK_ENDPOINT", "true")];
    assert_eq!(destination(url, &dual_stack), "wal.s3.dualstack.us-east-2.amazonaws.com:443");
}

#[test]
fn uncertain_destination_or_protection_is_an_error_before_any_request() {
    if read_if_child() {
        return;
    }
    let broken_home = home_with("broken-home", &[("config", "[default\nendpoint_url = https://store\n")]);
    let unclear_home = home_with("unclear-home", &[("config", "[default]\nuse_fips_endpoint = 1\n")]);
    let unreadable_home = home_with("unreadable-home", &[]);
    std::fs::create_dir_all(format!("{unreadable_home}/.aws/config")).unwrap();
    let proxy = MockServer::new(vec![rejected_tunnel()]);
    let url = "s3://wal?region=eu-west-1";
    for (url, variable, remedy) in [
        ("s3://wal", ("AWS_REGION", ""), "set `region` in the URL, AWS_REGION"),
        (url, ("AWS_ENDPOINT_URL", "store:9000"), "AWS_ENDPOINT_URL or the profile's endpoint_url must be"),
        (url, ("AWS_PROFILE", "missing"), "correct AWS_PROFILE"),
        (url, ("HOME", &broken_home), "failed to read the AWS profile"),
        (url, ("AWS_CONFIG_FILE", "/dev/null/config"), "cannot read /dev/null/config"),
        (url, ("HOME", &unreadable_home), ".aws/config: Is a directory"),
        (url, ("HOME", &unclear_home), "use_fips_endpoint must be true or false"),
        ("s3://wal?endpoint=https://store", ("AWS_USE_FIPS_ENDPOINT", "1"), "must be true or false"),
        ("s3://wal?endpoint=https://store", ("AWS_USE_FIPS_ENDPOINT", "true"), "remove one of them"),
        (url, ("AWS_SERVER_SIDE_ENCRYPTION", "aws:kms"), "AWS_SERVER_SIDE_ENCRYPTION is not supported"),
        (url, ("AWS_SSE_KMS_KEY_ID", "alias/wal"), "`sse-kms-key-id`"),
    ] {
        let outcome = outcome_of_child(proxy.address, url, &[variable, ("HTTPS_PROXY", "{server}")]);
        assert!(outcome.contains(remedy), "{variable:?}: {outcome}");
    }
    assert!(proxy.requests().is_empty());
}

#[test]
fn store_on_this_host_is_unaffected_by_settings_for_other_stores() {
    if read_if_child() {
        return;
    }
    let variables = [
        ("AWS_ENDPOINT_URL", "https://elsewhere"),
        ("AWS_USE_FIPS_ENDPOINT", "true"),
        ("AWS_USE_DUALSTACK_ENDPOINT", "true"),
        ("AWS_CA_BUNDLE", "/no/such/file"),
        ("AWS_PROFILE", "missing"),
        ("AWS_SSE_BUCKET_KEY_ENABLED", "false"),
        ("HTTP_PROXY", "http://127.0.0.1:1"),
    ];
    only_request(&MockServer::new(vec![object()]), "s3://wal?endpoint=http://{server}", &variables);
}

#[test]
fn proxy_forwards_plain_requests_unless_no_proxy_lists_the_store() {
    if read_if_child() {
        return;
    }
    let server = MockServer::new(vec![object()]);
    for bucket in ["s3://wal", "gs://wal", "az://account/wal"] {
        let url = format!("{bucket}?endpoint=http://store.invalid:9000");
        let request = only_request(&server, &url, &[("http_proxy", PROXY_WITH_PASSWORD)]);
        assert!(request.starts_with("get http://store.invalid:9000/"), "{request}");
        assert!(request.contains(PROXY_AUTHORIZATION), "{request}");
    }
    // The unspecified address reaches this host, but is not exempt from the proxy as a loopback address is.
    let url = format!("s3://wal?endpoint=http://0.0.0.0:{}", server.address.port());
    let request = only_request(&server, &url, &[("HTTP_PROXY", PROXY_WITH_PASSWORD), ("NO_PROXY", "0.0.0.0")]);
    assert!(request.starts_with("get /wal/") && !request.contains("proxy-authorization"), "{request}");
}

#[test]
fn failure_of_a_proxy_names_it_without_its_password() {
    if read_if_child() {
        return;
    }
    let proxy = MockServer::new(vec![rejected_tunnel()]);
    for url in ["s3://wal?region=eu-west-1", "gs://wal", "az://account/wal"] {
        let outcome = outcome_of_child(proxy.address, url, &[("HTTPS_PROXY", PROXY_WITH_PASSWORD)]);
        assert!(outcome.contains(&format!("proxy http://{}", proxy.address)), "{outcome}");
        assert!(!outcome.contains("hunter2"), "{outcome}");
    }
}

/// A self-signed certificate for `store.invalid` that is marked as a CA, like those of `openssl req -x509`.
struct SelfSigned {
    /// The path of the certificate in PEM format.
    file: String,
    tls: Arc<ServerConfig>,
}

impl SelfSigned {
    fn new(file_name: &str, valid_from_year: i32, valid_until_year: i32) -> Self {
        let key = KeyPair::generate().expect("a key");
        let mut params = CertificateParams::new(["store.invalid".to_owned()]).expect("a valid name");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.not_before = date_time_ymd(valid_from_year, 1, 1);
        params.not_after = date_time_ymd(valid_until_year, 1, 1);
        let certificate = params.self_signed(&key).expect("a certificate");
        let file = format!("{}/{file_name}.pem", env!("CARGO_TARGET_TMPDIR"));
        std::fs::write(&file, certificate.pem()).expect("a writable directory");
        let tls = ServerConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
            .with_safe_default_protocol_versions()
            .expect("cipher suites")
            .with_no_client_auth()
            .with_single_cert(vec![certificate.der().clone()], PrivateKeyDer::Pkcs8(key.serialize_der().into()))
            .expect("a matching key");
        Self { file, tls: Arc::new(tls) }
    }

    /// Starts a proxy that accepts one tunnel and is also the store at its end.
    fn serve(&self) -> (SocketAddr, JoinHandle<()>) {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let address = listener.local_addr().expect("bound");
        let tls = ServerConnection::new(Arc::clone(&self.tls)).expect("a valid config");
        let server = std::thread::spawn(move || {
            let (mut socket, _) = listener.accept().expect("a connection");
            let tunnel = read_request(&mut socket).expect("a request");
            assert!(tunnel.starts_with("connect ") && tunnel.contains(PROXY_AUTHORIZATION), "{tunnel}");
            socket.write_all(b"HTTP/1.1 200 OK\r\n\r\n").expect("an open connection");
            let mut stream = StreamOwned::new(tls, socket);
            let Some(request) = read_request(&mut stream) else { return };
            assert!(request.starts_with("get /") && !request.contains("proxy-authorization"), "{request}");
            stream.write_all(object().as_bytes()).and_then(|()| stream.flush()).expect("an open connection");
        });
        (address, server)
    }

    /// Reads from a store that has this certificate, and checks that the outcome contains `expected`.
    fn assert_outcome(&self, url: &str, variables: Variables<'_>, expected: &str) {
        let (address, server) = self.serve();
        let outcome = outcome_of_child(address, url, &[variables, &[("HTTPS_PROXY", PROXY_WITH_PASSWORD)]].concat());
        assert!(outcome.contains(expected), "{url} {variables:?}: {outcome}");
        server.join().expect("the requests are as expected");
    }
}

const S3_OVER_TLS: &str = "s3://wal?endpoint=https://store.invalid";

#[test]
fn ca_bundle_replaces_the_trusted_certificates_of_s3_only() {
    if read_if_child() {
        return;
    }
    let store = SelfSigned::new("bundle", 2020, 2999);
    let other = SelfSigned::new("other-bundle", 2020, 2999);
    let home = home_with("bundle-home", &[("config", &format!("[default]\nca_bundle = {}\n", store.file))]);
    store.assert_outcome(S3_OVER_TLS, &[("AWS_CA_BUNDLE", &store.file)], READ);
    store.assert_outcome(S3_OVER_TLS, &[("HOME", &home)], READ);
    store.assert_outcome(S3_OVER_TLS, &[("AWS_CA_BUNDLE", "/no/such/file")], "/no/such/file; correct AWS_CA_BUNDLE");
    let replaced = [("SSL_CERT_FILE", store.file.as_str()), ("AWS_CA_BUNDLE", &other.file)];
    store.assert_outcome(S3_OVER_TLS, &replaced, "invalid peer certificate");
    store.assert_outcome("gs://wal?endpoint=https://store.invalid", &replaced, READ);
}

#[test]
fn trusted_self_signed_certificate_needs_the_right_name_and_dates() {
    if read_if_child() {
        return;
    }
    for (url, from, until, expected) in [
        (S3_OVER_TLS, 2020, 2999, READ),
        ("s3://wal?endpoint=https://other.invalid", 2020, 2999, "not valid for name"),
        (S3_OVER_TLS, 2020, 2021, "Expired"),
        (S3_OVER_TLS, 2998, 2999, "NotValidYet"),
    ] {
        let store = SelfSigned::new("self-signed", from, until);
        store.assert_outcome(url, &[("SSL_CERT_FILE", &store.file)], expected);
    }
}
