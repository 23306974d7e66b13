//! Tests `sakia bucket` with HTTPS.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

use crate::{rejection_message, test_dir};

fn sakia(args: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_sakia"));
    command.args(args).env_clear().env("AWS_ACCESS_KEY_ID", "sakia").env("AWS_SECRET_ACCESS_KEY", "sakia-secret");
    command
}

#[test]
fn bucket_with_a_keystore_passes_the_selftest_over_https() {
    let dir = test_dir("bucket-https");
    let generated = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    std::fs::write(dir.join("keystore.pem"), generated.signing_key.serialize_pem() + &generated.cert.pem()).unwrap();
    std::fs::write(dir.join("ca.pem"), generated.cert.pem()).unwrap();
    let mut bucket = sakia(&["bucket", "--data=data", "--port=0", "--keystore=keystore.pem", "--json"]);
    // The server stops when its input closes, even if this test panics.
    bucket.arg("--input=watched").stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut bucket = bucket.current_dir(&dir).spawn().unwrap();
    let mut log = BufReader::new(bucket.stdout.take().unwrap()).lines();
    let line = log.next().unwrap().unwrap();
    let address = regex_lite::Regex::new(r"127\.0\.0\.1:\d+").unwrap().find(&line).unwrap().as_str();

    let url = format!("s3://sakia-wal/test?endpoint=https://{address}&region=us-east-1");
    let output = sakia(&["selftest", "--bucket", &url]).env("AWS_CA_BUNDLE", dir.join("ca.pem")).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    assert!(bucket.wait().unwrap().success());
}

#[test]
fn unusable_keystore_is_named_before_the_bucket_starts() {
    let dir = test_dir("bucket-keystore");
    let generated = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    std::fs::write(dir.join("no-key.pem"), generated.cert.pem()).unwrap();
    let encrypted_key = generated.signing_key.serialize_pem().replace("PRIVATE KEY", "ENCRYPTED PRIVATE KEY");
    std::fs::write(dir.join("encrypted.pem"), encrypted_key + &generated.cert.pem()).unwrap();
    for file in ["no-key.pem", "missing.pem", "encrypted.pem"] {
        let output = sakia(&["bucket", "--data=data", "--port=0", "--keystore", file]).current_dir(&dir).output();
        let message = rejection_message(&output.unwrap());
        assert!(message.contains(file) && !message.contains("ssl."), "{message}");
        assert!(!dir.join("data").exists());
    }
}
