//! Checks that `sakia-bench` reports a failure as a single line on stderr.

use std::net::{Ipv4Addr, TcpListener};
use std::process::Command;

fn refused(words: &[&str]) -> String {
    let output = Command::new(env!("CARGO_BIN_EXE_sakia-bench")).args(words).output().expect("it runs");
    assert_eq!(output.status.code(), Some(1), "{words:?}");
    assert!(output.stdout.is_empty(), "{words:?}");
    let said = String::from_utf8(output.stderr).expect("stderr is UTF-8");
    assert_eq!(said.lines().count(), 1, "{said}");
    said
}

#[test]
fn error_names_unreachable_broker() {
    // The listener is dropped immediately, which leaves a free port that refuses connections.
    let port =
        TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).and_then(|free| free.local_addr()).expect("a free port").port();
    let address = format!("127.0.0.1:{port}");
    for words in [&["consume", "orders"][..], &["produce", "orders"], &["e2e", "orders"]] {
        let said = refused(&[words, &["--bootstrap-server", &address]].concat());
        assert!(said.starts_with("sakia-bench: ") && said.contains(&address), "{said}");
    }
}
