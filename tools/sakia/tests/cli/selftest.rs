//! Runs `sakia selftest` against a directory, a peer and a file store.

use std::fs;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};

use serde_json::Value;

fn selftest() -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_sakia"));
    command.arg("selftest").stdin(Stdio::null());
    command
}

#[test]
fn measures_every_target_and_leaves_nothing_behind() {
    let dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("selftest-{}", std::process::id()));
    fs::create_dir_all(&dir).expect("a writable directory");
    let mut peer = selftest().args(["--listen", "127.0.0.1:0"]).stdout(Stdio::piped()).spawn().expect("starts");
    let mut banner = String::new();
    BufReader::new(peer.stdout.take().expect("piped")).read_line(&mut banner).expect("a line");
    let address = banner.split(' ').nth(2).unwrap_or_default();

    // Port 1 is closed. That target must fail the command without preventing the other measurements.
    let output = selftest()
        .args(["--json", "--duration", "5ms", "--peer", "127.0.0.1:1", "--peer", address])
        .args(["--bucket", &format!("file://{}", dir.display())])
        .arg("--dir")
        .arg(&dir)
        .output();
    peer.kill().and_then(|()| peer.wait()).expect("the peer ends");

    let output = output.expect("starts");
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{stderr}");
    assert!(stderr.ends_with("1 part failed\n"), "{stderr}");
    let report: Value = serde_json::from_slice(&output.stdout).expect("JSON");
    // The parts are the host, the disk, the two peers, the bucket and the prediction.
    let parts = &report["parts"];
    assert_eq!(parts[2]["target"], "peer 127.0.0.1:1");
    assert!(parts[2]["summary"].as_str().is_some_and(|text| text.contains("Connection refused")), "{report:#}");
    for path in [
        "/1/details/read_bytes_per_second",
        "/1/details/write_and_sync/p50_ms",
        "/3/details/receive_bytes_per_second",
        "/4/details/throughput/get_bytes_per_second",
        "/5/details/remote_wal/latency/p99_ms",
        "/5/details/direct/dollars_per_month",
    ] {
        assert!(parts.pointer(path).and_then(Value::as_f64).is_some_and(|value| value > 0.0), "{path}: {report:#}");
    }
    fs::remove_dir(&dir).expect("the directory is empty");
}

#[test]
fn unusable_target_is_rejected_before_any_measurement() {
    for (args, message) in [(["--dir", "/no/such/dir"], "No such file"), (["--bucket", "wal"], "s3://")] {
        let output = selftest().args(args).output().expect("starts");
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert_eq!((output.status.code(), stderr.lines().count()), (Some(2), 1), "{stderr}");
        assert!(stderr.contains(message), "{stderr}");
    }
}

#[test]
fn missing_credentials_are_one_short_error() {
    let output = selftest()
        .args(["--json", "--bucket", "s3://wal/dev?endpoint=http://127.0.0.1:1&region=us-east-1"])
        .env_clear()
        .envs([("HOME", "/no/such/dir"), ("AWS_EC2_METADATA_DISABLED", "true")])
        .output()
        .expect("starts");
    let report: Value = serde_json::from_slice(&output.stdout).expect("JSON");
    let error = report["parts"][0]["summary"].as_str().unwrap_or_default();
    assert!(error.contains("set AWS_ACCESS_KEY_ID") && error.len() < 300, "{report:#}");
    assert!(!String::from_utf8_lossy(&output.stdout).contains("--bucket"));
}
