//! Remounts volumes, and starts nodes without them (R3).

use std::time::Duration;

use sakia_io::sim::{Crash, Random};
use sakia_io::{fs, sleep};
use sakia_protocol::messages::metadata::MetadataRequest;

use crate::checkers::checks::RECOVERY_TIMEOUT;
use crate::harness::SECOND;
use crate::harness::client::KafkaClient;
use crate::harness::cluster::{Cluster, LOG_DIR, Node};
use crate::harness::scenario::{Fault, RUN_DURATION, Scenario, Simulation, Step, Topic};

/// Separates the random stream of these faults from that of the rest of a seed's scenario.
const STREAM: u64 = 0x76_6f6c_756d_6573;
/// Where a volume is while it is not mounted.
const UNMOUNTED: &str = "/unmounted";

/// What happens to the volume of a broker's log directory.
#[derive(Clone, Copy, Debug)]
pub enum VolumeChange {
    /// Turns the preceding power loss into a shutdown of the file system alone, so the boot ID stays the same.
    Remount,
    /// Kills the broker, and restarts it on the empty mount point.
    Forget,
    /// Kills the broker once the partitions that do not wait for the volume are in sync, and restarts it with it.
    Return,
}

impl Scenario {
    /// Turns some power losses into remounts, and leaves out a volume in some scenarios in which no disk loses data.
    /// Call this last, because it depends on the other faults.
    pub fn with_random_volume_faults(mut self, seed: u64) -> Self {
        let random = &mut Random::seeded(seed ^ STREAM).fork();
        let power_loss = self.steps.iter().enumerate().find_map(|(position, (at, step))| match step {
            Step::Inject(Fault::LosePower(broker)) => Some((position, *at, *broker)),
            _ => None,
        });
        let has_failed_sync = self.steps.iter().any(|(_, step)| matches!(step, Step::Inject(Fault::FailSync(_))));
        match power_loss {
            Some((position, at, broker)) if random.ratio(2, 3) => self.add_remount(position, at, broker, random),
            None if !self.is_planned && !has_failed_sync && random.ratio(1, 4) => self.add_missing_volume(random),
            _ => {}
        }
        self.steps.sort_by_key(|(at, _)| *at);
        self
    }

    /// Stops the other brokers too, and restarts them late, so that the one that has lost data could be elected.
    fn add_remount(&mut self, position: usize, at: Duration, broker: usize, random: &mut Random) {
        let mut steps = vec![(at, Step::ChangeVolume(broker, VolumeChange::Remount))];
        for other in (0..self.spec.brokers).filter(|other| *other != broker) {
            let stop = if random.ratio(1, 2) { Fault::Kill(other) } else { Fault::StopCleanly(other) };
            steps.push((at, Step::Inject(stop)));
        }
        steps.push((at, Step::StartBroker(broker)));
        let later = self.steps.split_off(position + 1);
        self.steps.extend(steps.into_iter().chain(later));
    }

    fn add_missing_volume(&mut self, random: &mut Random) {
        let broker = random.index(self.spec.brokers);
        // A volume that returns can have missed any tombstone.
        self.steps.retain(|(_, step)| !matches!(step, Step::ExpireTombstones));
        let end = self.steps.iter().map(|(at, _)| *at).fold(RUN_DURATION, Duration::max);
        let at = random.duration(&(Duration::from_millis(300)..RUN_DURATION - SECOND));
        self.steps.push((at, Step::ChangeVolume(broker, VolumeChange::Forget)));
        self.steps.push((end, Step::ChangeVolume(broker, VolumeChange::Return)));
        if self.spec.read_replicas == 0 {
            let partitions = i32::try_from(self.spec.brokers).expect("value fits the target type");
            self.topics.push(Topic { name: "one-copy".to_owned(), partitions, replicas: 1, configs: Vec::new() });
        }
    }
}

impl Simulation {
    pub fn change_volume(&mut self, broker: usize, change: VolumeChange) {
        match change {
            VolumeChange::Remount => return self.cluster.brokers[broker].keep_boot_id(),
            VolumeChange::Forget => {}
            // The records that the broker has written to the mount point disappear, so others must have them.
            VolumeChange::Return => wait_until_in_sync_or_offline(&mut self.cluster),
        }
        self.on_broker_exit(broker, Crash::PowerLoss);
        self.cluster.crash_broker(broker, Crash::Kill);
        let node = &self.cluster.brokers[broker];
        if matches!(change, VolumeChange::Return) {
            // Responses with the high watermarks of the logs on the mount point may still be in flight.
            self.cluster.world.run_for(SECOND / 2);
            self.history.prefix_checker.borrow().iter().for_each(|prefixes| prefixes.on_volume_return(node.id));
            mount(&self.cluster, node, LOG_DIR);
        } else {
            unmount(&self.cluster, node, LOG_DIR);
        }
        self.on_broker_exit(broker, Crash::PowerLoss);
        self.cluster.start_broker(broker);
    }
}

fn wait_until_in_sync_or_offline(cluster: &mut Cluster) {
    cluster.heal();
    // The metadata shows the effects of the last faults only after the sessions have expired.
    cluster.world.run_for(2 * SECOND);
    let kafka = KafkaClient::new("waiting", &cluster.hosts());
    let waited = cluster.world.block_on(&cluster.client_machine, RECOVERY_TIMEOUT, async move {
        let request = MetadataRequest { topics: None, ..Default::default() };
        loop {
            if let Ok(metadata) = kafka.any_peer().call(&request, 9, SECOND).await {
                let mut partitions = metadata.topics.iter().flat_map(|topic| &topic.partitions);
                if partitions.all(|it| it.isr_nodes.is_empty() || it.isr_nodes.len() == it.replica_nodes.len()) {
                    return;
                }
            }
            sleep(SECOND / 20).await;
        }
    });
    waited.expect("the replicas on an empty mount point did not rejoin the ISR");
}

pub fn on_disk(cluster: &Cluster, node: &Node, act: impl Future<Output = std::io::Result<()>> + 'static) {
    if !node.machine.is_up() {
        node.machine.power_on();
    }
    let done = cluster.world.block_on(&node.machine, RECOVERY_TIMEOUT, act);
    done.expect("disk operation timed out").expect("disk operation should succeed");
}

/// Takes a directory away from a node that is down.
pub fn unmount(cluster: &Cluster, node: &Node, dir: &'static str) {
    on_disk(cluster, node, fs::rename(dir.as_ref(), UNMOUNTED.as_ref()));
}

/// Puts back the directory that [`unmount`] has taken away, and discards what was written in its place.
pub fn mount(cluster: &Cluster, node: &Node, dir: &'static str) {
    on_disk(cluster, node, async move {
        if fs::exists(dir.as_ref()).await? {
            fs::remove_dir_all(dir.as_ref()).await?;
        }
        fs::rename(UNMOUNTED.as_ref(), dir.as_ref()).await
    });
}
