//! Checks that `sakia cost model` uses the same prices and settings as a broker with the same configuration.

use std::process::{Command, Output};

use serde_json::Value;

fn model(args: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_sakia"));
    command.args(["cost", "model", "--json"]).args(args).env_clear().output().expect("command should start")
}

/// Returns the monthly cost of 100 objects per second, 2% of which are hedged, and the source of the prices.
fn puts(args: &[&str]) -> (String, String) {
    let output = model(args);
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let bill: Value = serde_json::from_slice(&output.stdout).expect("JSON");
    let lines = bill["dollars_per_month"].as_array().expect("bill should have a list of lines");
    let puts =
        lines.iter().find(|line| line["name"] == "PUT requests").expect("bill should have a line for PUT requests");
    let dollars = puts["through_bucket"].as_f64().expect("a number");
    (format!("{dollars:.2}"), bill["prices"].as_str().expect("a text").to_owned())
}

#[test]
fn prices_come_from_the_config_and_overrides_take_precedence() {
    let file = std::path::Path::new(env!("CARGO_TARGET_TMPDIR")).join("prices.properties");
    let text = "node.id=1\nremote.wal.price.overrides=puts.1000:0.002\n";
    std::fs::write(&file, text).expect("written");
    let file = file.to_str().expect("path should be UTF-8");
    assert_eq!(puts(&[]).0, "295.82");
    assert_eq!(puts(&["--config", file]).0, "523.58");
    let price = ["--override", "remote.wal.price.overrides=puts.1000:0.001"];
    assert_eq!(puts(&[&["--config", file], &price[..]].concat()).0, "261.79");
    let (dollars, source) = puts(&price);
    assert_eq!(dollars, "261.79");
    assert!(source.starts_with("configured prices"), "{source}");
}

#[test]
fn prices_follow_the_bucket_unless_a_store_is_named() {
    let bucket = ["--override", "remote.wal.storage.url=s3://wal/p"];
    assert!(puts(&bucket).1.starts_with("S3 Standard"));
    let added_latency = |args: &[&str]| {
        serde_json::from_slice::<Value>(&model(args).stdout).expect("JSON")["added_latency_ms"].to_string()
    };
    assert_eq!([added_latency(&[]), added_latency(&bucket)], ["17", "109"]);
    assert_eq!(puts(&[&bucket[..], &["--store", "s3-express"]].concat()), puts(&[]));
}

#[test]
fn objects_are_cut_by_the_settings_of_the_broker() {
    let objects = |args: &[&str]| {
        let output = model(&[&["--record-mib-per-second", "400"], args].concat());
        let estimate: Value = serde_json::from_slice(&output.stdout).expect("JSON");
        format!("{:.0} {}", estimate["objects_per_second"].as_f64().expect("a number"), estimate["object_cut"])
    };
    assert_eq!(objects(&[]), r#"215 "size""#);
    assert_eq!(objects(&["--store", "s3"]), r#"165 "concurrency""#);
    assert_eq!(objects(&["--upload-bytes", "512KiB"]), r#"800 "size""#);
    assert_eq!(objects(&["--upload-bytes", "512KiB", "--put-rate-max", "202"]), r#"200 "put_limit""#);
    assert!(model(&["--kip"]).status.success());
}

#[test]
fn invalid_settings_and_conflicting_options_are_rejected() {
    let assert_rejected = |args: &[&str], reason: &str| {
        let output = model(args);
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(output.status.code() == Some(2) && stderr.contains(reason), "{stderr}");
    };
    assert_rejected(&["--override", "remote.wal.price.override=1"], "`remote.wal.price.overrides`");
    assert_rejected(&["--override", "remote.wal.price.overrides=puts.1000:cheap"], "with prices from 0 to 100");
    for url in ["https://wal.s3.amazonaws.com/p", "gcs://wal/p", "az1=s3://wal/p,az2=wal"] {
        assert_rejected(&["--override", &format!("remote.wal.storage.url={url}")], "remote.wal.storage.url");
    }
    assert_rejected(&["--kip", "--override", "remote.wal.price.overrides=puts.1000:1"], "cannot be used with");
    assert_rejected(&["--put-interval-ms", "251"], "at most a quarter of remote.wal.fallback.after.ms");
    assert_rejected(&["--followers", "2", "--follower-brokers", "1"], "at least the 2 followers");
}
