"""Destroys every disk of a cluster, and restores it as docs/operations/restore.md describes."""

import shutil
import time

from support.cluster import EmbeddedBucketCluster, s3_url
from support.wait import wait_for


class TwoBrokerCluster(EmbeddedBucketCluster):
    def node_config(self, node):
        return {
            "remote.log.storage.system.enable": "true",
            "remote.log.storage.url": s3_url(self.base_port, "tier"),
            "remote.log.metadata.topic.num.partitions": 1,
            "remote.log.metadata.topic.replication.factor": 2,
            **super().node_config(node),
        }


def lose_all_disks(cluster):
    nodes = (*cluster.brokers, *cluster.controllers)
    for node in nodes:
        cluster.processes[node].popen.kill()
    for node in nodes:
        cluster.kill(node)
        shutil.rmtree(cluster.log_dir(node))


def restore(cluster, controller, *options, changes=None):
    """Runs the restore with a controller's config, which has no bucket URLs."""
    config = {**cluster.node_config(controller), **(changes or {})}
    urls = ["--wal-url", config["remote.wal.storage.url"], "--tiered-url", config["remote.log.storage.url"]]
    config = {key: value for key, value in config.items() if "remote." not in key}
    path = cluster.sandbox.write_properties(f"restore-{controller}", config)
    return cluster.cli("cluster", "restore", "--config", path, "--yes", *urls, *options)


def wait_for_backups(cluster):
    # A broker needs a second to notice a change, and another to report its age.
    time.sleep(2.5)
    wait_for("the backups to be current", lambda: cluster.metric("sakia_backup_age_seconds", cluster.brokers) == 0, 60)


def restore_with_loss_and_start(cluster):
    """Returns the report."""
    reports = [restore(cluster, controller, "--accept-loss") for controller in cluster.controllers]
    for node in (*cluster.controllers, *cluster.brokers):
        cluster.start(node)
    cluster.wait_until_ready()
    return reports[0]
