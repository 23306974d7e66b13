//! Measures reads of records that exist only in tiered storage, both through a consumer and with raw GETs.
//!
//! The raw GET throughput is the baseline against which the consumer's throughput is compared.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::sync_channel;
use std::thread;
use std::time::{Duration, Instant};

use sakia_io::{ShardSpec, Spawner, TaskPriority, ThreadSpawner, now, spawn};
use sakia_protocol::batch::headers;
use sakia_remote::ObjectKey;
use sakia_remote::request::StoreError;
use sakia_store::ObjectStore;
use sakia_store::open::open_all;
use sakia_store::pages::list_all;

use crate::end_to_end::fetch;
use crate::error::BenchError;
use crate::wire::{Client, Leader};

/// A number of bytes and the time taken to transfer them.
#[derive(Clone, Copy, Debug)]
pub struct Throughput {
    pub bytes: usize,
    pub elapsed: Duration,
}

impl Throughput {
    #[must_use]
    pub fn mb(self) -> f64 {
        f64::from(u32::try_from(self.bytes / 1000).unwrap_or(u32::MAX)) / 1000.0
    }

    /// Returns the throughput in MB/s.
    #[must_use]
    pub fn rate_mb(self) -> f64 {
        self.mb() / self.elapsed.as_secs_f64()
    }
}

/// The parameters of a consumer that reads from a partition leader.
#[derive(Clone, Copy, Debug)]
pub struct Consumer<'a> {
    pub client_id: &'a str,
    pub leader: Leader,
    /// The delay between a fetch response and the next fetch request.
    pub fetch_delay: Duration,
    /// Stops the consumer early when set.
    pub stop: &'a AtomicBool,
}

/// Consumes a single-partition topic from offset 0 up to `end`.
///
/// # Errors
/// Fails on a connection error or if a fetch returns an error code.
pub fn consume(consumer: Consumer<'_>, topic: &str, end: i64) -> Result<Throughput, BenchError> {
    let mut client = Client::connect_as(consumer.client_id, consumer.leader.address)?;
    let (started, mut bytes, mut next) = (Instant::now(), 0, 0);
    while next < end && !consumer.stop.load(Ordering::Relaxed) {
        let response = client.call(&fetch(topic, next))?;
        let partition = response.responses.into_iter().flat_map(|topic| topic.partitions).next();
        let (error, records) =
            partition.map_or((response.error_code, None), |partition| (partition.error_code, partition.records));
        if error != 0 {
            return Err(BenchError::new(format!("{topic} at offset {next}: error {error}")));
        }
        let records = records.unwrap_or_default();
        bytes += records.len();
        next = headers(&records).last().map_or(next, |batch| batch.header.next_offset().get());
        thread::sleep(consumer.fetch_delay);
    }
    Ok(Throughput { bytes, elapsed: started.elapsed() })
}

/// The location of, and credentials for, the brokers' tiered storage.
#[derive(Clone, Debug)]
pub struct RemoteLocation {
    /// The value of `remote.log.storage.url`.
    pub url: String,
    /// The environment variables that supply credentials.
    pub variables: Vec<(String, String)>,
}

/// Downloads every record object whose key contains `key_fragment`, with `concurrency` GETs in flight.
///
/// # Errors
/// Fails if the store cannot be opened or a request fails.
pub fn get(location: &RemoteLocation, key_fragment: &str, concurrency: usize) -> Result<Throughput, BenchError> {
    let opened = open_all(&location.url, 1, &location.variables).map_err(|error| BenchError::new(error.to_string()))?;
    let opened = opened.into_iter().next().expect("a URL names a bucket");
    let (key_fragment, (sender, amount)) = (key_fragment.to_owned(), sync_channel(1));
    let main = Box::new(move || {
        let getting: Pin<Box<dyn Future<Output = ()>>> = Box::pin(async move {
            let amount = get_all(Rc::new(opened.store), &opened.prefix, &key_fragment, concurrency).await;
            // The caller is blocked on this channel, so the send cannot fail.
            let _ = sender.send(amount);
        });
        getting
    });
    let spec = ShardSpec { name: "getting".to_owned(), cpu: None };
    let shard =
        ThreadSpawner.start(spec, main).map_err(|error| BenchError::with_context("failed to start shard", error))?;
    let amount = amount.recv().map_err(|_| BenchError::new("the download shard exited without a result"))?;
    shard.join();
    amount.map_err(|error| BenchError::with_context(&location.url, error))
}

async fn get_all(
    store: Rc<dyn ObjectStore>,
    prefix: &str,
    key_fragment: &str,
    concurrency: usize,
) -> Result<Throughput, StoreError> {
    let is_record_object =
        |key: &ObjectKey| key.as_str().contains(key_fragment) && !key.as_str().ends_with("/contents");
    let objects = list_all(&*store, prefix).await?.into_iter().filter(|object| is_record_object(&object.key));
    let left: Rc<RefCell<VecDeque<_>>> = Rc::new(RefCell::new(objects.collect()));
    let started = now();
    let getters: Vec<_> = (0..concurrency)
        .map(|_| {
            let (store, left) = (store.clone(), left.clone());
            spawn(TaskPriority::Foreground, async move {
                let mut bytes = 0;
                loop {
                    let Some(object) = left.borrow_mut().pop_front() else { return Ok::<_, StoreError>(bytes) };
                    bytes += store.get(&object.key, 0..object.length).await?.len();
                }
            })
        })
        .collect();
    let mut bytes = 0;
    for getter in getters {
        bytes += getter.await?;
    }
    Ok(Throughput { bytes, elapsed: now() - started })
}
