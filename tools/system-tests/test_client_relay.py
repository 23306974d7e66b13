"""Stock clients produce and consume through relays (docs/design/relay.md), also while brokers and the bucket fail.

The tests share a cluster and run in order. The first ones have it to themselves. The others inject one fault after the
other while the clients of all libraries run, and the last one checks that every record has arrived.
"""

import contextlib
import functools
import itertools
import logging
import subprocess
import threading
import time

import kafka
import pytest
from confluent_kafka import OFFSET_BEGINNING, Consumer, ElectionType, KafkaException, Producer, TopicPartition
from confluent_kafka.admin import AdminClient

from support.confluent import close_consumer, open_consumer, poll_until
from support.environment import REPOSITORY, child_environment, require_program
from support.java_tools import JAVA, JAVA_DIR, JAVA_VARIABLES, require_kafka_jars, spawn_java
from support.protocol.samples import TOPIC_RESOURCE
from support.three_zones import ThreeZoneCluster
from support.wait import eventually, wait_for
from support.workload import BackgroundTask

pytestmark = pytest.mark.slow

SETTING = "remote.wal.relay.enable"
RELAYED_BYTES = "sakia_cost_relayed_bytes_total"
FALLBACK_BYTES = 'sakia_relay_direct_bytes_total{reason="fallback"}'

# The clients are in the zone of brokers 1 and 4.
ZONE = "az1"
RELAYS = (1, 4)
# Partitions 0 and 2 have two followers in the clients' zone, partition 1 has one, and partition 3 its leader.
ASSIGNMENTS = [[2, 1, 4], [2, 3, 4], [3, 1, 4], [1, 2, 4]]
# Two partitions get another relay. The zone gains the leader of the third, and loses that of the fourth.
REASSIGNMENTS = [[2, 4], [3, 1], [1, 2], [3, 4]]
PARTITIONS = len(ASSIGNMENTS)

VALUE_BYTES = 200
# The time between two records of a partition. Producers do not wait for acknowledgements in between.
INTERVAL_MS = 80
# A consumer that reaches the true leader gets no error, so it finds a new relay only when it refreshes its metadata.
METADATA_MAX_AGE_MS = 5_000
# The number of records per partition that count as progress.
PROGRESS_RECORDS = 10
TIMEOUT = 60
# Three JVMs start at once, and Kafka Streams needs several transactions until it has its first output.
START_TIMEOUT = 180

# On a busy machine, kafka-python warns about its own event loop many times per second.
logging.getLogger("kafka.net.selector").setLevel(logging.ERROR)


class RelayCluster(ThreeZoneCluster):
    brokers = (1, 2, 3, 4)
    controllers = (11,)

    def running_brokers(self):
        return [node for node in self.brokers if self.processes[node].is_running()]

    def relay_metric(self, name):
        """Sums a metric over the running brokers of the clients' zone."""
        return self.metric(name, [node for node in self.running_brokers() if node in RELAYS])

    def create_assigned_topic(self, topic, assignments):
        with self.connect(2) as client:
            client.create_topic_and_wait(topic, assignments)
        for node in self.brokers:
            with self.connect(node) as client:
                wait_for(f"broker {node} to know {topic}", lambda: client.describe_topic(topic)["error"] == 0, TIMEOUT)

    def replicas(self, topic):
        with self.connect(2) as client:
            partitions = client.describe_topic(topic)["partitions"]
        return [entry["replicas"] for entry in sorted(partitions, key=lambda entry: entry["index"])]

    def restart(self, *nodes):
        """Restarts killed brokers, and returns their partitions to them once all replicas are in sync."""
        for node in nodes:
            self.start(node)
        self.wait_until_ready()
        admin = AdminClient({"bootstrap.servers": self.bootstrap, "log_level": 2})

        def partitions():
            topics = admin.list_topics(timeout=10).topics.values()
            return [partition for topic in topics for partition in topic.partitions.values()]

        def has_preferred_leaders():
            admin.elect_leaders(ElectionType.PREFERRED).result(10)
            return all(partition.leader == partition.replicas[0] for partition in partitions())

        wait_for("full ISRs", lambda: all(len(it.isrs) == len(it.replicas) for it in partitions()), TIMEOUT)
        wait_for("the preferred leaders", has_preferred_leaders, TIMEOUT, KafkaException)


@pytest.fixture(scope="module")
def cluster(module_sandbox):
    config = {
        SETTING: "true",
        "auto.create.topics.enable": "false",
        # The topics of Kafka Streams need a replica on both relays.
        "default.replication.factor": 4,
        "min.insync.replicas": 1,
        "remote.log.storage.system.enable": "false",
    }
    return RelayCluster(module_sandbox, config).start_all()


def client_id(name, zone=ZONE):
    # The last comma ends the zone, because Kafka Streams appends to the ID.
    return f"{name},az={zone},"


def value_of(number):
    return str(number).ljust(VALUE_BYTES).encode()


def librdkafka_config(cluster, name, zone=ZONE):
    return {"bootstrap.servers": cluster.bootstrap, "client.id": client_id(name, zone)}


def leaders_seen_by(client, topic):
    partitions = client.list_topics(topic, timeout=10).topics[topic].partitions
    return [partitions[index].leader for index in sorted(partitions)]


def produce_numbers(producer, topic, numbers):
    errors = []
    for number in numbers:
        producer.produce(topic, value_of(number), partition=0, on_delivery=lambda error, _: errors.append(error))
    assert producer.flush(TIMEOUT) == 0
    assert not any(errors)


def consume_numbers(consumer, count):
    numbers = []
    for message in poll_until(consumer, lambda: len(numbers) >= count, TIMEOUT):
        numbers.append(int(message.value()))
    return numbers


def produce_through_relay(cluster, topic, numbers):
    """Produces to partition 0, and asserts that the records went through a relay's WAL objects."""
    producer = Producer({**librdkafka_config(cluster, "producer"), "enable.idempotence": True})
    assert leaders_seen_by(producer, topic)[0] in RELAYS
    goal = cluster.relay_metric(RELAYED_BYTES) + len(numbers) * VALUE_BYTES
    produce_numbers(producer, topic, numbers)
    wait_for("the records to count as relayed", lambda: cluster.relay_metric(RELAYED_BYTES) >= goal, 10)


def test_zone_without_broker_and_admin_clients_use_true_leaders(cluster):
    topic, true_leaders = "true-leaders", [replicas[0] for replicas in ASSIGNMENTS]
    cluster.create_assigned_topic(topic, ASSIGNMENTS)
    for admin_id in (f"adminclient-1,az={ZONE}", f"tool,az={ZONE},-admin"):
        admin = AdminClient({"bootstrap.servers": cluster.bootstrap, "client.id": admin_id})
        assert leaders_seen_by(admin, topic) == true_leaders
    assert set(leaders_seen_by(AdminClient(librdkafka_config(cluster, "client")), topic)) == set(RELAYS)
    produce_through_relay(cluster, topic, range(100))

    relayed = cluster.relay_metric(RELAYED_BYTES)
    config = librdkafka_config(cluster, "elsewhere", zone="az9")
    producer = Producer({**config, "enable.idempotence": True})
    assert leaders_seen_by(producer, topic) == true_leaders
    produce_numbers(producer, topic, range(100, 200))
    with open_consumer(cluster.bootstrap, "elsewhere", config) as consumer:
        consumer.assign([TopicPartition(topic, 0, OFFSET_BEGINNING)])
        assert consume_numbers(consumer, 200) == list(range(200))

    def check_traffic():
        for cause in ("produce", "fetch"):
            series = f'sakia_client_bytes_total{{cause="{cause}",zone="unknown"}}'
            assert cluster.metric(series, [true_leaders[0]]) >= 100 * VALUE_BYTES, cause

    eventually(check_traffic, 10)
    assert cluster.relay_metric(RELAYED_BYTES) == relayed


@pytest.mark.parametrize("start_offset", [10, 1_000], ids=["below_log_start", "above_log_end"])
@pytest.mark.parametrize("reset", ["earliest", "latest"])
def test_librdkafka_resets_offset_at_relay(cluster, reset, start_offset):
    topic, log_start, log_end = f"reset-{reset}-{start_offset}", 40, 100
    cluster.create_assigned_topic(topic, [[2, 1]])
    produce_through_relay(cluster, topic, range(log_end))
    # This client ID does not look like that of an admin client, so DeleteRecords is relayed too.
    config = librdkafka_config(cluster, "reset")
    admin = AdminClient(config)
    (deletion,) = admin.delete_records([TopicPartition(topic, 0, log_start)]).values()
    assert deletion.result(TIMEOUT).low_watermark == log_start

    fetched = 'sakia_client_bytes_total{cause="fetch",zone="same"}'
    fetched_before = cluster.relay_metric(fetched)
    config |= {"auto.offset.reset": reset, "enable.partition.eof": True}
    with open_consumer(cluster.bootstrap, topic, config) as consumer:

        def read_to_end():
            numbers = []
            while (message := consumer.poll(TIMEOUT)) is not None and not message.error():
                numbers.append(int(message.value()))
            assert message is not None, "the consumer did not reach the end of the partition"
            assert (message.error().name(), message.offset()) == ("_PARTITION_EOF", log_end)
            return numbers

        assert leaders_seen_by(consumer, topic)[0] in RELAYS
        assert consumer.get_watermark_offsets(TopicPartition(topic, 0), timeout=10) == (log_start, log_end)
        consumer.assign([TopicPartition(topic, 0, start_offset)])
        expected = list(range(log_start, log_end)) if reset == "earliest" else []
        assert read_to_end() == expected

        produce_through_relay(cluster, topic, [log_end])
        log_end += 1
        assert read_to_end() == [log_end - 1]

        if reset == "earliest":
            consumer.seek(TopicPartition(topic, 0, start_offset))
            assert read_to_end() == list(range(log_start, log_end))
    wait_for("the relay to count fetches", lambda: cluster.relay_metric(fetched) > fetched_before, 10)


def test_producers_without_idempotence_keep_their_order_while_a_relay_restarts(cluster):
    topic, assignments = "unsequenced", [[2, 1], [3, 1], [2, 3], [3, 2]]
    cluster.create_assigned_topic(topic, assignments)
    config = {
        **librdkafka_config(cluster, topic),
        "enable.idempotence": False,
        "retries": 0,
        "max.in.flight.requests.per.connection": 1,
        "topic.metadata.refresh.interval.ms": 100,
    }
    producers = {acks: Producer({**config, "acks": acks}) for acks in ("1", "all")}
    # The number and the offset of each acknowledged record.
    acknowledged = {(acks, partition): [] for acks in producers for partition in range(len(assignments))}
    numbers = itertools.count()

    def on_delivery(records, error, message):
        if not error:
            records.append((int(message.value()), message.offset()))

    def send():
        for (acks, partition), records in acknowledged.items():
            report = functools.partial(on_delivery, records)
            producers[acks].produce(topic, value_of(next(numbers)), partition=partition, on_delivery=report)
            producers[acks].poll(0.001)

    def wait_for_progress():
        goals = [(records, len(records) + 200) for records in acknowledged.values()]
        wait_for("acknowledgements", lambda: all(len(records) >= goal for records, goal in goals), TIMEOUT)

    with contextlib.ExitStack() as resources:
        Loop(resources, send)
        wait_for_progress()
        cluster.stop_node(1)
        wait_for_progress()
        cluster.restart(1)
        wait_for_progress()
    for producer in producers.values():
        assert producer.flush(TIMEOUT) == 0
    for (acks, partition), records in acknowledged.items():
        offsets = [offset for _, offset in sorted(records)]
        assert offsets == sorted(offsets), f"partition {partition}, acks={acks}"


class Sequence:
    """Checks that the numbers of each partition arrive as 0, 1, 2 and so on, which excludes loss and duplicates too."""

    def __init__(self, description):
        self.description = description
        self.counts = [0] * PARTITIONS
        self.error = None
        self.reset_longest_pause()

    def add(self, partition, number):
        if number != self.counts[partition] and not self.error:
            self.error = f"{self.description} {number} instead of {self.counts[partition]} in partition {partition}"
        self.counts[partition] += 1
        now = time.monotonic()
        self._longest_pause = max(self._longest_pause, now - self._last_times[partition])
        self._last_times[partition] = now

    def reset_longest_pause(self):
        self._last_times = [time.monotonic()] * PARTITIONS
        self._longest_pause = 0.0

    def longest_pause(self):
        return max(self._longest_pause, time.monotonic() - min(self._last_times))


class Acknowledgements(Sequence):
    """Checks that each number is acknowledged once.

    Their order says nothing about the log. If a leader appends a batch but responds with an error, the next batch can
    be acknowledged before the retry.
    """

    def __init__(self, description):
        super().__init__(description)
        self._early = [set() for _ in range(PARTITIONS)]

    def add(self, partition, number):
        early = self._early[partition]
        if number < self.counts[partition] or number in early:
            self.error = f"{self.description} {number} twice in partition {partition}"
        early.add(number)
        while (next_number := self.counts[partition]) in early:
            early.remove(next_number)
            super().add(partition, next_number)


class Loop(BackgroundTask):
    def __init__(self, resources, step):
        self.step = step
        super().__init__(resources)


class Workload:
    """A producer that sends numbers to each partition of the topic `name`, and a consumer that reads them."""

    value_bytes = VALUE_BYTES

    def __init__(self, cluster, name):
        self.name = name
        self.acknowledged = Acknowledgements(f"{name} acknowledged")
        self.consumed = Sequence(f"{name} consumed")
        self.resources = cluster.sandbox.enter(contextlib.ExitStack())
        self.topics = self.topic_names()
        for topic in self.topics:
            cluster.create_assigned_topic(topic, ASSIGNMENTS)

    def topic_names(self):
        return [self.name]

    def assert_healthy(self):
        assert not self.acknowledged.error
        assert not self.consumed.error

    def finish_producing(self):
        """Stops the producer once all its records are acknowledged."""
        raise NotImplementedError


class ProcessWorkload(Workload):
    """Runs java/NumberedRecords.java or go/numberedrecords."""

    def __init__(self, cluster, name, command):
        super().__init__(cluster, name)
        self.has_finished = threading.Event()
        self.process = cluster.sandbox.spawn(name, command, JAVA_VARIABLES, subprocess.PIPE)
        self.resources.callback(self.process.kill)
        threading.Thread(target=self._read_output, daemon=True).start()

    def _read_output(self):
        sequences = {b"acknowledged": self.acknowledged, b"consumed": self.consumed}
        with self.process.popen.stdout as output:
            for event, *fields in map(bytes.split, output):
                if event == b"finished":
                    self.has_finished.set()
                else:
                    sequences[event].add(*map(int, fields))

    def assert_healthy(self):
        self.process.assert_running()
        super().assert_healthy()

    def finish_producing(self):
        self.process.popen.stdin.write(b"\n")
        self.process.popen.stdin.flush()
        assert self.has_finished.wait(TIMEOUT), f"{self.name} did not finish"


def java_config(cluster, name):
    return {
        "bootstrap.servers": cluster.bootstrap,
        "client.id": client_id(name),
        "metadata.max.age.ms": METADATA_MAX_AGE_MS,
    }


def start_java(cluster, name, config):
    config = {**java_config(cluster, name), "group.id": name, "auto.offset.reset": "earliest", **config}
    args = [name, PARTITIONS, VALUE_BYTES, INTERVAL_MS, *(f"{key}={value}" for key, value in config.items())]
    return ProcessWorkload(cluster, name, [*JAVA, JAVA_DIR / "NumberedRecords.java", *args])


def start_franz_go(cluster, name):
    program = cluster.sandbox.path / "numberedrecords"
    build = ["go", "build", "-o", program, "./numberedrecords"]
    subprocess.run(build, cwd=REPOSITORY / "tools/system-tests/go", env=child_environment(), check=True)
    options = {
        "bootstrap": cluster.bootstrap,
        "client-id": client_id(name),
        "topic": name,
        "partitions": PARTITIONS,
        "value-bytes": VALUE_BYTES,
        "interval": f"{INTERVAL_MS}ms",
        "metadata-max-age": f"{METADATA_MAX_AGE_MS}ms",
    }
    return ProcessWorkload(cluster, name, [program, *(f"-{key}={value}" for key, value in options.items())])


class ThreadWorkload(Workload):
    """Runs Python clients, which a subclass creates before it calls `start`."""

    def start(self):
        self.sent = 0
        self.errors = []
        self.producing = Loop(self.resources, self._send_to_all_partitions)
        self.consuming = Loop(self.resources, self.poll)

    def _send_to_all_partitions(self):
        for partition in range(PARTITIONS):
            self.send(partition, self.sent)
        self.sent += 1
        time.sleep(INTERVAL_MS / 1000)

    def assert_healthy(self):
        self.producing.raise_if_failed()
        self.consuming.raise_if_failed()
        assert not self.errors[:3], self.name
        super().assert_healthy()

    def finish_producing(self):
        self.producing.stop()
        self.producer.flush(TIMEOUT)
        assert self.acknowledged.counts == [self.sent] * PARTITIONS, self.name


class Librdkafka(ThreadWorkload):
    def __init__(self, cluster, name, client_name=None):
        super().__init__(cluster, name)
        config = {
            **librdkafka_config(cluster, client_name or name),
            "topic.metadata.refresh.interval.ms": METADATA_MAX_AGE_MS,
            "logger": logging.getLogger(name),
        }
        self.producer = Producer({**config, "enable.idempotence": True})
        self.resources.callback(self._discard_producer)
        self.consumer = Consumer(
            {**config, "group.id": f"{name}-reader", "auto.offset.reset": "error", "isolation.level": "read_committed"}
        )
        self.resources.callback(close_consumer, self.consumer)
        self.consumer.assign([TopicPartition(self.topics[-1], partition, 0) for partition in range(PARTITIONS)])
        self.start()

    def _discard_producer(self):
        self.producer.purge()
        self.producer = None

    def encode(self, partition, number):
        return value_of(number)

    def decode(self, message):
        return message.partition(), int(message.value())

    def send(self, partition, number):
        def on_delivery(error, _message):
            if error:
                self.errors.append(error)
            else:
                self.acknowledged.add(partition, number)

        self.producer.produce(
            self.topics[0], self.encode(partition, number), partition=partition, on_delivery=on_delivery
        )
        self.producer.poll(0)

    def poll(self):
        for message in self.consumer.consume(1_000, timeout=0.1):
            if message.error():
                raise KafkaException(message.error())
            self.consumed.add(*self.decode(message))


class Streams(Librdkafka):
    """Counts words with `exactly_once_v2`. Each input partition repeats one word, so each count is a sequence."""

    value_bytes = 1
    # The default partitioner maps each word to the partition with its index.
    words = ["a", "d", "c", "f"]

    def __init__(self, cluster, name):
        # The checks of cross-zone traffic must see the producer of Kafka Streams, not the one that feeds it.
        super().__init__(cluster, name, client_name=f"{name}-driver")
        config = {
            **java_config(cluster, name),
            "application.id": name,
            "processing.guarantee": "exactly_once_v2",
            "commit.interval.ms": 500,
            # Without a cache, every word causes an update.
            "statestore.cache.max.bytes": 0,
            "state.dir": cluster.sandbox.path / name,
        }
        args = [f"{key}={value}" for key, value in config.items()]
        variables = {"ROCKSDB_SHAREDLIB_DIR": str(cluster.sandbox.path)}
        self.application = spawn_java(cluster.sandbox, JAVA_DIR / "StreamsCounts.java", *args, variables=variables)
        self.resources.callback(self.application.kill)

    def topic_names(self):
        return ["lines", "window-counts", "word-counts"]

    def encode(self, partition, number):
        return self.words[partition]

    def decode(self, message):
        return self.words.index(message.key().decode()), int(message.value()) - 1

    def assert_healthy(self):
        self.application.assert_running()
        super().assert_healthy()


class KafkaPython(ThreadWorkload):
    def __init__(self, cluster, name, **config):
        super().__init__(cluster, name)
        config |= {
            "bootstrap_servers": cluster.bootstrap.split(","),
            "client_id": client_id(name),
            "metadata_max_age_ms": METADATA_MAX_AGE_MS,
        }
        self.producer = kafka.KafkaProducer(acks="all", enable_idempotence=True, **config)
        self.resources.callback(self.producer.close, timeout=5)
        self.consumer = kafka.KafkaConsumer(auto_offset_reset="earliest", **config)
        self.resources.callback(self.consumer.close)
        self.consumer.assign([kafka.TopicPartition(name, partition) for partition in range(PARTITIONS)])
        self.start()

    def send(self, partition, number):
        future = self.producer.send(self.name, value_of(number), partition=partition)
        future.add_callback(lambda _: self.acknowledged.add(partition, number))
        future.add_errback(self.errors.append)

    def poll(self):
        for messages in self.consumer.poll(timeout_ms=200).values():
            for message in messages:
                self.consumed.add(message.partition, int(bytes(message.value)))


class Clients:
    """The workloads of all client libraries."""

    def __init__(self, cluster):
        require_kafka_jars()
        require_program("go", "install Go 1.26 or later")
        self.cluster = cluster
        transactional = {"transactional.id": "numbers", "isolation.level": "read_committed"}
        self.workloads = [
            start_franz_go(cluster, "franz-go"),
            Streams(cluster, "streams"),
            start_java(cluster, "java-idempotent", {"enable.idempotence": "true"}),
            start_java(cluster, "java-transactional", transactional),
            Librdkafka(cluster, "librdkafka"),
            KafkaPython(cluster, "kafka-python"),
            # This consumer uses Fetch version 10, which a follower serves only as a relay.
            KafkaPython(cluster, "kafka-python-old", api_version=(2, 1)),
        ]
        self.topics = [topic for workload in self.workloads for topic in workload.topics]

    def wait_until_consumed(self, extra_records, timeout=TIMEOUT):
        """Waits until each consumer has got all records that are acknowledged now, and `extra_records` more."""
        goals = [max(workload.acknowledged.counts) + extra_records for workload in self.workloads]
        deadline = time.monotonic() + timeout
        while True:
            for workload in self.workloads:
                workload.assert_healthy()
            behind = [
                f"{workload.name} has acknowledged {workload.acknowledged.counts} "
                f"and consumed {workload.consumed.counts} of {goal}"
                for workload, goal in zip(self.workloads, goals)
                if min(workload.consumed.counts) < goal
            ]
            if not behind:
                return
            assert time.monotonic() < deadline, "\n".join(behind)
            time.sleep(0.1)

    def wait_for_progress(self):
        self.wait_until_consumed(PROGRESS_RECORDS)

    def _cross_zone_bytes(self):
        """Returns the bytes that each workload's producers have sent to brokers in other zones, by workload name."""
        samples = [
            (series, value)
            for node in self.cluster.running_brokers()
            for series, value in self.cluster.metrics(node).items()
            if series.startswith("sakia_client_cross_zone_bytes_total{") and 'cause="produce"' in series
        ]
        return {
            workload.name: sum(value for series, value in samples if f'client_id="{workload.name},' in series)
            for workload in self.workloads
        }

    def _observe(self, metric):
        """Lets all clients progress. Returns the growth of a metric of the relays, and who produced across zones."""
        before, crossed_before = self.cluster.relay_metric(metric), self._cross_zone_bytes()
        self.wait_for_progress()
        crossing = {name for name, crossed in self._cross_zone_bytes().items() if crossed > crossed_before[name]}
        return self.cluster.relay_metric(metric) - before, crossing

    def wait_until_relayed(self, metric=RELAYED_BYTES):
        """Waits for a period in which all producers use only brokers in their zone, which count them in `metric`."""
        # At least two partitions of each topic have their leaders in other zones.
        expected = 2 * PROGRESS_RECORDS * sum(workload.value_bytes for workload in self.workloads)
        deadline = time.monotonic() + TIMEOUT
        while True:
            growth, crossing = self._observe(metric)
            if not crossing and growth >= expected:
                break
            assert time.monotonic() < deadline, f"{metric} grew by {growth}, and {crossing} produced across zones"
        assert self.cluster.relay_metric('sakia_relay_sessions{role="relay"}') > 0

    def wait_until_direct(self):
        """Waits for a period in which all producers use the true leaders."""
        names = {workload.name for workload in self.workloads}
        wait_for("all producers to use the true leaders", lambda: self._observe(RELAYED_BYTES) == (0, names), TIMEOUT)


@pytest.fixture(scope="module")
def running_clients(cluster):
    clients = Clients(cluster)
    clients.wait_until_consumed(1, START_TIMEOUT)
    yield clients
    # The sandbox would kill the restarted brokers before the clients, which then could not close.
    for workload in clients.workloads:
        workload.resources.close()


@pytest.fixture
def clients(running_clients):
    """The running clients. Each test leaves them on their relays. `-rP` shows their longest pauses during the test."""
    sequences = [it for workload in running_clients.workloads for it in (workload.acknowledged, workload.consumed)]
    for sequence in sequences:
        sequence.reset_longest_pause()
    yield running_clients
    for sequence in sequences:
        print(f"{sequence.description} {sequence.counts}, longest pause {sequence.longest_pause():.1f} s")


def test_all_clients_produce_through_relays(cluster, clients):
    before = {node: cluster.metric(RELAYED_BYTES, [node]) for node in RELAYS}
    clients.wait_until_relayed()
    for node in RELAYS:
        assert cluster.metric(RELAYED_BYTES, [node]) > before[node]
    for node in (2, 3):
        assert cluster.metric('sakia_relay_sessions{role="leader"}', [node]) > 0


def test_killed_relay_is_replaced_by_other_broker_in_zone_and_then_by_true_leaders(cluster, clients):
    cluster.kill(1)
    clients.wait_until_relayed()
    cluster.kill(4)
    clients.wait_until_direct()
    cluster.restart(*RELAYS)
    clients.wait_until_relayed()


def test_relays_follow_leader_change_after_leader_is_killed(cluster, clients):
    # Partition 0 fails over to its relay, and partition 1 to a third zone. Both return after the restart.
    cluster.kill(2)
    clients.wait_until_relayed()
    cluster.restart(2)
    clients.wait_until_relayed()


def test_relays_send_directly_while_bucket_is_down(cluster, clients):
    cluster.buckets[None].kill()
    clients.wait_until_relayed(FALLBACK_BYTES)
    cluster.start_bucket()
    clients.wait_until_relayed()


def test_relays_follow_reassignment(cluster, clients):
    partitions = [{"index": index, "replicas": replicas} for index, replicas in enumerate(REASSIGNMENTS)]
    moves = [{"name": topic, "partitions": partitions} for topic in clients.topics]
    with cluster.connect(2) as client:
        results = client.call("AlterPartitionReassignments", 0, topics=moves)["topics"]
    assert [entry["error"] for topic in results for entry in topic["partitions"]] == [0] * len(moves) * PARTITIONS
    for topic in clients.topics:
        wait_for(f"{topic} to be reassigned", lambda: cluster.replicas(topic) == REASSIGNMENTS, TIMEOUT)
    clients.wait_until_relayed()


def test_clients_follow_changes_of_setting(cluster, clients):
    cluster.admin("config", "alter", "--cluster", f"{SETTING}=false")
    clients.wait_until_direct()
    # The topics that Kafka Streams has created need the override too.
    topics = clients.topics + [topic for topic in cluster.topics() if topic.startswith("streams-")]
    configs = [{"name": SETTING, "operation": 0, "value": "true"}]
    resources = [{"type": TOPIC_RESOURCE, "name": topic, "configs": configs} for topic in topics]
    with cluster.connect(2) as client:
        results = client.call("IncrementalAlterConfigs", 1, resources=resources)["results"]
    assert [result["error"] for result in results] == [0] * len(topics)
    clients.wait_until_relayed()


def test_every_acknowledged_record_is_consumed_once_and_in_order(clients):
    clients.wait_until_relayed()
    for workload in clients.workloads:
        workload.finish_producing()
    clients.wait_until_consumed(0)
    for workload in clients.workloads:
        assert workload.consumed.counts == workload.acknowledged.counts, workload.name
