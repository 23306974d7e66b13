//! Checks that `sakia dev` rejects an impossible start with one line and exit code 2, and changes no files.

use std::fs::File;
use std::net::{Ipv4Addr, TcpListener};
use std::process::{Command, Output};

use crate::{rejection_message, test_dir};

/// The offset of a cluster's highest port from its base port. All bases are below the ephemeral port range.
const LAST_PORT: u16 = 845;
const BASES: std::ops::Range<u16> = 26_000..31_000;

fn dev(args: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_sakia")).arg("dev").args(args).output().expect("command should start")
}

/// Returns a base port and a listener that occupies the cluster's highest port.
fn base_with_a_taken_port() -> (u16, TcpListener) {
    BASES
        .filter(|base| base % 100 == 0)
        .find_map(|base| Some((base, TcpListener::bind((Ipv4Addr::LOCALHOST, base + LAST_PORT)).ok()?)))
        .expect("a free port")
}

#[test]
fn port_in_use_is_reported_with_its_process() {
    let (base, other) = base_with_a_taken_port();
    let dir = test_dir("dev-port");
    let stderr = rejection_message(&dev(&["--data", dir.to_str().expect("text"), "--port-base", &base.to_string()]));
    assert!(stderr.contains(&(base + LAST_PORT).to_string()) && stderr.contains("controller 3"), "{stderr}");
    assert!(stderr.contains("--port-base"), "the error must name the remedy: {stderr}");
    drop(other);
    assert!(!dir.join("broker-1").exists(), "nothing was started");
}

#[test]
fn rejected_fresh_start_deletes_nothing() {
    let dir = test_dir("dev-fresh");
    let kept = ["dev.lock", "controller-3.properties", "broker-1/kept"].map(|name| dir.join(name));
    std::fs::create_dir(dir.join("broker-1")).expect("created");
    let marker = "this directory belongs to `sakia dev`; --fresh deletes the cluster's data\n";
    kept.iter().for_each(|path| std::fs::write(path, marker).expect("written"));
    let (base, _other) = base_with_a_taken_port();
    let args = ["--fresh", "--data", dir.to_str().expect("text"), "--port-base", &base.to_string()];
    assert!(rejection_message(&dev(&args)).contains("in use"));
    let stderr = rejection_message(&dev(&[&args[..], &["--override", "no.such.key=1"]].concat()));
    assert!(stderr.contains("no.such.key"), "{stderr}");
    assert!(kept.iter().all(|path| path.exists()));
}

#[test]
fn unusable_options_are_rejected() {
    let dir = test_dir("dev-options");
    for (option, value, reason) in [
        ("--shards", "many", "must be `auto` or an integer"),
        ("--memory", "64MiB", "but is 67108864"),
        ("--override", "shard.cpus=8191", "CPU 8191 is offline or does not exist"),
        ("--override", "console.listen=127.0.0.1:1", "--port-base"),
    ] {
        let stderr = rejection_message(&dev(&["--data", dir.to_str().expect("text"), option, value]));
        assert!(stderr.contains(reason), "{stderr}");
    }
}

#[test]
fn foreign_data_directory_is_not_modified() {
    let dir = test_dir("dev-foreign");
    std::fs::create_dir(dir.join("bucket")).expect("created");
    for args in [&["--fresh"][..], &[]] {
        let stderr = rejection_message(&dev(&[args, &["--data", dir.to_str().expect("text")]].concat()));
        assert!(stderr.contains("did not create") && stderr.contains("--data"), "{stderr}");
    }
    let names = std::fs::read_dir(&dir)
        .expect("directory should exist")
        .map(|entry| entry.expect("entry should be readable").file_name());
    assert_eq!(names.collect::<Vec<_>>(), ["bucket"]);
}

#[test]
fn data_directory_has_one_owner() {
    let dir = test_dir("dev-lock");
    let lock = File::create(dir.join("dev.lock")).expect("created");
    lock.lock().expect("locked");
    let stderr = rejection_message(&dev(&["--data", dir.to_str().expect("text")]));
    assert!(stderr.contains("another `sakia dev`"), "{stderr}");
}

#[test]
fn restart_requires_an_existing_cluster_and_node() {
    let dir = test_dir("dev-restart");
    let dir = dir.to_str().expect("text");
    assert!(rejection_message(&dev(&["--data", dir, "--restart", "1"])).contains("omit --restart"));
    assert!(rejection_message(&dev(&["--data", dir, "--restart", "7"])).contains("the nodes are 1 and 2"));
}
