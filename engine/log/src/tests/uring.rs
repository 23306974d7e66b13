//! Tests the log on io_uring and a real file system.

use std::path::{Path, PathBuf};

use sakia_io::{PreflightError, ShardSpec, Spawner, ThreadSpawner, preflight};

use super::harness::{
    append, batch, closed, crashed, open_in, outline, produced, read_all, small_segments, wait_until_written,
};
use crate::RecoveryInfo;

/// A temporary partition directory that is removed on drop.
struct TempDir(PathBuf);

impl TempDir {
    fn new() -> Self {
        let path = std::env::temp_dir().join(format!("sakia-log-{}", std::process::id()));
        Self(path.join("orders-0"))
    }
}

impl Drop for TempDir {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(self.0.parent().expect("path has a parent"));
    }
}

async fn exercise(dir: PathBuf) {
    let config = small_segments();
    let log = open_in(&dir, config, closed()).await;
    // Use lengths around the sector and block sizes to check that padding is never read as data.
    for len in [1, 511, 512, 513, 4095, 4096, 4097, 1, 9000] {
        append(&log, &batch(1, len, 5)).await;
    }
    for number in 0..20 {
        append(&log, &produced(1, 0, number * 3, 3)).await;
    }
    let all = read_all(&log).await;
    let end = log.written_offset();
    super::harness::release(&log).await;
    assert!(read_all(&log).await == all, "disk reads must match tail reads");
    // Simulate a kill by reopening the files without closing the log. Flush first, because a killed process would have
    // no background work running.
    log.flush().await.unwrap();
    let again = open_in(&dir, config, crashed()).await;
    assert!(read_all(&again).await == all && again.written_offset() == end);
    drop(log);
    again.truncate(sakia_protocol::ids::Offset::new(7)).await.unwrap();
    append(&again, &batch(2, 5000, 9)).await;
    let outline_now = outline(&read_all(&again).await);
    assert_eq!(outline_now.last(), Some(&(7, 9, 0)));
    wait_until_written(&again).await;
    again.close().await.unwrap();
    let last = open_in(&dir, config, RecoveryInfo { log_start: None, ..closed() }).await;
    assert_eq!(outline(&read_all(&last).await), outline_now);
    last.close().await.unwrap();
}

/// Returns whether the file system supports direct I/O. In CI it must, or direct I/O would go untested.
fn supports_direct_io(dir: &Path) -> bool {
    std::fs::create_dir_all(dir).unwrap();
    match preflight(&[dir.to_owned()]) {
        Ok(()) => true,
        Err(error) => {
            assert!(matches!(error, PreflightError::NoDirectIo { .. }), "{error}");
            assert!(std::env::var_os("CI").is_none(), "{error}");
            println!("skipped: {error}");
            false
        }
    }
}

#[test]
fn log_on_io_uring_preserves_every_byte() {
    let dir = TempDir::new();
    if !supports_direct_io(dir.0.parent().expect("path has a parent")) {
        return;
    }
    let path = dir.0.clone();
    let spec = ShardSpec { name: "log".to_owned(), cpu: None };
    let shard = ThreadSpawner.start(spec, Box::new(move || Box::pin(exercise(path)))).unwrap();
    shard.join();
}
