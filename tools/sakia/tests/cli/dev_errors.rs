//! Checks that `sakia dev` rejects an impossible start with one line and exit code 2, and changes no files.

use std::fs::File;
use std::net::{Ipv4Addr, TcpListener};
use std::path::PathBuf;
use std::process::{Command, Output};

/// The offset of a cluster's highest port from its base port. All bases are below the ephemeral port range.
const LAST_PORT: u16 = 844;
const BASES: std::ops::Range<u16> = 26_000..31_000;

fn folder(name: &str) -> PathBuf {
    let folder = PathBuf::from(env!("CARGO_TARGET_TMPDIR")).join(name);
    let _ = std::fs::remove_dir_all(&folder);
    std::fs::create_dir_all(&folder).expect("the test directory is created");
    folder
}

fn dev(words: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_sakia")).arg("dev").args(words).output().expect("it runs")
}

fn refused(output: &Output) -> String {
    let said = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(2), "{said}");
    assert_eq!(said.lines().count(), 1, "one line: {said}");
    said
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
    let folder = folder("dev-port");
    let said = refused(&dev(&["--data", folder.to_str().expect("text"), "--port-base", &base.to_string()]));
    assert!(said.contains(&(base + LAST_PORT).to_string()) && said.contains("controller 3"), "{said}");
    assert!(said.contains("--port-base"), "the error must name the remedy: {said}");
    drop(other);
    assert!(!folder.join("broker-1").exists(), "nothing was started");
}

#[test]
fn rejected_fresh_start_deletes_nothing() {
    let folder = folder("dev-fresh");
    // Recreate a data directory without the owner marker.
    let kept = ["dev.lock", "controller-3.properties", "broker-1/kept"].map(|name| folder.join(name));
    std::fs::create_dir(folder.join("broker-1")).expect("created");
    kept.iter().for_each(|path| std::fs::write(path, "").expect("written"));
    let (base, _other) = base_with_a_taken_port();
    let words = ["--fresh", "--data", folder.to_str().expect("text"), "--port-base", &base.to_string()];
    assert!(refused(&dev(&words)).contains("in use"));
    let said = refused(&dev(&[&words[..], &["--override", "no.such.key=1"]].concat()));
    assert!(said.contains("no.such.key"), "{said}");
    assert!(kept.iter().all(|path| path.exists()));
}

#[test]
fn foreign_data_directory_is_not_modified() {
    let folder = folder("dev-foreign");
    std::fs::create_dir(folder.join("bucket")).expect("created");
    for words in [&["--fresh"][..], &[]] {
        let said = refused(&dev(&[words, &["--data", folder.to_str().expect("text")]].concat()));
        assert!(said.contains("did not create") && said.contains("--data"), "{said}");
    }
    let names = std::fs::read_dir(&folder).expect("there").map(|entry| entry.expect("there").file_name());
    assert_eq!(names.collect::<Vec<_>>(), ["bucket"]);
}

#[test]
fn data_directory_has_one_owner() {
    let folder = folder("dev-lock");
    let lock = File::create(folder.join("dev.lock")).expect("created");
    lock.lock().expect("locked");
    let said = refused(&dev(&["--data", folder.to_str().expect("text")]));
    assert!(said.contains("another `sakia dev`"), "{said}");
}

#[test]
fn restart_requires_an_existing_cluster_and_node() {
    let folder = folder("dev-restart");
    let folder = folder.to_str().expect("text");
    assert!(refused(&dev(&["--data", folder, "--restart", "1"])).contains("omit --restart"));
    assert!(refused(&dev(&["--data", folder, "--restart", "7"])).contains("the nodes are 1 and 2"));
}
