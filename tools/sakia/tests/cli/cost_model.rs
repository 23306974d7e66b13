//! Checks that `sakia cost model` uses the same prices as a broker with the same configuration.

use std::process::{Command, Output};

use serde_json::Value;

fn model(args: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_sakia"));
    command.args(["cost", "model", "--json"]).args(args).env_clear().output().expect("command should start")
}

/// Returns the monthly cost of 100 PUT requests per second, and the source of the prices.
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
    let text = "node.id=1\nremote.wal.price.puts.1000=0.002\nremote.wal.price.source=our contract\n";
    std::fs::write(&file, text).expect("written");
    let file = file.to_str().expect("path should be UTF-8");
    assert_eq!(puts(&[]).0, "292.90");
    assert_eq!(puts(&["--config", file]), ("518.40".to_owned(), "our contract".to_owned()));
    let price = ["--override", "remote.wal.price.puts.1000=0.001"];
    assert_eq!(puts(&[&["--config", file], &price[..]].concat()).0, "259.20");
    let (dollars, source) = puts(&price);
    assert_eq!(dollars, "259.20");
    assert!(source.starts_with("configured prices"), "{source}");
}

#[test]
fn invalid_prices_and_conflicting_price_sources_are_rejected() {
    let assert_rejected = |args: &[&str], reason: &str| {
        let output = model(args);
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(output.status.code() == Some(2) && stderr.contains(reason), "{stderr}");
    };
    assert_rejected(&["--override", "remote.wal.price.put.1000=1"], "`remote.wal.price.puts.1000`");
    assert_rejected(&["--override", "remote.wal.price.puts.1000=cheap"], "must be a non-negative number");
    assert_rejected(&["--store", "s3", "--override", "remote.wal.price.puts.1000=1"], "cannot be used with");
}
