"""An exactly-once application, which copies records between topics as a member of a consumer group."""

import random

from confluent_kafka import Consumer, KafkaError, KafkaException, Producer, TopicPartition

from support.confluent import close_consumer, run_abandonable
from support.workload import BackgroundTask

MAX_RECORDS_PER_TRANSACTION = 1_000
ABORT_PROBABILITY = 0.05
# How long one attempt of a transactional call may take, in seconds.
CALL_TIMEOUT = 5
# After this many seconds, a call that has ignored its timeout is abandoned together with its producer.
STUCK_CALL_TIMEOUT = 20


def abandon_if_stuck(call):
    """Returns a variant of `call` that raises a fatal error if it takes longer than STUCK_CALL_TIMEOUT."""

    def bounded(*args):
        outcome = run_abandonable(lambda: call(*args), STUCK_CALL_TIMEOUT)
        if not outcome.done():
            raise KafkaException(KafkaError(KafkaError._TIMED_OUT, f"{call.__name__} is stuck", fatal=True))
        return outcome.result()

    return bounded


class ExactlyOnceCopier(BackgroundTask):
    """Copies each record of `source` to the same partition of `target`, and commits as often as it can.

    It aborts some transactions on purpose and then copies their records again. After a fatal error it restarts.
    """

    def __init__(self, cluster, source, target, protocol, number):
        self.name = f"{protocol}-copier-{number}"
        self.commits = 0
        self._source, self._target = source, target
        self._rng = random.Random(f"{cluster.sandbox.seed} {self.name}")
        common = {
            "bootstrap.servers": cluster.bootstrap,
            "client.id": self.name,
            "reconnect.backoff.max.ms": 500,
            "log_level": 2,
        }
        self._producer_config = {
            **common,
            "transactional.id": self.name,
            "transaction.timeout.ms": 30_000,
            "linger.ms": 0,
            # After the group coordinator was fenced, librdkafka looks for its successor only when a connection opens
            # or closes (https://github.com/confluentinc/librdkafka/issues/5511).
            "connections.max.idle.ms": 5_000,
        }
        self._consumer_config = {
            **common,
            "group.id": f"copy-{source}",
            "group.protocol": protocol,
            "enable.auto.commit": False,
            "auto.offset.reset": "earliest",
            "isolation.level": "read_committed",
            **({"session.timeout.ms": 10_000} if protocol == "classic" else {}),
        }
        self._producer = self._consumer = None
        self._messages = []
        super().__init__(cluster.sandbox)

    def step(self):
        try:
            if self._consumer is None:
                self._start()
            self._poll()
            if self._messages:
                self._copy()
        except KafkaException as error:
            print(f"{self.name} restarts after {error}")
            self.release()
            self.stopping.wait(0.5)

    def release(self):
        if self._consumer is not None:
            close_consumer(self._consumer)
        self._producer = self._consumer = None

    def _start(self):
        self._producer = Producer(self._producer_config)
        self._retry(self._producer.init_transactions)
        self._consumer = Consumer(self._consumer_config)
        self._consumer.subscribe([self._source], on_revoke=self._on_revoke)

    def _on_revoke(self, _consumer, partitions):
        revoked = {partition.partition for partition in partitions}
        self._messages = [message for message in self._messages if message.partition() not in revoked]

    def _poll(self):
        self._messages = []
        while len(self._messages) < MAX_RECORDS_PER_TRANSACTION:
            message = self._consumer.poll(0 if self._messages else 0.1)
            if message is None:
                return
            if message.error():
                raise KafkaException(message.error())
            self._messages.append(message)

    def _copy(self):
        producer, consumer = self._producer, self._consumer
        ends = {message.partition(): message.offset() + 1 for message in self._messages}
        offsets = [TopicPartition(self._source, partition, end) for partition, end in ends.items()]
        producer.begin_transaction()
        try:
            for message in self._messages:
                producer.produce(self._target, message.value(), partition=message.partition())
            # librdkafka can wait forever for the group coordinator, whatever the timeout
            # (https://github.com/confluentinc/librdkafka/issues/5456).
            send_offsets = abandon_if_stuck(producer.send_offsets_to_transaction)
            self._retry(send_offsets, offsets, consumer.consumer_group_metadata())
            if self._rng.random() >= ABORT_PROBABILITY:
                self._retry(producer.commit_transaction)
                self.commits += 1
                return
        except KafkaException as error:
            if not error.args[0].txn_requires_abort():
                raise
        self._retry(producer.abort_transaction)
        starts = {message.partition(): message.offset() for message in reversed(self._messages)}
        for partition, start in starts.items():
            consumer.seek(TopicPartition(self._source, partition, start))

    def _retry(self, call, *args):
        while True:
            try:
                return call(*args, CALL_TIMEOUT)
            except KafkaException as error:
                if not error.args[0].retriable() or self.stopping.is_set():
                    raise
