//! Checks the error messages of admin commands for bad addresses and arguments.

use std::io::{Read as _, Write as _};
use std::net::TcpListener;
use std::process::{Command, Output};
use std::thread;

use crate::error_message;

fn sakia(args: &[&str]) -> Output {
    // Without a home directory, the command has no profiles.
    Command::new(env!("CARGO_BIN_EXE_sakia")).args(args).env_clear().output().expect("command should start")
}

#[test]
fn each_bootstrap_server_is_tried_and_reported() {
    let page = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let page_address = page.local_addr().expect("bound").to_string();
    let server = thread::spawn(move || {
        let (mut peer, _) = page.accept().expect("a client connects");
        assert!(peer.read(&mut [0; 512]).expect("a request") > 0);
        peer.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n").expect("the response is written");
    });
    let closed_port = TcpListener::bind("127.0.0.1:0").expect("a free port").local_addr().expect("bound").to_string();
    let stderr =
        error_message(&sakia(&["topic", "list", "--bootstrap-server", &format!("{closed_port},{page_address}")]), 1);
    assert!(stderr.contains(&closed_port) && stderr.contains(&page_address), "{stderr}");
    assert!(stderr.contains("does not speak the Kafka protocol"), "{stderr}");
    server.join().expect("the server thread ends");
}

#[test]
fn config_alter_without_changes_is_rejected() {
    let stderr = error_message(&sakia(&["config", "alter", "hello"]), 2);
    assert!(stderr.contains("KEY=VALUE") && stderr.contains("--delete"), "{stderr}");
}

#[test]
fn bench_reports_an_unreachable_cluster_and_leaves_no_result_file() {
    let closed_port = TcpListener::bind("127.0.0.1:0").expect("a free port").local_addr().expect("bound").to_string();
    let json = std::env::temp_dir().join(format!("sakia-bench-{}.json", std::process::id()));
    for command in ["produce", "consume", "e2e"] {
        let output = sakia(&["bench", command, "-b", &closed_port, "--json", &json.to_string_lossy()]);
        assert!(error_message(&output, 1).contains(&closed_port) && output.stdout.is_empty() && !json.exists());
    }
}

#[test]
fn bench_rejects_bad_options_before_it_connects() {
    for (args, expected) in [
        (["--json", "/no/such/dir/run.json"], "cannot write the --json file"),
        (["--workload", "no-such-workload"], "sakia bench workloads"),
        (["--rate", "fast"], "20MB/s"),
    ] {
        let stderr = error_message(&sakia(&[&["bench", "produce", "-b", "127.0.0.1:1"][..], &args].concat()), 2);
        assert!(stderr.contains(expected), "{stderr}");
    }
}

#[test]
fn huge_durations_are_rejected() {
    for option in [
        "topic produce t --timeout",
        "topic consume t --timeout",
        "topic consume t --from",
        "cluster health --request-timeout",
        "cluster shards --interval",
        "selftest --duration",
        "bench produce --duration",
    ] {
        for duration in ["18446744073709551615s", "18446744073709551615s 1000ms", "584542046090y 19760703s 1000ms"] {
            let output = sakia(&option.split(' ').chain([duration]).collect::<Vec<_>>());
            let stderr = String::from_utf8_lossy(&output.stderr);
            assert!(output.status.code() == Some(2) && stderr.contains(duration), "{option}: {stderr}");
        }
    }
}
