//! Checks the error messages of admin commands for bad addresses and arguments.

use std::io::{Read as _, Write as _};
use std::net::TcpListener;
use std::process::{Command, Output};
use std::thread;

fn sakia(words: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_sakia")).args(words).output().expect("it runs")
}

fn said(output: &Output, code: i32) -> String {
    let said = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(code), "{said}");
    assert_eq!(said.lines().count(), 1, "one line: {said}");
    said
}

#[test]
fn each_bootstrap_server_is_tried_and_reported() {
    let page = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let page_address = page.local_addr().expect("bound").to_string();
    let answering = thread::spawn(move || {
        let (mut peer, _) = page.accept().expect("a client connects");
        assert!(peer.read(&mut [0; 512]).expect("a request") > 0);
        peer.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n").expect("the response is written");
    });
    let nobody = TcpListener::bind("127.0.0.1:0").expect("a free port").local_addr().expect("bound").to_string();
    let said = said(&sakia(&["topic", "list", "--bootstrap-server", &format!("{nobody},{page_address}")]), 1);
    assert!(said.contains(&nobody) && said.contains(&page_address), "{said}");
    assert!(said.contains("does not speak the Kafka protocol"), "{said}");
    answering.join().expect("the server thread ends");
}

#[test]
fn config_alter_without_changes_is_rejected() {
    let said = said(&sakia(&["config", "alter", "hello"]), 2);
    assert!(said.contains("KEY=VALUE") && said.contains("--delete"), "{said}");
}
