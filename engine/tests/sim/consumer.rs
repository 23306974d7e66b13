//! A consumer that records every value it reads in the [`History`], which fails the run if an offset ever has two
//! values.
//!
//! It fetches from the leader, from a follower, or from the preferred read replica for its zone (KIP-392).

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use sakia_io::{now, sleep};
use sakia_protocol::api::error::ErrorCode;
use sakia_protocol::list_offsets::EARLIEST;
use tracing::debug;

use crate::client::{FetchParams, KafkaClient, PartitionView};
use crate::history::{History, TopicPartition};

/// The replica from which a consumer fetches.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum FetchSource {
    Leader,
    /// A follower, or the leader if there is none.
    Follower,
    /// The preferred read replica that the leader selects for this zone.
    Zone(String),
}

/// A consumer of one partition.
pub struct Consumer {
    kafka: Rc<KafkaClient>,
    history: Rc<History>,
    tp: TopicPartition,
    source: FetchSource,
    name: String,
    /// The preferred read replica from the leader's last response.
    preferred: Cell<Option<i32>>,
    /// The next offset to fetch.
    pub position: Cell<i64>,
    /// Whether to reset to the log start offset if retention deletes records before they are read.
    pub may_skip: Cell<bool>,
    /// Number of records fetched from a replica other than the leader.
    pub from_followers: Cell<u64>,
}

impl Consumer {
    pub fn new(kafka: Rc<KafkaClient>, history: Rc<History>, tp: &TopicPartition, source: FetchSource) -> Rc<Self> {
        let name = format!("consumer of {}-{} at {source:?}", tp.0, tp.1);
        Rc::new(Self {
            kafka,
            history,
            tp: tp.clone(),
            source,
            name,
            preferred: Cell::new(None),
            position: Cell::new(0),
            may_skip: Cell::new(false),
            from_followers: Cell::new(0),
        })
    }

    pub fn tp(&self) -> &TopicPartition {
        &self.tp
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    /// Fetches until the task is dropped.
    pub async fn run(self: Rc<Self>) {
        loop {
            if !self.fetch_once().await {
                self.preferred.set(None);
                sleep(Duration::from_millis(20)).await;
                let _ = self.kafka.refresh(&[&self.tp.0]).await;
            }
        }
    }

    /// Sends one fetch request. Returns `false` if the metadata should be refreshed.
    async fn fetch_once(&self) -> bool {
        let index = usize::try_from(self.tp.1).expect("index is not negative");
        let Ok((id, view)) = self.kafka.partition(&self.tp.0, index).await else { return false };
        let Some(from) = self.select_replica(&view) else { return false };
        let rack = match &self.source {
            FetchSource::Zone(zone) => zone.as_str(),
            FetchSource::Leader | FetchSource::Follower => "",
        };
        let offset = self.position.get();
        let read =
            FetchParams { id, partition: self.tp.1, offset, leader_epoch: view.leader_epoch, bytes_max: 1 << 16, rack };
        let response = match self.kafka.fetch(from, read).await {
            Ok(response) => response,
            Err(error) => {
                debug!(consumer = self.name, ?error, "request failed");
                return false;
            }
        };
        if let Some(preferred) = Some(response.preferred_read_replica).filter(|id| *id >= 0) {
            self.preferred.set(Some(preferred));
            return true;
        }
        match ErrorCode::from_wire(response.error_code) {
            ErrorCode::None => {}
            ErrorCode::OffsetOutOfRange if self.may_skip.get() && view.leader == Some(from) => {
                let start = self.kafka.offset(&self.tp.0, index, EARLIEST).await;
                self.position.set(start.map_or(offset, |start| start.max(offset)));
                return false;
            }
            code => {
                debug!(consumer = self.name, code = code.name(), from, offset, "fetch rejected");
                let is_leader = view.leader == Some(from);
                assert!(
                    code != ErrorCode::OffsetOutOfRange || !is_leader,
                    "{}: leader {from} (epoch {}) reported at {:?} that offset {offset} is out of range",
                    self.name,
                    view.leader_epoch,
                    now().as_duration()
                );
                return false;
            }
        }
        self.history.on_high_watermark(from, &self.tp, response.high_watermark);
        let records = response.records.unwrap_or_default();
        let next = self.history.on_fetch(&self.tp, &self.name, offset, response.high_watermark, &records);
        if view.leader != Some(from) {
            self.from_followers
                .set(self.from_followers.get() + u64::try_from(next - offset).expect("offsets only increase"));
        }
        self.position.set(next);
        true
    }

    fn select_replica(&self, view: &PartitionView) -> Option<i32> {
        match &self.source {
            FetchSource::Leader => view.leader,
            FetchSource::Zone(_) => self.preferred.get().or(view.leader),
            FetchSource::Follower => view.replicas.iter().copied().find(|id| Some(*id) != view.leader).or(view.leader),
        }
    }
}
