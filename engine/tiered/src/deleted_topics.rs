//! Deletes the remote segments that the leaders of a deleted topic have left behind, because they were down or an
//! upload completed late.
//!
//! Invariant: a broker deletes only topics whose deletion it has seen. Objects that the metadata merely does not mention
//! may be the only copy of their records, so they stay until an operator runs `sakia tier repair`.

use std::collections::BTreeSet;
use std::rc::Rc;

use sakia_io::sleep;
use sakia_protocol::ids::TopicId;
use sakia_store::pages::delete_all;
use tracing::info;

use crate::TieredStorage;

/// Runs on every broker, so that it does not matter which of them are down.
pub(crate) async fn run_cleanup_loop(service: Rc<TieredStorage>) {
    let replicas = &service.replicas;
    replicas.metadata().wait_until_loaded().await;
    let mut tiered: BTreeSet<TopicId> = BTreeSet::new();
    loop {
        let deleted: Vec<TopicId> = replicas.with_image(|image| {
            let topics = image.topics().filter(|topic| topic.is_tiered() || topic.was_tiering_disabled);
            tiered.extend(topics.map(|topic| topic.id));
            tiered.iter().copied().filter(|id| image.topic(id).is_none()).collect()
        });
        // The leaders delete their partitions meanwhile.
        sleep(replicas.config.tiered_storage.task_interval).await;
        if !service.handle.is_owned() {
            continue;
        }
        for topic in deleted {
            match delete_all(&*service.store, &service.key_space().topic_prefix(topic)).await {
                Ok(objects) => {
                    if objects > 0 {
                        info!(%topic, objects, "deleted the remaining remote segments of a deleted topic");
                    }
                    tiered.remove(&topic);
                }
                Err(error) => {
                    service.handle.report_failure(&error);
                    break;
                }
            }
        }
    }
}
