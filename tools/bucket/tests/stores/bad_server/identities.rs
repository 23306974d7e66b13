//! Tests of the AWS credential chain when no static credentials are configured: container, instance metadata and web
//! identity providers.
//!
//! Environment variables are per process, so each case re-executes this test binary to read an object.

use std::process::Command;

use bytes::Bytes;
use sakia_remote::key::ObjectKey;
use sakia_remote::url::StorageUrl;
use sakia_store::s3::{S3Credentials, S3Settings};
use sakia_store::{ObjectStore, s3};

use super::{StandIn, answer, error, wait};

/// The variable that holds the store's endpoint. It is set only in the child process.
const STORE: &str = "SAKIA_TEST_STORE";
const CLOSE: &str = "connection: close\r\n";
const ENDS: &str = "2099-01-01T00:00:00Z";

/// In the child process, reads an object and returns `true`. In the parent, returns `false`.
fn has_read() -> bool {
    has_read_after(0)
}

/// Like `read_if_child`, but first expects `failures` reads to fail.
fn has_read_after(failures: usize) -> bool {
    let Ok(at) = std::env::var(STORE) else { return false };
    let url = StorageUrl::parse(&format!("s3://bucket/p?endpoint={at}")).expect("valid");
    let StorageUrl::S3(url) = url else { panic!("{at} is not an S3 endpoint") };
    let store = s3::open(&S3Settings::new(url, None::<S3Credentials>)).expect("threads start");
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
fn asked_by(test: &str, answers: &[String], variables: &[(&str, &str)]) -> Vec<String> {
    let object = answer("206 P", &format!("{CLOSE}content-range: bytes 2-5/10\r\n"), "2345");
    let stand_in = StandIn::new([answers, &[object]].concat());
    let at = format!("http://{}", stand_in.address);
    let mut reading = Command::new(std::env::current_exe().expect("this test"));
    reading
        .args(["--exact", &format!("bad_server::identities::{test}")])
        .env_clear()
        .env(STORE, &at)
        .env("HOME", "/nobody");
    reading.envs(variables.iter().map(|(name, value)| (name, value.replace('@', &at))));
    let output = reading.output().expect("it runs");
    let has_run = String::from_utf8_lossy(&output.stdout).contains("1 passed");
    assert!(output.status.success() && has_run, "{output:?}, after {:?}", stand_in.asked());
    stand_in.asked()
}

fn keys_of(who: &str) -> String {
    let keys = format!("\"AccessKeyId\":\"{who}\",\"SecretAccessKey\":\"secret\",\"Token\":\"token-of-{who}\"");
    answer("200 OK", CLOSE, &format!("{{{keys},\"Expiration\":\"{ENDS}\"}}"))
}

fn assert_signed(request: &str, who: &str) {
    let is_signed = request.contains(&format!("credential={who}/"));
    assert!(is_signed && request.contains(&format!("x-amz-security-token: token-of-{who}\r\n")), "{request}");
}

#[test]
fn uses_container_credentials() {
    if has_read() {
        return;
    }
    let variables =
        [("AWS_CONTAINER_CREDENTIALS_FULL_URI", "@/keys"), ("AWS_CONTAINER_AUTHORIZATION_TOKEN", "of-the-pod")];
    let asked = asked_by("uses_container_credentials", &[keys_of("container")], &variables);
    assert!(asked[0].starts_with("get /keys ") && asked[0].contains("authorization: of-the-pod"), "{}", asked[0]);
    assert_signed(&asked[1], "container");
}

#[test]
fn uses_instance_metadata_credentials() {
    if has_read() {
        return;
    }
    let session = answer("200 OK", &format!("{CLOSE}x-aws-ec2-metadata-token-ttl-seconds: 21600\r\n"), "a-session");
    let answers = [session, answer("200 OK", CLOSE, "broker"), keys_of("instance")];
    let asked = asked_by("uses_instance_metadata_credentials", &answers, &[("AWS_EC2_METADATA_SERVICE_ENDPOINT", "@")]);
    assert!(asked[2].starts_with("get /latest/meta-data/iam/security-credentials/broker "), "{}", asked[2]);
    assert_signed(&asked[3], "instance");
}

#[test]
fn uses_web_identity_credentials() {
    if has_read() {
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
    let asked = asked_by("uses_web_identity_credentials", &[answer("200 OK", CLOSE, &given)], &variables);
    assert!(asked[0].starts_with("post / "), "{}", asked[0]);
    assert_signed(&asked[1], "web");
}

/// The credentials are far from expiry. `AccessDenied` is what S3 returns for a revoked session.
#[test]
fn rejected_credentials_are_refreshed_immediately() {
    if has_read_after(1) {
        return;
    }
    for refused in [error("400 B", CLOSE, "ExpiredToken"), error("403 F", CLOSE, "AccessDenied")] {
        let answers = [keys_of("first"), refused, keys_of("second")];
        let variables = [("AWS_CONTAINER_CREDENTIALS_FULL_URI", "@/keys")];
        let asked = asked_by("rejected_credentials_are_refreshed_immediately", &answers, &variables);
        assert_eq!(asked.len(), 4, "{asked:?}");
        assert_signed(&asked[1], "first");
        assert_signed(&asked[3], "second");
    }
}

/// The rejection may be spurious, and the credential provider must not be queried for every request.
#[test]
fn rejected_credentials_are_kept_if_refresh_fails() {
    if has_read_after(2) {
        return;
    }
    let answers = [keys_of("first"), error("400 B", CLOSE, "ExpiredToken"), answer("404 N", CLOSE, "")];
    let variables = [("AWS_CONTAINER_CREDENTIALS_FULL_URI", "@/keys")];
    let asked = asked_by("rejected_credentials_are_kept_if_refresh_fails", &answers, &variables);
    assert_eq!(asked.len(), 4, "{asked:?}");
    assert!(asked[2].starts_with("get /keys "), "{}", asked[2]);
    assert_signed(&asked[3], "first");
}
