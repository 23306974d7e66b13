//! Checks that `sakia server` rejects an impossible start with one line and exit code 2.

use std::io::{BufRead, BufReader};
use std::process::{Command, Output, Stdio};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use crate::{rejection_message, test_dir};

/// Returns the command for a broker with a valid config and these overrides.
fn server_command(name: &str, overrides: &[&str]) -> Command {
    let dir = test_dir(name);
    let config = dir.join("server.properties");
    let text = format!(
        "process.roles=broker\nnode.id=1\nlisteners=PLAINTEXT://127.0.0.1:0\nhttp.port=0\n\
         controller.quorum.voters=3@127.0.0.1:1\nlog.dirs={}\n",
        dir.join("data").display()
    );
    std::fs::write(&config, text).expect("written");
    let mut command = Command::new(env!("CARGO_BIN_EXE_sakia"));
    command.arg("server").arg("--config").arg(&config).env_clear().env("RUST_LOG", "off");
    for text in overrides {
        command.args(["--override", text]);
    }
    command
}

/// Runs a broker until it exits.
fn server(name: &str, overrides: &[&str]) -> Output {
    server_command(name, overrides).output().expect("server should start")
}

#[test]
fn near_miss_of_a_durability_key_is_reported_with_its_origin() {
    let stderr = rejection_message(&server("unknown", &["min.insync.replica=2"]));
    assert!(stderr.starts_with("sakia: --override: ") && stderr.contains("`min.insync.replicas`"), "{stderr}");
}

#[test]
fn unsupported_config_is_rejected_with_the_reason() {
    let stderr = rejection_message(&server("refused", &["authorizer.class.name=com.example.Authorizer"]));
    assert!(stderr.contains("StandardAuthorizer, because Java classes cannot be loaded"), "{stderr}");
}

/// Credentials may become available later, so the broker starts and followers use direct replication until then.
#[test]
fn missing_credentials_are_logged_with_the_remedy() {
    let configs = ["remote.wal.storage.url=s3://some-bucket/prefix?endpoint=http://127.0.0.1:1"];
    let mut command = server_command("keys", &configs);
    command.env("AWS_EC2_METADATA_DISABLED", "true").env("RUST_LOG", "info").stderr(Stdio::piped());
    let mut child = command.spawn().expect("server should start");
    let stderr = BufReader::new(child.stderr.take().expect("stderr should be piped"));
    let (sender, message) = mpsc::channel();
    thread::spawn(move || {
        let mut lines = stderr.lines().map_while(Result::ok);
        lines.find(|line| line.contains("no AWS credentials found for the bucket")).map(|line| sender.send(line))
    });
    let message = message.recv_timeout(Duration::from_secs(60));
    child.kill().expect("server should still be running");
    child.wait().expect("server should exit");
    assert!(message.expect("server should print the expected message").contains("AWS_ACCESS_KEY_ID"));
}

#[test]
fn missing_file_store_directory_is_rejected_and_not_created() {
    let missing = test_dir("volume").join("not-mounted");
    let url = format!("remote.wal.storage.url=file://{}", missing.display());
    let stderr = rejection_message(&server("volume-broker", &[&url]));
    assert!(stderr.contains("not-mounted") && stderr.contains("mount the volume"), "{stderr}");
    assert!(!missing.exists());
}

#[test]
fn missing_config_file_is_reported() {
    let output = Command::new(env!("CARGO_BIN_EXE_sakia")).args(["server", "--config", "/no/such"]).output();
    assert!(rejection_message(&output.expect("server should start")).contains("/no/such"));
}
