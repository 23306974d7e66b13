//! Lets a command run code that needs Sakia's executor, such as requests to an object store.

use std::pin::Pin;
use std::sync::mpsc;

use sakia_io::{ShardSpec, Spawner, ThreadSpawner};

use crate::error::BenchError;

/// Runs a future on a temporary shard and returns its result.
///
/// # Errors
/// Fails if the shard cannot be started, or if it exits before the future completes.
pub fn block_on_shard<T, F>(make: impl FnOnce() -> F + Send + 'static) -> Result<T, BenchError>
where
    T: Send + 'static,
    F: Future<Output = T> + 'static,
{
    let (sender, result) = mpsc::channel();
    let spec = ShardSpec { name: "tool".to_owned(), cpu: None };
    let main = Box::new(move || -> Pin<Box<dyn Future<Output = ()>>> {
        let future = make();
        Box::pin(async move { sender.send(future.await).expect("the caller is waiting") })
    });
    ThreadSpawner.start(spec, main).map_err(|error| BenchError::new(error.to_string()))?.join();
    result.recv().map_err(|_| BenchError::new("the shard exited without a result"))
}
