//! A transaction that stays open while a test does other things.

use std::cell::Cell;
use std::rc::Rc;

use bytes::Bytes;
use sakia_io::sim::Client;
use sakia_io::sleep;
use sakia_protocol::transaction::{TransactionVersion, TxnResult};

use super::client::KafkaClient;
use super::cluster::Cluster;
use super::txn_client::TxnClient;
use super::{MINUTE, SECOND};
use crate::checkers::history::TopicPartition;

pub struct OpenTransaction {
    /// The offset of its only record.
    pub offset: i64,
    /// The test sets the result, and the client clears it once the transaction has ended.
    result: Rc<Cell<Option<TxnResult>>>,
    _client: Client<()>,
}

impl OpenTransaction {
    pub fn begin(cluster: &Cluster, tp: TopicPartition, text: &'static str) -> Self {
        let kafka = KafkaClient::new("app", &cluster.hosts());
        let offset = Rc::new(Cell::new(None));
        let result = Rc::new(Cell::new(None));
        let shared = (offset.clone(), result.clone());
        let client = cluster.world.spawn_client(&cluster.client_machine, async move {
            let (offset, result) = shared;
            let mut client = TxnClient::init(kafka, "app", TransactionVersion::V2, 10 * MINUTE)
                .await
                .expect("request should succeed");
            offset.set(Some(client.send(&tp, &[Bytes::from(text)]).await.expect("request should succeed")));
            while result.get().is_none() {
                sleep(SECOND / 10).await;
            }
            client.end(result.get().expect("value was awaited")).await.expect("request should succeed");
            result.set(None);
        });
        assert!(cluster.poll_until(MINUTE, || offset.get().is_some()), "the transaction should begin");
        Self { offset: offset.get().expect("value was awaited"), result, _client: client }
    }

    pub fn end(self, cluster: &Cluster, result: TxnResult) {
        self.result.set(Some(result));
        assert!(cluster.poll_until(MINUTE, || self.result.get().is_none()), "the transaction should end");
    }
}
