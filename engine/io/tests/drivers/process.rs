//! Tests of process-level behaviour, such as aborting on panic and hitting resource limits. Each case re-executes this
//! test binary as a child process.
#![expect(clippy::unwrap_used, reason = "tests and their helpers fail by panicking")]

use std::fs::File;
use std::future::Future;
use std::net::TcpStream;
use std::os::unix::process::ExitStatusExt;
use std::pin::Pin;
use std::process::{Command, Output};
use std::sync::mpsc;
use std::time::Duration;

use sakia_io::{
    Arena, DriverKind, DriverSpawner, Listener, OpenOptions, ShardSpec, Spawner, TaskPriority, mailbox, preflight,
    spawn, timeout,
};

const CASE: &str = "SAKIA_PROCESS_CASE";
const DRIVER: &str = "SAKIA_PROCESS_DRIVER";

/// Runs the shell command `before` and then the test with this function name in a child process.
pub fn run_case(before: &str, test: &str) -> Output {
    let binary = std::env::current_exe().unwrap();
    let script = format!("{before}; exec \"$0\" ::{test} --nocapture");
    Command::new("sh").arg("-c").arg(script).arg(binary).env(CASE, test).output().unwrap()
}

fn assert_passes_on_each_driver(before: &str, test: &str) {
    for driver in DriverKind::ALL {
        assert_passed(&run_case(&format!("{before}; export {DRIVER}={}", driver.name()), test));
    }
}

pub fn assert_passed(output: &Output) {
    let ran = String::from_utf8_lossy(&output.stdout).contains("1 passed");
    assert!(output.status.success() && ran, "{output:?}");
}

pub fn is_case(test: &str) -> bool {
    std::env::var(CASE).is_ok_and(|case| case == test)
}

fn start<F: Future<Output = ()> + 'static>(main: impl FnOnce() -> F + Send + 'static) -> sakia_io::ShardHandle {
    let main = move || -> Pin<Box<dyn Future<Output = ()>>> { Box::pin(main()) };
    let is_epoll = std::env::var(DRIVER).is_ok_and(|name| name == DriverKind::Epoll.name());
    let driver = if is_epoll { DriverKind::Epoll } else { DriverKind::IoUring };
    DriverSpawner(driver).start(ShardSpec { name: "case".into(), cpu: Some(0) }, Box::new(main)).unwrap()
}

#[test]
fn task_panic_aborts_process() {
    if is_case("task_panic_aborts_process") {
        start(|| async {
            spawn(TaskPriority::Background, async { panic!("on purpose") }).detach();
            std::future::pending::<()>().await;
        })
        .join();
        return;
    }
    let output = run_case("ulimit -c 0", "task_panic_aborts_process");
    assert_eq!(output.status.signal(), Some(6), "aborted: {output:?}");
    assert!(String::from_utf8_lossy(&output.stderr).contains("on purpose"));
}

#[test]
fn accept_resumes_when_descriptors_are_available() {
    if is_case("accept_resumes_when_descriptors_are_available") {
        return accept_without_descriptors();
    }
    assert_passes_on_each_driver("ulimit -n 128", "accept_resumes_when_descriptors_are_available");
}

fn accept_without_descriptors() {
    let (bound, port) = mpsc::channel();
    let (starved, waited) = mpsc::channel();
    let (go, mut go_receiver) = mailbox(1);
    let shard = start(move || async move {
        let listener = Listener::bind("127.0.0.1:0".parse().unwrap()).unwrap();
        bound.send(listener.local_addr().port()).unwrap();
        go_receiver.recv().await.unwrap();
        let accepted = timeout(Duration::from_millis(5), listener.accept()).await;
        assert!(accepted.is_err(), "accept must stay pending while no descriptor is available");
        starved.send(()).unwrap();
        let _stream = listener.accept().await.unwrap();
    });
    let port = port.recv().unwrap();
    // Exhaust all descriptors except one, which the client needs.
    let spare = File::open("/dev/null").unwrap();
    let mut files = Vec::new();
    while let Ok(file) = File::open("/dev/null") {
        files.push(file);
    }
    assert!(files.len() < 128);
    drop(spare);
    let client = TcpStream::connect(("127.0.0.1", port)).unwrap();
    go.try_send(()).unwrap();
    waited.recv().unwrap();
    drop(files);
    shard.join();
    drop(client);
}

#[test]
fn short_write_is_retried_until_it_fails() {
    if is_case("short_write_is_retried_until_it_fails") {
        let path = std::path::PathBuf::from(env!("CARGO_TARGET_TMPDIR")).join("cut-short");
        let removed = path.clone();
        start(move || async move {
            let options = OpenOptions { create: true, direct: true, write: true };
            let file = sakia_io::File::open(&path, options).await.unwrap();
            let mut writer = Arena::new(1 << 20).chunk(1 << 18).unwrap();
            writer.append(&[7; 1 << 18]).unwrap();
            let error = file.write_range(writer.blocks(0..1 << 18), 0).await.unwrap_err();
            assert_eq!(error.kind(), std::io::ErrorKind::FileTooLarge);
            let size = file.size().await.unwrap();
            assert!(size > 0 && size < 1 << 18, "{size} bytes fit");
            file.write_range(writer.blocks(0..8192), 0).await.unwrap();
        })
        .join();
        std::fs::remove_file(removed).unwrap();
        return;
    }
    // The file size limit is 64 or 128 KiB, depending on the shell's block size.
    assert_passes_on_each_driver("trap '' XFSZ; ulimit -f 128", "short_write_is_retried_until_it_fails");
}

#[test]
fn preflight_rejects_low_open_file_limit() {
    if is_case("preflight_rejects_low_open_file_limit") {
        let error = preflight(&[]).unwrap_err().to_string();
        assert!(error.contains("open file limit is 128") && error.contains("ulimit -n"), "{error}");
        return;
    }
    let output = run_case("ulimit -n 128", "preflight_rejects_low_open_file_limit");
    assert_passed(&output);
}

#[test]
fn preflight_accepts_usable_log_dir() {
    let dir = std::path::PathBuf::from(env!("CARGO_TARGET_TMPDIR")).join("preflight").join("data");
    if is_case("preflight_accepts_usable_log_dir") {
        preflight(&[dir]).unwrap();
        return;
    }
    let output = run_case("ulimit -n 8192", "preflight_accepts_usable_log_dir");
    assert_passed(&output);
    assert_eq!(std::fs::read_dir(&dir).unwrap().count(), 0, "the probe is removed");
}
