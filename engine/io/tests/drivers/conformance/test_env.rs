//! The environment of a conformance case: a spawner, a directory for files and an address for listeners.

use std::future::Future;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use sakia_io::sim::World;
use sakia_io::{DriverKind, DriverSpawner, ShardSpec, Spawner};

#[derive(Clone)]
pub struct TestEnv {
    /// Starts more shards on the same machine.
    pub spawner: Arc<dyn Spawner>,
    /// An empty directory for the case's files.
    pub dir: PathBuf,
    /// A local address with port 0.
    pub address: SocketAddr,
    /// A host name that resolves to `address`.
    pub host: &'static str,
}

/// A case that runs longer than this is considered hung.
const LIMIT: Duration = Duration::from_secs(60);

pub fn on_thread<F>(driver: DriverKind, case: fn(TestEnv) -> F)
where
    F: Future<Output = ()> + 'static,
{
    static NEXT: AtomicU64 = AtomicU64::new(0);
    let name = format!("conformance-{}-{}", std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed));
    let dir = PathBuf::from(env!("CARGO_TARGET_TMPDIR")).join(name);
    std::fs::create_dir_all(&dir).unwrap();
    let spawner: Arc<dyn Spawner> = Arc::new(DriverSpawner(driver));
    let test_env = TestEnv { spawner, dir: dir.clone(), address: "127.0.0.1:0".parse().unwrap(), host: "localhost" };
    let (ended, end) = mpsc::channel();
    let spec = ShardSpec { name: "case".into(), cpu: None };
    let main_env = test_env.clone();
    let main = move || -> Pin<Box<dyn Future<Output = ()>>> {
        Box::pin(async move {
            case(main_env).await;
            ended.send(()).unwrap();
        })
    };
    let shard = test_env.spawner.start(spec, Box::new(main)).unwrap();
    end.recv_timeout(LIMIT).expect("test case timed out");
    shard.join();
    std::fs::remove_dir_all(&dir).unwrap();
}

pub fn on_simulated<F>(case: fn(TestEnv) -> F)
where
    F: Future<Output = ()> + 'static,
{
    for seed in 1..=5 {
        let world = World::new(seed);
        let machine = world.machine("test-host");
        let address = SocketAddr::new(machine.address(), 0);
        let test_env = TestEnv { spawner: machine.spawner(), dir: PathBuf::from("/case"), address, host: "test-host" };
        let ended = Arc::new(AtomicBool::new(false));
        let main_env = test_env.clone();
        let main_ended = Arc::clone(&ended);
        let main = move || -> Pin<Box<dyn Future<Output = ()>>> {
            Box::pin(async move {
                sakia_io::fs::create_dir_all(&main_env.dir).await.unwrap();
                case(main_env).await;
                main_ended.store(true, Ordering::SeqCst);
            })
        };
        let spec = ShardSpec { name: "case".into(), cpu: None };
        let _shard = test_env.spawner.start(spec, Box::new(main)).unwrap();
        let result = world.run_until(LIMIT, |_| ended.load(Ordering::SeqCst));
        assert!(result.is_ok(), "test case timed out with seed {seed}: {result:?}");
    }
}
