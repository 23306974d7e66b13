"""Steady load for a long time with a fault every half minute: brokers and the controller are killed or stand still, the bucket hangs,
refuses, or loses answers. The acknowledgements of one topic come from its replicas, those of the other from the bucket.

One idempotent producer with acks=all numbers the records of each partition, and two consumers, one at the leaders and one in az2, see
every number in its turn: what is lost, doubled or out of order shows at once, and nothing is remembered. Logs are short, so that a
run of any length needs the same disk. In the second half of the run nothing is killed, since who was started a few minutes ago has not
leaked much yet: memory must stay what it is. In the end the bucket must be empty. Between faults the load must be the one that was asked
for, or the run says less than it seems to.
"""

import functools
import os
import random
import signal
import statistics
import sys
import threading
import time

sys.path[:0] = [os.path.join(os.path.dirname(os.path.abspath(__file__)), os.pardir, "wire")]

from confluent_kafka import Consumer, KafkaException, Producer, TopicPartition

from claims import run, seed_of
from cluster import Cluster, arguments, wait_for
from records import TEXT
from ways import has_isr

# Who confirms acks=all of each topic (`remote.wal.ack`).
TOPICS = {"soak": "replica", "soak-confirmed": "object"}
PARTITIONS = 3
PLACES = [(topic, partition) for topic in TOPICS for partition in range(PARTITIONS)]
BROKERS = (1, 2)
CONTROLLER = 3
MEGABYTE = 1_000_000
# Time in which everything must work again.
RECOVERS_WITHIN = 60
# Memory and load are judged in runs that are long enough for it.
JUDGED_MINUTES = 30
MEMORY_MAY_DIFFER = 0.05
LOAD_MAY_LACK = 0.05
RETENTION_MS = 60_000
# What killed brokers left is found by a listing every ten minutes.
BUCKET_EMPTY_WITHIN = RETENTION_MS / 1000 + 720
# Length of a seal.
SEAL_BYTES = 32

ARGUMENTS = arguments({
    "--port-base": {"type": int, "default": 29000},
    "--minutes": {"type": float, "default": 60},
    "--seed": {"type": int, "default": None},
    "--rate": {"type": float, "default": 30, "help": "megabytes per second"},
    "--every": {"type": float, "default": 30, "help": "seconds from fault to fault"},
    "--value-bytes": {"type": int, "default": 8_000},
})


def value_of(place, number):
    """Text that differs from record to record, with its place in front."""
    start = (number * 263 + place * 7919) % (len(TEXT) - ARGUMENTS.value_bytes)
    return f"{place} {number:012d} {TEXT[start:start + ARGUMENTS.value_bytes - 15]}".encode()


class Writer:
    """Records to all partitions in turn, at a steady rate."""

    def __init__(self, bootstrap):
        self.sent = [0] * len(PLACES)
        self.acknowledged = 0
        self.refused = []
        # Megabytes per second, from each fault's end to the next fault.
        self.rates = []
        self.stopping = threading.Event()
        self.producer = Producer({
            "bootstrap.servers": bootstrap, "enable.idempotence": True, "acks": "all", "linger.ms": 5, "batch.size": MEGABYTE,
            "message.timeout.ms": 120_000, "queue.buffering.max.kbytes": 262_144, "reconnect.backoff.max.ms": 500,
            "topic.metadata.refresh.interval.ms": 1_000, "log_level": 2,
        })
        self.thread = threading.Thread(target=self._run, daemon=True)
        self.thread.start()

    def _told(self, error, _message):
        if error:
            self.refused.append(str(error))
        else:
            self.acknowledged += 1

    def _run(self):
        pause = ARGUMENTS.value_bytes / (ARGUMENTS.rate * MEGABYTE)
        due, place = time.monotonic(), 0
        while not self.stopping.is_set():
            now = time.monotonic()
            # What could not be sent in a fault is not made up for.
            due = max(due, now - 1)
            while due <= now:
                topic, partition = PLACES[place]
                value = value_of(place, self.sent[place])
                try:
                    self.producer.produce(topic, value=value, partition=partition, on_delivery=self._told)
                except BufferError:
                    break
                self.sent[place] += 1
                place, due = (place + 1) % len(PLACES), due + pause
            self.producer.poll(0.005)

    def undisturbed(self, seconds):
        """Waits, and notes what is acknowledged meanwhile."""
        before, began = self.acknowledged, time.monotonic()
        time.sleep(seconds)
        self.rates.append((self.acknowledged - before) * ARGUMENTS.value_bytes / MEGABYTE / (time.monotonic() - began))

    def finish(self):
        self.stopping.set()
        self.thread.join()
        left = self.producer.flush(120)
        assert left == 0, f"{left} records were neither acknowledged nor refused"
        assert not self.refused, f"{len(self.refused)} records were refused, first: {self.refused[0]}"


class Follower:
    """A consumer that sees each number in its turn."""

    def __init__(self, bootstrap, rack):
        self.next = [0] * len(PLACES)
        self.trouble = None
        self.stopping = threading.Event()
        settings = {"bootstrap.servers": bootstrap, "group.id": "soak", "enable.auto.commit": False, "auto.offset.reset": "error",
                    "reconnect.backoff.max.ms": 500, "topic.metadata.refresh.interval.ms": 1_000, "log_level": 2}
        if rack:
            settings["client.rack"] = rack
        self.consumer = Consumer(settings)
        self.consumer.assign([TopicPartition(topic, partition, 0) for topic, partition in PLACES])
        self.thread = threading.Thread(target=self._run, daemon=True)
        self.thread.start()

    def _run(self):
        try:
            while not self.stopping.is_set():
                for message in self.consumer.consume(1_000, timeout=0.2):
                    if message.error():
                        raise KafkaException(message.error())
                    self._see(message)
        except Exception as error:  # Told by whoever asks how far this one is.
            self.trouble = f"{type(error).__name__}: {error}"

    def _see(self, message):
        name, value = f"{message.topic()}-{message.partition()}", message.value()
        place = PLACES.index((message.topic(), message.partition()))
        expected = self.next[place]
        assert message.offset() == expected, f"{name}: offset {message.offset()} after {expected - 1}"
        assert value == value_of(place, expected), \
            f"{name} at {expected}: {value[:20]!r} stands there: lost, doubled, out of order or damaged"
        self.next[place] = expected + 1

    def reaches(self, ends):
        assert self.trouble is None, self.trouble
        return all(seen >= end for seen, end in zip(self.next, ends))


def resident(cluster):
    """Megabytes that both brokers have in memory; None while one is down."""
    whole = 0
    for node in BROKERS:
        try:
            with open(f"/proc/{cluster.pid(node)}/status") as status:
                line = next((line for line in status if line.startswith("VmRSS")), None)
        except OSError:
            return None
        if line is None:
            return None
        whole += int(line.split()[1]) / 1000
    return whole


class Memory:
    """The brokers' memory, once a second."""

    def __init__(self, cluster):
        self.samples = []
        self.stopping = threading.Event()
        self.thread = threading.Thread(target=self._run, args=(cluster,), daemon=True)
        self.thread.start()

    def _run(self, cluster):
        while not self.stopping.wait(1):
            megabytes = resident(cluster)
            if megabytes is not None:
                self.samples.append(megabytes)

    def growth(self):
        """How much more the second half of the time needs than the first, as a part of that."""
        self.stopping.set()
        self.thread.join()
        half = len(self.samples) // 2
        before, after = statistics.median(self.samples[:half]), statistics.median(self.samples[half:])
        return before, after, after / before - 1


def stand_still(cluster, node, seconds):
    os.kill(cluster.pid(node), signal.SIGSTOP)
    time.sleep(seconds)
    os.kill(cluster.pid(node), signal.SIGCONT)


def kill(cluster, nodes, seconds):
    for node in nodes:
        cluster.kill(node)
    time.sleep(seconds)
    for node in nodes:
        cluster.restart(node)


def bucket(cluster, mode, seconds):
    cluster.fault(mode)
    time.sleep(seconds)
    cluster.fault("none")


def any_fault(chance, cluster):
    """A fault: its name and how it is done."""
    node, seconds = chance.choice(BROKERS), chance.uniform(0.5, 8)
    return chance.choice([
        (f"broker {node} killed", lambda: kill(cluster, [node], seconds)),
        ("controller killed", lambda: kill(cluster, [CONTROLLER], seconds)),
        ("everything killed", lambda: kill(cluster, [*BROKERS, CONTROLLER], seconds)),
        *[survived_fault(chance, cluster) for _ in range(2)],
    ])


def survived_fault(chance, cluster):
    """One after which every process is the one that it was."""
    node, seconds = chance.choice(BROKERS), chance.uniform(0.5, 8)
    mode = chance.choice(["hang", "error503", "lose-put-reply", "spoil-get"])
    return chance.choice([
        (f"broker {node} stands still", lambda: stand_still(cluster, node, seconds)),
        (f"bucket: {mode}", lambda: bucket(cluster, mode, seconds)),
    ])


def in_sync(cluster):
    return has_isr(cluster, TOPICS, list(BROKERS))


def faults(cluster, claims, writer, followers, draw):
    """One after the other for half of the run. Gives whether everything came back each time."""
    ends = time.monotonic() + ARGUMENTS.minutes * 30
    while (left := ends - time.monotonic()) > 0:
        writer.undisturbed(min(ARGUMENTS.every, left))
        name, happens = draw(cluster)

        def fault():
            happens()
            sent = list(writer.sent)
            wait_for("both brokers in every ISR", lambda: in_sync(cluster), RECOVERS_WITHIN)
            wait_for("consumers see what was sent before", lambda: all(one.reaches(sent) for one in followers), RECOVERS_WITHIN)

        if not claims.check(name, lambda: fault() or True):
            return False
        claims.say(f"{writer.acknowledged * ARGUMENTS.value_bytes / 1e9:.2f} GB acknowledged, {writer.rates[-1]:.1f} MB/s before "
                   f"the fault, {resident(cluster) or 0:.0f} MB resident")
    return True


def stays(path):
    """Whether an object outlives all records: a label, and the checkpoints and seals of gapless streams (docs/FORMATS.md)."""
    name = os.path.basename(path)
    try:
        return name == "=label" or "/gapless/" in path and (name.startswith("=checkpoint-") or os.path.getsize(path) == SEAL_BYTES)
    except FileNotFoundError:
        return True  # Deleted a moment ago.


def objects_left(cluster):
    """Files of everything else in the buckets."""
    folder = os.path.join(cluster.data, "bucket", "buckets")
    paths = (os.path.join(path, name) for path, _, names in os.walk(folder) for name in names)
    return [path for path in paths if not stays(path)]


def judge_memory(claims, memory):
    before, after, growth = memory.growth()
    claims.say(f"memory of both brokers in the last half: {before:.0f} MB, then {after:.0f} MB ({growth:+.1%})")
    if ARGUMENTS.minutes >= JUDGED_MINUTES:
        claims.judge(f"memory grows by {MEMORY_MAY_DIFFER:.0%} at most", growth > MEMORY_MAY_DIFFER and f"{growth:+.1%}")


def judge_load(claims, rates):
    usual = statistics.median(rates)
    claims.say(f"between faults {usual:.1f} MB/s were acknowledged, {ARGUMENTS.rate:.0f} were asked for")
    if ARGUMENTS.minutes >= JUDGED_MINUTES:
        least = ARGUMENTS.rate * (1 - LOAD_MAY_LACK)
        why_not = usual < least and f"it is {usual:.1f}: the machine, or the brokers, cannot do more"
        claims.judge(f"the load is {least:.1f} MB/s at least", why_not)


def check_bucket(cluster):
    """Only what nobody can ask for any more may go: so the topics do."""
    cluster.tool("topic", "delete", *TOPICS, "--bootstrap-server", cluster.broker(1))
    try:
        wait_for("old objects are deleted", lambda: not objects_left(cluster), BUCKET_EMPTY_WITHIN)
    except AssertionError as late:
        raise AssertionError(f"{late}; left are {objects_left(cluster)[:5]}") from None


def test(cluster, claims, seed):
    for topic, ack in TOPICS.items():
        cluster.tool("topic", "create", topic, "--partitions", str(PARTITIONS), "--config", f"retention.bytes={256 << 20}",
                     "--config", f"segment.bytes={64 << 20}", "--config", f"remote.wal.ack={ack}",
                     "--bootstrap-server", cluster.broker(1))
    wait_for("every partition in sync", lambda: in_sync(cluster), 30)
    followers = [Follower(cluster.bootstrap, None), Follower(cluster.bootstrap, "az2")]
    writer, chance = Writer(cluster.bootstrap), random.Random(seed)
    if faults(cluster, claims, writer, followers, functools.partial(any_fault, chance)):
        memory = Memory(cluster)
        if faults(cluster, claims, writer, followers, functools.partial(survived_fault, chance)):
            judge_memory(claims, memory)
    judge_load(claims, writer.rates)
    claims.check("every record acknowledged", writer.finish)
    for name, one in zip(("at the leaders", "in az2"), followers):
        claims.check(f"every record seen {name}, once and in order",
                     lambda: wait_for("the ends are reached", lambda: one.reaches(writer.sent), RECOVERS_WITHIN))
        one.stopping.set()
        one.thread.join()
    claims.check("the bucket is empty in the end", lambda: check_bucket(cluster))
    claims.check("clean stop", cluster.stop)


if __name__ == "__main__":
    # Logs and objects are short-lived, so that a run of any length needs the same disk.
    settings = [f"remote.wal.retention.ms={RETENTION_MS}", "log.retention.check.interval.ms=10000",
                "remote.wal.object.allow.untiered=true"]
    run(test, ARGUMENTS, "soak", seed_of(ARGUMENTS), kind=functools.partial(Cluster, overrides=settings))
