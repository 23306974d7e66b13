"""Consumers that wait for the slow store, or for word of what it has, as `tiering.py` runs these cases: tiering-5 and tiering-6.

Always: who waits sends few fetches, gets no error and no reset, and reads on by itself.
"""

import collections
import json
import os
import time

from confluent_kafka import Consumer, TopicPartition

import batches
import payers
import troubles
from client import Connection
from cluster import wait_for
from proxy import Rule
from remote_wal import standing_still
from tiered import COPY_STARTED, DELETE_FINISHED, DELETE_STARTED, METADATA, value

# A topic that nobody has read before.
LATE, LATE_RECORDS = "late", 5
# Copies that came to nothing, three events each, in batches of at most so many.
COPIES, COPIES_TOGETHER = (17_000, 2_000), 1_000
NOTHING_LEFT = COPY_STARTED, DELETE_STARTED, DELETE_FINISHED


class Waiting:
    """A consumer from the first record on that says what it sends. Without a `group` it reads what it is told to."""

    def __init__(self, bootstrap, topic, group=None):
        # Times, and requests so far by their names.
        self.sent = []
        # Whenever it becomes a member of its group, or is none any more.
        self.joined, self.left = [], []
        self.got = []
        self.consumer = Consumer({
            "bootstrap.servers": bootstrap, "group.id": group or "waits", "enable.auto.commit": False, "log_level": 2,
            "auto.offset.reset": "earliest" if group else "error", "session.timeout.ms": 6_000, "heartbeat.interval.ms": 1_000,
            "statistics.interval.ms": 200, "stats_cb": self._told})
        if group:
            self.consumer.subscribe([topic], on_assign=lambda *_: self.joined.append(topic),
                                    on_revoke=lambda *_: self.left.append(topic), on_lost=lambda *_: self.left.append(topic))
        else:
            self.consumer.assign([TopicPartition(topic, 0, 0)])

    def _told(self, text):
        sent = collections.Counter()
        for broker in json.loads(text)["brokers"].values():
            sent.update(broker["req"])
        self.sent.append((time.monotonic(), sent))

    def read(self, seconds):
        for message in self.consumer.consume(1_000, timeout=seconds):
            assert not message.error(), message.error()
            at = len(self.got)
            assert (message.offset(), message.value()) == (at, value(at)), f"{message.offset()} in place of {at}"
            self.got.append(message)
        return len(self.got)

    def wait(self, seconds):
        """Gives for how long it was counted, and what was sent in that time. Nothing is to come."""
        began = time.monotonic()
        while time.monotonic() < began + seconds:
            assert not self.read(0.1), "records came that nobody could have read"
        (first, before), *_, (last, after) = [told for told in self.sent if told[0] > began]
        return last - first, after - before

    def finish(self, count):
        """Reads on to the end."""
        wait_for(f"{count} records", lambda: self.read(0.1) == count, 90)
        assert not self.left, "it was no member of its group any more"
        self.consumer.close()


def for_records(cluster, claims):
    """tiering-5: the store takes longer to answer than any fetch waits, and than a member of a group may be silent."""
    delay = cluster.length(60, 9)
    with cluster.proxy.doing(Rule(troubles.slow(delay), "GET", cluster.place(LATE))):
        member = Waiting(cluster.bootstrap, LATE, "waits-long")
        wait_for("it is a member", lambda: member.read(0.1) or member.joined, 30)
        seconds, sent = member.wait(delay - 1)
    claims.judge("tiering-5: who waits for the store does not ask all the time",
                 sent["Fetch"] > 2 * seconds + 1 and f"{sent['Fetch']} fetches in {seconds:.1f} s")
    claims.judge("tiering-5: its heartbeats go on", sent["Heartbeat"] < seconds / 2 and f"{sent['Heartbeat']} in {seconds:.1f} s")
    claims.check("tiering-5: it reads on once the store answers", lambda: member.finish(LATE_RECORDS))


def for_events(cluster, claims):
    """tiering-6: a broker begins while nobody can tell it what the slow store has, and then there is much to be told."""
    topic, count = payers.SMALL, payers.SMALL_RECORDS + 1
    cluster.wait_until_cold(topic, node=2)
    # With this, the controller does not keep broker 2 as an eligible leader of the metadata topic once it leaves the ISR.
    # Leaders still require two in-sync replicas, so the events are written before broker 2 is killed.
    cluster.tool("config", "alter", METADATA, "min.insync.replicas=1", "--bootstrap-server", cluster.bootstrap)
    wait_for("both metadata replicas are in sync", lambda: len(in_sync(cluster, METADATA)) == 2, 60)
    copies = cluster.length(*COPIES)
    with Connection(cluster.broker(cluster.topic(METADATA)[0]["leader"])) as client:
        for first in range(0, copies, COPIES_TOGETHER):
            ids = [os.urandom(16) for _ in range(first, min(first + COPIES_TOGETHER, copies))]
            events = [cluster.event(topic, segment, state) for segment in ids for state in NOTHING_LEFT]
            row = client.produce(METADATA, batches.batch([batches.record(*numbered) for numbered in enumerate(events)]))
            assert row["error"] == 0, f"{METADATA}: error {row['error']}"
    cluster.children[2].kill()
    killed = time.monotonic()
    wait_for("the other broker alone has the events", lambda: in_sync(cluster, METADATA) == [1], 20)
    with standing_still(cluster, 1):
        cluster.start(2)
        wait_for("it leads", lambda: leads(cluster, topic), 30)
        reader = Waiting(cluster.broker(2), topic)
        seconds, sent = reader.wait(cluster.length(20, 5))
        claims.check("tiering-6: a fetch that waits is shown", lambda: wait_for("one", lambda: cluster.purgatory("RemoteFetch", 2) == 1, 10))
        with Connection(cluster.broker(2)) as client:
            asked = time.monotonic()
            row = client.fetch(topic, count - 1)
            took = time.monotonic() - asked
    claims.judge("tiering-6: who waits for events does not ask all the time",
                 sent["Fetch"] > 20 * seconds and f"{sent['Fetch']} fetches in {seconds:.1f} s")
    claims.judge("tiering-6: what the disk has is read at once meanwhile",
                 (row["error"] or not row["records"] or took > 0.3) and f"error {row['error']} after {took:.2f} s")
    began = time.monotonic()
    claims.check("tiering-6: the rest is read once the events are", lambda: reader.finish(count))
    claims.say(f"tiering-6: {3 * copies} events more, {time.monotonic() - began:.1f} s until all was read")
    changed = [seen for seen in cluster.proxy.since(killed) if seen.source == 2 and seen.verb in ("PUT", "DELETE")]
    claims.judge("tiering-6: nothing was copied again or deleted", changed and f"{changed[:3]}")
    wait_for("both brokers are in sync", lambda: all(len(in_sync(cluster, name)) == 2 for name in (METADATA, "plain", "slow")), 60)


def in_sync(cluster, topic):
    return cluster.topic(topic, 1)[0]["isr"]


def leads(cluster, topic):
    """Whether broker 2 leads a topic, and says so."""
    try:
        return cluster.topic(topic, 2)[0]["leader"] == 2
    except AssertionError:
        return False
