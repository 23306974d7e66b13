//! Tests of the AWS credential chain when no static credentials are configured: container, instance metadata, web
//! identity, process and SSO providers.
//!
//! Environment variables are per process, so each case re-executes this test binary to read an object.

use std::process::Command;

use bytes::Bytes;
use sakia_remote::key::ObjectKey;
use sakia_remote::url::StorageUrl;
use sakia_store::s3::{S3Config, S3Credentials};
use sakia_store::{ObjectStore, s3};

use super::{MockServer, error, response, wait};

/// The variable that holds the store's endpoint. It is set only in the child process.
const STORE: &str = "SAKIA_TEST_STORE";
const CLOSE: &str = "connection: close\r\n";
const ENDS: &str = "2099-01-01T00:00:00Z";

/// In the child process, reads an object and returns `true`. In the parent, returns `false`.
fn read_if_child() -> bool {
    read_if_child_after(0)
}

/// Like `read_if_child`, but first expects `failures` reads to fail.
fn read_if_child_after(failures: usize) -> bool {
    let Ok(at) = std::env::var(STORE) else { return false };
    let url = StorageUrl::parse(&format!("s3://bucket/p?endpoint={at}")).expect("valid");
    let StorageUrl::S3(url) = url else { panic!("{at} is not an S3 endpoint") };
    let store = s3::open(&S3Config::new(url, None::<S3Credentials>)).expect("threads should start");
    let read = || wait(store.get(&ObjectKey::new("p/a"), 2..6));
    for _ in 0..failures {
        assert!(read().is_err());
    }
    assert_eq!(read(), Ok(Bytes::from_static(b"2345")));
    true
}

/// Runs `test` in a child process with only `variables` set, and returns the requests that the mock server received.
///
/// `@` in a value is replaced by the mock server's URL. `responses` are served before the object itself.
fn requests_of_child(test: &str, responses: &[String], variables: &[(&str, &str)]) -> Vec<String> {
    let object = response("206 P", &format!("{CLOSE}content-range: bytes 2-5/10\r\n"), "2345");
    let server = MockServer::new([responses, &[object]].concat());
    let at = format!("http://{}", server.address);
    let mut reading = Command::new(std::env::current_exe().expect("this test"));
    reading
        .args(["--exact", &format!("bad_server::identities::{test}")])
        .env_clear()
        .env(STORE, &at)
        .env("HOME", "/nobody");
    reading.envs(variables.iter().map(|(name, value)| (name, value.replace('@', &at))));
    let output = reading.output().expect("command should start");
    let has_run = String::from_utf8_lossy(&output.stdout).contains("1 passed");
    assert!(output.status.success() && has_run, "{output:?}, after {:?}", server.requests());
    server.requests()
}

fn credentials_response(who: &str) -> String {
    let keys = format!("\"AccessKeyId\":\"{who}\",\"SecretAccessKey\":\"secret\",\"Token\":\"token-of-{who}\"");
    response("200 OK", CLOSE, &format!("{{{keys},\"Expiration\":\"{ENDS}\"}}"))
}

fn assert_signed(request: &str, who: &str) {
    let is_signed = request.contains(&format!("credential={who}/"));
    assert!(is_signed && request.contains(&format!("x-amz-security-token: token-of-{who}\r\n")), "{request}");
}

#[test]
fn uses_container_credentials() {
    if read_if_child() {
        return;
    }
    let variables =
        [("AWS_CONTAINER_CREDENTIALS_FULL_URI", "@/keys"), ("AWS_CONTAINER_AUTHORIZATION_TOKEN", "of-the-pod")];
    let requests = requests_of_child("uses_container_credentials", &[credentials_response("container")], &variables);
    assert!(
        requests[0].starts_with("get /keys ") && requests[0].contains("authorization: of-the-pod"),
        "{}",
        requests[0]
    );
    assert_signed(&requests[1], "container");
}

#[test]
fn uses_instance_metadata_credentials() {
    if read_if_child() {
        return;
    }
    let session = response("200 OK", &format!("{CLOSE}x-aws-ec2-metadata-token-ttl-seconds: 21600\r\n"), "a-session");
    let responses = [session, response("200 OK", CLOSE, "broker"), credentials_response("instance")];
    let requests = requests_of_child(
        "uses_instance_metadata_credentials",
        &responses,
        &[("AWS_EC2_METADATA_SERVICE_ENDPOINT", "@")],
    );
    assert!(requests[2].starts_with("get /latest/meta-data/iam/security-credentials/broker "), "{}", requests[2]);
    assert_signed(&requests[3], "instance");
}

#[test]
fn uses_web_identity_credentials() {
    if read_if_child() {
        return;
    }
    let token = concat!(env!("CARGO_TARGET_TMPDIR"), "/web-identity");
    std::fs::write(token, "who-this-is").expect("a writable directory");
    let keys = "<AccessKeyId>web</AccessKeyId><SecretAccessKey>secret</SecretAccessKey><SessionToken>token-of-web</SessionToken>";
    let given = format!(
        "<AssumeRoleWithWebIdentityResponse xmlns=\"https://sts.amazonaws.com/doc/2011-06-15/\"><AssumeRoleWithWebIdentityResult>\
         <Credentials>{keys}<Expiration>{ENDS}</Expiration></Credentials>\
         </AssumeRoleWithWebIdentityResult></AssumeRoleWithWebIdentityResponse>"
    );
    let variables = [
        ("AWS_WEB_IDENTITY_TOKEN_FILE", token),
        ("AWS_ROLE_ARN", "arn:aws:iam::123456789012:role/broker"),
        ("AWS_ENDPOINT_URL_STS", "@"),
    ];
    let requests = requests_of_child("uses_web_identity_credentials", &[response("200 OK", CLOSE, &given)], &variables);
    assert!(requests[0].starts_with("post / "), "{}", requests[0]);
    assert_signed(&requests[1], "web");
}

/// Creates a home directory with the given files below `.aws`.
pub(super) fn home_with(name: &str, files: &[(&str, &str)]) -> String {
    let home = format!("{}/{name}", env!("CARGO_TARGET_TMPDIR"));
    std::fs::create_dir_all(format!("{home}/.aws/sso/cache")).expect("a writable directory");
    for (file, text) in files {
        std::fs::write(format!("{home}/.aws/{file}"), text).expect("a writable directory");
    }
    home
}

#[test]
fn uses_the_credential_process_of_a_profile() {
    if read_if_child() {
        return;
    }
    let keys = r#"{"Version":1,"AccessKeyId":"process","SecretAccessKey":"secret","SessionToken":"token-of-process"}"#;
    let config = "[profile broker]\ncredential_process = /bin/cat $HOME/.aws/keys\n";
    let home = home_with("process-home", &[("config", config), ("keys", keys)]);
    let variables = [("HOME", home.as_str()), ("AWS_PROFILE", "broker"), ("PATH", "/bin:/usr/bin")];
    assert_signed(&requests_of_child("uses_the_credential_process_of_a_profile", &[], &variables)[0], "process");
}

#[test]
fn uses_the_sso_session_of_a_profile() {
    if read_if_child() {
        return;
    }
    let config = "[default]\nsso_session = company\nsso_account_id = 123456789012\nsso_role_name = broker\n\
                  [sso-session company]\nsso_region = us-east-1\nsso_start_url = https://company.example/start\n";
    // `aws sso login` names this file after the SHA-1 hash of the session's name.
    let cache = "sso/cache/71b21161ffa1e6516bcc072aaf5ef38cbe85b511.json";
    let token = format!(r#"{{"accessToken":"logged-in","expiresAt":"{ENDS}"}}"#);
    let home = home_with("sso-home", &[("config", config), (cache, &token)]);
    let keys = r#""accessKeyId":"sso","secretAccessKey":"secret","sessionToken":"token-of-sso""#;
    let role = response("200 OK", CLOSE, &format!(r#"{{"roleCredentials":{{{keys},"expiration":4070908800000}}}}"#));
    let variables = [("HOME", home.as_str()), ("AWS_ENDPOINT_URL_SSO", "@")];
    let requests = requests_of_child("uses_the_sso_session_of_a_profile", &[role], &variables);
    assert!(requests[0].contains("x-amz-sso_bearer_token: logged-in"), "{}", requests[0]);
    assert_signed(&requests[1], "sso");
}

/// The credentials are far from expiry. `AccessDenied` is what S3 returns for a revoked session.
#[test]
fn rejected_credentials_are_refreshed_immediately() {
    if read_if_child_after(1) {
        return;
    }
    for rejection in [error("400 B", CLOSE, "ExpiredToken"), error("403 F", CLOSE, "AccessDenied")] {
        let responses = [credentials_response("first"), rejection, credentials_response("second")];
        let variables = [("AWS_CONTAINER_CREDENTIALS_FULL_URI", "@/keys")];
        let requests = requests_of_child("rejected_credentials_are_refreshed_immediately", &responses, &variables);
        assert_eq!(requests.len(), 4, "{requests:?}");
        assert_signed(&requests[1], "first");
        assert_signed(&requests[3], "second");
    }
}

/// The rejection may be spurious, and the credential provider must not be queried for every request.
#[test]
fn rejected_credentials_are_kept_if_refresh_fails() {
    if read_if_child_after(1) {
        return;
    }
    let responses =
        [credentials_response("first"), error("400 B", CLOSE, "ExpiredToken"), response("404 N", CLOSE, "")];
    let variables = [("AWS_CONTAINER_CREDENTIALS_FULL_URI", "@/keys")];
    let requests = requests_of_child("rejected_credentials_are_kept_if_refresh_fails", &responses, &variables);
    assert_eq!(requests.len(), 4, "{requests:?}");
    assert!(requests[2].starts_with("get /keys "), "{}", requests[2]);
    assert_signed(&requests[3], "first");
}
