//! A client that asks for the lag of arbitrary offsets during a random scenario, as the console does.
//!
//! Its requests read logs while they are truncated, cleaned, tiered and moved.

use std::rc::Rc;
use std::time::Duration;

use sakia_io::sim::Random;
use sakia_io::sleep;
use sakia_protocol::messages::describe_lag::{DescribeLagRequest, LagOffset};

use crate::checkers::history::{History, TopicPartition};
use crate::harness::client::{ClientError, KafkaClient, REQUEST_TIMEOUT};
use crate::harness::scenario::{Scenario, Simulation};

impl Scenario {
    /// Adds the client to a third of the scenarios.
    pub fn with_random_lag_queries(self, seed: u64) -> Self {
        Self { has_lag_queries: seed % 3 == 1, ..self }
    }
}

pub fn start(simulation: &Simulation) {
    let Simulation { cluster, history, partitions, .. } = simulation;
    let kafka = KafkaClient::new("sakia-console", &cluster.hosts());
    cluster.spawn_awaited(history, run(kafka, partitions.clone(), history.clone(), cluster.world.random()));
}

async fn run(kafka: Rc<KafkaClient>, partitions: Vec<TopicPartition>, history: Rc<History>, mut random: Random) {
    while !history.should_stop.get() {
        // A fault may prevent the query.
        let _ = query(&kafka, random.pick(&partitions), &mut random).await;
        sleep(Duration::from_millis(50)).await;
    }
}

async fn query(kafka: &KafkaClient, (topic, index): &TopicPartition, random: &mut Random) -> Result<(), ClientError> {
    kafka.refresh(&[topic]).await?;
    let Some(view) = kafka.topic(topic) else { return Ok(()) };
    let partition = usize::try_from(*index).ok().and_then(|index| view.partitions.get(index));
    let Some(leader) = partition.and_then(|partition| partition.leader) else { return Ok(()) };
    let offsets = [10, 100, 1_000, 10_000].map(|end| LagOffset {
        topic_id: view.id,
        partition_index: *index,
        offset: i64::try_from(random.within(0..end)).expect("the offset is small"),
    });
    let leader = kafka.peer(leader)?;
    let request = DescribeLagRequest { offsets: offsets.to_vec(), include_rates: true };
    let response = leader.call(&request, 0, REQUEST_TIMEOUT).await?;
    for (LagOffset { offset, .. }, lag) in offsets.iter().zip(&response.lags) {
        let has_caught_up = (0..=*offset).contains(&lag.high_watermark);
        assert!(!has_caught_up || lag.lag_ms == 0, "offset {offset} of {topic}-{index} has no lag: {lag:?}");
    }
    Ok(())
}
