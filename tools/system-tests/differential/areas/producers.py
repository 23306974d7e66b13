"""Transactions on a partition: transactional batches, markers, producer state and read_committed fetches."""

from differential.normalize import masked, unordered
from differential.registry import Area
from differential.session import START_MS, has_no_errors
from support.protocol import batches

area = Area()

unordered("WriteTxnMarkers", "markers", "markers.topics", "markers.topics.partitions")
unordered("DescribeProducers", "topics.partitions.active_producers")
masked("DescribeProducers", "topics.partitions.active_producers.last_timestamp")

area.deliberate(
    "negative-marker-field",
    "WriteTxnMarkers",
    "markers.topics.partitions.error_code",
    case="(producer_id|producer_epoch)=-2|transaction_version=-1",
)
area.deliberate(
    "duplicate-of-ended-transaction",
    "Produce",
    "responses.partition_responses.error_code",
    case="next transaction at sequence 0",
    kafka=0,
    sakia=45,
)

# The first version of Produce that adds its partitions to the transaction.
PRODUCE_V2 = 12


class Producer:
    """A transactional producer of one topic that uses the protocol of a Produce version."""

    def __init__(self, session, topic, produce_version=PRODUCE_V2):
        self.session, self.topic, self.version = session, topic, produce_version
        self.transactional_id = session.name("txn")
        request = {"transactional_id": self.transactional_id, "transaction_timeout_ms": 60_000}
        response = session.prepare("InitProducerId", 4, request, until=has_no_errors)
        self.id, self.epoch = response["producer_id"], response["producer_epoch"]

    def batch(self, sequence, **fields):
        header = {"attributes": batches.TRANSACTIONAL, "producer": self.id, "epoch": self.epoch, "sequence": sequence}
        return batches.valid_batch(1, timestamp=START_MS, **{**header, **fields})

    def request(self, *records):
        """Returns a Produce request with one batch for each of the first partitions."""
        data = [{"index": index, "records": batch} for index, batch in enumerate(records)]
        topic = {"name": self.topic.name, "topic_id": self.topic.id, "partition_data": data}
        return {"transactional_id": self.transactional_id, "acks": -1, "timeout_ms": 10_000, "topic_data": [topic]}

    def produce(self, label, *records, **fields):
        self.session.call(label, "Produce", self.version, {**self.request(*records), **fields})

    def write(self, sequence):
        self.session.prepare("Produce", self.version, self.request(self.batch(sequence)), until=has_no_errors)

    def add_partition(self):
        request = {
            "v3_and_below_transactional_id": self.transactional_id,
            "v3_and_below_producer_id": self.id,
            "v3_and_below_producer_epoch": self.epoch,
            "v3_and_below_topics": [{"name": self.topic.name, "partitions": [0]}],
        }
        self.session.prepare("AddPartitionsToTxn", 3, request, until=has_no_errors)

    def end(self, committed):
        """Ends the transaction, and waits until the coordinator has completed it."""
        ids = {"transactional_id": self.transactional_id, "producer_id": self.id, "producer_epoch": self.epoch}
        version = 5 if self.version >= PRODUCE_V2 else 4
        response = self.session.prepare("EndTxn", version, {**ids, "committed": committed}, until=has_no_errors)
        self.epoch = response["producer_epoch"] if version == 5 else self.epoch
        self.session.prepare(
            "DescribeTransactions",
            0,
            {"transactional_ids": [self.transactional_id]},
            until=lambda response: response["transaction_states"][0]["transaction_state"].startswith("Complete"),
        )

    def markers(self, **fields):
        topics = [{"name": self.topic.name, "partition_indexes": [0]}]
        marker = {"producer_id": self.id, "producer_epoch": self.epoch, "coordinator_epoch": 5, "topics": topics}
        return {"markers": [{**marker, **fields}]}


def describe(topic):
    return {"topics": [{"name": topic.name, "partition_indexes": [0]}]}


@area.scenario("Produce", first=3)
def transactional_produce(session, version):
    producer = Producer(session, session.topic(2), version)
    batch = producer.batch
    producer.produce("no transactional ID", batch(0), batches.valid_batch(timestamp=START_MS), transactional_id=None)
    producer.produce("unknown transactional ID", batch(0), transactional_id=session.name("txn"))
    producer.produce("two epochs", batch(0), batch(0, epoch=producer.epoch + 1))
    producer.produce("future epoch", batch(0, epoch=producer.epoch + 1))
    producer.produce("no transaction", batches.valid_batch(timestamp=START_MS), transactional_id="")
    if version < PRODUCE_V2:
        producer.produce("partition not added", batch(0))
        producer.add_partition()
    else:
        producer.produce("first sequence is not 0", batch(3))
    producer.produce("first batch", batch(0))
    producer.produce("duplicate", batch(0))
    producer.produce("second partition", batch(1), batch(0))
    producer.produce("gap", batch(9))
    producer.produce("idempotent batch inside the transaction", batch(2, attributes=0))
    late = batch(2)
    producer.end(committed=False)
    producer.produce("late batch", late)
    if version < PRODUCE_V2:
        producer.add_partition()
    producer.produce("next transaction at sequence 2", batch(2))
    producer.produce("next transaction at sequence 0", batch(0))
    session.call("producers", "DescribeProducers", 0, describe(producer.topic))


@area.scenario("WriteTxnMarkers")
def write_txn_markers(session, version):
    def request():
        producer = Producer(session, session.topic())
        producer.write(0)
        return producer.markers()

    # Kafka never responds if a marker repeats a partition.
    values = {"markers.topics": {"null": None, "empty": []}, "markers.topics.partition_indexes": [-1, 1]}
    session.vary("open transaction", "WriteTxnMarkers", version, request, values)
    producer = Producer(session, session.topic())
    producer.write(0)
    for label, fields in {
        "bumps the epoch": {"producer_epoch": 1, "transaction_version": 2},
        "repeated": {"producer_epoch": 1, "transaction_version": 2},
        "old producer epoch": {"producer_epoch": 0},
        "old coordinator epoch": {"producer_epoch": 1, "coordinator_epoch": 4},
    }.items():
        session.call(label, "WriteTxnMarkers", version, producer.markers(**fields))
        session.call(f"{label}: producers", "DescribeProducers", 0, describe(producer.topic))


@area.scenario("DescribeProducers")
def describe_producers(session, version):
    topic = session.topic(2)
    ended, ongoing = Producer(session, topic), Producer(session, topic)
    ended.write(0)
    ongoing.write(0)
    ended.end(committed=True)
    session.vary("two producers", "DescribeProducers", version, describe(topic))


@area.scenario("Fetch", first=12, last=12)
def read_committed(session, version):
    topic = session.topic()
    first, second = Producer(session, topic), Producer(session, topic)
    first.write(0)
    second.write(0)
    second.end(committed=False)
    first.write(1)
    first.end(committed=False)
    first.write(0)
    first.end(committed=True)
    second.write(0)
    session.produce(topic)
    for offset in range(12):
        partitions = [{"partition": 0, "fetch_offset": offset, "partition_max_bytes": 1 << 20}]
        request = {"isolation_level": 1, "topics": [{"topic": topic.name, "partitions": partitions}]}
        session.call(f"offset {offset}", "Fetch", version, request)
    for timestamp in (-1, START_MS):
        topics = [{"name": topic.name, "partitions": [{"partition_index": 0, "timestamp": timestamp}]}]
        session.call(
            f"timestamp {timestamp}", "ListOffsets", 7, {"isolation_level": 1, "topics": topics, "replica_id": -1}
        )
