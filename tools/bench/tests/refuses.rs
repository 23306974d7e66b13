//! Checks that `sakia-bench` reports a failure as a single line on stderr.

use std::net::{Ipv4Addr, TcpListener};
use std::process::Command;

fn run_expecting_failure(args: &[&str]) -> String {
    let output = Command::new(env!("CARGO_BIN_EXE_sakia-bench")).args(args).output().expect("command should start");
    assert_eq!(output.status.code(), Some(1), "{args:?}");
    assert!(output.stdout.is_empty(), "{args:?}");
    let stderr = String::from_utf8(output.stderr).expect("stderr is UTF-8");
    assert_eq!(stderr.lines().count(), 1, "{stderr}");
    stderr
}

#[test]
fn error_names_unreachable_broker() {
    // The listener is dropped immediately, which leaves a free port that refuses connections.
    let port =
        TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).and_then(|free| free.local_addr()).expect("a free port").port();
    let address = format!("127.0.0.1:{port}");
    for args in [&["consume", "orders"][..], &["produce", "orders"], &["e2e", "orders"]] {
        let stderr = run_expecting_failure(&[args, &["--bootstrap-server", &address]].concat());
        assert!(stderr.starts_with("sakia-bench: ") && stderr.contains(&address), "{stderr}");
    }
}
