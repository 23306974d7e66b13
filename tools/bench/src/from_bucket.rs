//! Reads partitions directly from the cluster's buckets, and fetches from brokers only the offsets that no object
//! contains.
//!
//! A dedicated shard downloads objects with `sakia_store::direct` and passes them through a bounded queue to
//! the calling thread, which validates and counts them.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::mpsc::sync_channel;

use sakia_bench::failure::Failure;
use sakia_bench::wire::Client;
use sakia_io::{ShardSpec, Spawner, Threads};
use sakia_protocol::ids::{Offset, PartitionKey};
use sakia_remote::cost::Verb;
use sakia_remote::request::StoreError;
use sakia_store::direct::Piece;
use sakia_store::open::open_all;
use sakia_store::{ObjectStore, direct};

use crate::content::Content;
use crate::from_brokers::read_range;
use crate::logs::Log;

/// The capacity of the queue of downloaded pieces. Downloading pauses while it is full.
const QUEUE_MAX: usize = 64;
/// The number of threads of the object store client.
const STORE_THREADS: usize = 1;

/// The result of a direct read and the requests that it needed.
pub(crate) struct DirectRead {
    /// One digest per partition, in the order of the input.
    pub(crate) contents: Vec<Content>,
    /// The share of the records that was fetched from brokers.
    pub(crate) from_brokers: Content,
    pub(crate) gets: u64,
    pub(crate) lists: u64,
    pub(crate) bytes: u64,
}

enum Told {
    Piece(PartitionKey, Piece),
    Done(Result<(), StoreError>),
}

/// Reads every partition up to its high watermark.
pub(crate) fn read(url: &str, logs: &[Log]) -> Result<DirectRead, Failure> {
    let variables: Vec<(String, String)> = std::env::vars().collect();
    let buckets = open_all(url, STORE_THREADS, &variables).map_err(|error| Failure::new(error.to_string()))?;
    let (counters, prefix) = (buckets[0].store.counters(), buckets[0].prefix.clone());
    let wanted: BTreeMap<PartitionKey, _> = logs.iter().map(|log| (log.key, log.committed.clone())).collect();
    let (told, pieces) = sync_channel(QUEUE_MAX);
    let main = Box::new(move || {
        let reading: std::pin::Pin<Box<dyn Future<Output = ()>>> = Box::pin(async move {
            let mut stores: Vec<Rc<dyn ObjectStore>> = Vec::new();
            for bucket in buckets {
                stores.push(Rc::new(bucket.store));
            }
            // The send fails if the receiving thread has already returned an error.
            let pass = |key, piece| drop(told.send(Told::Piece(key, piece)));
            let done = direct::read(&stores, &prefix, wanted, pass).await;
            let _ = told.send(Told::Done(done));
        });
        reading
    });
    let spec = ShardSpec { name: "direct".to_owned(), cpu: None };
    let shard = Threads.start(spec, main).map_err(|error| Failure::of("failed to start shard", error))?;
    let mut taking = Taking::new(logs);
    let done = loop {
        match pieces.recv().map_err(|_| Failure::new("the download shard exited without a result"))? {
            Told::Piece(key, piece) => taking.take(key, piece)?,
            Told::Done(done) => break done,
        }
    };
    done.map_err(|error| Failure::of("failed to read the bucket", error))?;
    shard.join();
    let counts = counters.counts();
    Ok(DirectRead {
        contents: taking.finish()?,
        from_brokers: taking.from_brokers,
        gets: counts.attempts(Verb::Get),
        lists: counts.attempts(Verb::List),
        bytes: counts.received_bytes,
    })
}

struct Taking<'a> {
    logs: &'a [Log],
    /// The next expected offset and the digest of each partition.
    read: Vec<(Offset, Content)>,
    from_brokers: Content,
}

impl<'a> Taking<'a> {
    fn new(logs: &'a [Log]) -> Self {
        let read = logs.iter().map(|log| (log.committed.start, Content::default())).collect();
        Self { logs, read, from_brokers: Content::default() }
    }

    fn take(&mut self, key: PartitionKey, piece: Piece) -> Result<(), Failure> {
        let number =
            self.logs.binary_search_by_key(&key, |log| log.key).expect("piece belongs to a requested partition");
        let log = &self.logs[number];
        let (next, content) = &mut self.read[number];
        match piece {
            Piece::Records(batches) => *next = content.take(&batches, *next, log.committed.high_watermark)?,
            Piece::Gap(offsets) => {
                let before = *content;
                *next = offsets.end;
                read_range(&mut Client::connect(log.leader)?, log, offsets, content)?;
                self.from_brokers.records += content.records - before.records;
                self.from_brokers.bytes += content.bytes - before.bytes;
            }
        }
        Ok(())
    }

    fn finish(&self) -> Result<Vec<Content>, Failure> {
        let whole = |(log, (next, content)): (&Log, &(Offset, Content))| {
            let end = log.committed.high_watermark;
            let missing = || {
                Failure::new(format!(
                    "read of {}-{} ended at offset {next}, expected {end}",
                    log.topic, log.key.partition
                ))
            };
            if *next >= end { Ok(*content) } else { Err(missing()) }
        };
        self.logs.iter().zip(&self.read).map(whole).collect()
    }
}
