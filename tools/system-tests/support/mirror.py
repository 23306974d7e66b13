"""Runs `sakia mirror`, and reads the records that it has to keep equal."""

import time

from confluent_kafka import OFFSET_BEGINNING, KafkaError, TopicPartition

from support.cluster import CommandError
from support.confluent import open_consumer
from support.environment import binary
from support.wait import wait_for

TIMEOUT = 120


def start_mirror(sandbox, source, cluster, *args):
    command = [binary("sakia"), "mirror", "run", "--source", source, "--bootstrap-server", cluster.bootstrap]
    return sandbox.spawn("mirror", [*command, "--sync-interval", 1, *args])


def mirror_status(cluster, *args):
    """Returns the status of each mirrored topic by name."""
    status = cluster.cli("mirror", "status", *args, "-b", cluster.bootstrap, exit_codes=(0, 3))
    return {topic["topic"]: topic for topic in status["topics"]}


def mirror_findings(cluster, source, *args):
    """Returns the findings of `sakia mirror check` by ID."""
    checked = cluster.cli("mirror", "check", *args, "--source", source, "-b", cluster.bootstrap, exit_codes=(0, 3))
    return {finding["id"]: finding for finding in checked["findings"]}


def wait_until_copied(cluster, source, topics):
    def is_copied():
        status = mirror_status(cluster, *topics, "--source", source)
        return all(name in status and status[name]["lag"] == {"value": 0, "is_partial": False} for name in topics)

    wait_for(f"the mirror to copy {topics}", is_copied, TIMEOUT, CommandError)


def promote(cluster, source, *args):
    return cluster.admin("mirror", "promote", *args, "--source", source, "--yes")


def read_records(bootstrap, topic, isolation="read_uncommitted", config=None):
    """Returns the key, value, headers and timestamp of every visible record by partition and offset."""
    config = {"enable.partition.eof": True, "isolation.level": isolation, **(config or {})}
    records, finished, deadline = {}, set(), time.monotonic() + TIMEOUT
    with open_consumer(bootstrap, "read-records", config) as consumer:
        partitions = consumer.list_topics(topic, timeout=20).topics[topic].partitions
        consumer.assign([TopicPartition(topic, partition, OFFSET_BEGINNING) for partition in partitions])
        while len(finished) < len(partitions):
            assert time.monotonic() < deadline, f"timed out reading {topic}"
            for m in consumer.consume(10_000, timeout=0.2):
                if m.error():
                    assert m.error().code() == KafkaError._PARTITION_EOF, m.error()
                    finished.add(m.partition())
                else:
                    records[m.partition(), m.offset()] = (m.key(), m.value(), m.headers(), m.timestamp())
    return records
