"""The APIs of the transaction coordinator, in both versions of the transaction protocol (KIP-890)."""

from differential.areas.producers import PRODUCE_V2, Producer
from differential.normalize import listing, masked, unordered
from differential.registry import Area
from differential.session import has_no_errors
from differential.variations import I32_MAX

area = Area()

unordered("AddPartitionsToTxn", "results_by_transaction", "results_by_transaction.topic_results")
unordered("AddPartitionsToTxn", "results_by_transaction.topic_results.results_by_partition")
unordered("AddPartitionsToTxn", "results_by_topic_v3_and_below", "results_by_topic_v3_and_below.results_by_partition")
unordered("DescribeTransactions", "transaction_states.topics", "transaction_states.topics.partitions")
masked("DescribeTransactions", "transaction_states.transaction_start_time_ms")
listing("ListTransactions", "transaction_states")
unordered("ListTransactions", "transaction_states", "unknown_state_filters")

area.deliberate("end-txn-after-old-protocol", "EndTxn", "error_code", r"ed in V1, previous epoch.*\(v5\)", sakia=90)
area.deliberate("commit-after-timeout", "EndTxn", "error_code", r"times_out: commit \(v5\)", kafka=48, sakia=90)

TIMEOUT_MS, MAX_TIMEOUT_MS = 60_000, 900_000
PROTOCOLS = {"V1": PRODUCE_V2 - 1, "V2": PRODUCE_V2}
EPOCH_DELTAS = {"previous epoch": -1, "current epoch": 0, "next epoch": 1}


def identity(producer, epoch_delta=0):
    epoch = producer.epoch + epoch_delta
    return {"transactional_id": producer.transactional_id, "producer_id": producer.id, "producer_epoch": epoch}


def reinitialize(producer, **fields):
    request = {"transactional_id": producer.transactional_id, "transaction_timeout_ms": TIMEOUT_MS, **fields}
    producer.epoch = producer.session.prepare("InitProducerId", 4, request, until=has_no_errors)["producer_epoch"]


def begin(producer):
    if producer.version < PRODUCE_V2:
        producer.add_partition()
    producer.write(0)


def ongoing(session, topic, protocol="V2"):
    producer = Producer(session, topic, PROTOCOLS[protocol])
    begin(producer)
    return producer


# The steps that lead from a new transactional ID to each state.
HISTORIES = {
    "new": [],
    "replaced": [reinitialize],
    "bumped": [lambda producer: reinitialize(producer, **identity(producer))],
    "ongoing": [reinitialize, begin],
    "committed": [reinitialize, begin, lambda producer: producer.end(committed=True)],
    "aborted": [reinitialize, begin, lambda producer: producer.end(committed=False)],
    "replaced while ongoing": [begin, reinitialize],
}


def in_each_state(session, topic, protocols=PROTOCOLS):
    """Yields a label, a new producer in one of the states, and a change of its epoch, for all combinations."""
    for state, history in HISTORIES.items():
        for protocol in protocols if begin in history else ["V2"]:
            for epoch, delta in EPOCH_DELTAS.items():
                producer = Producer(session, topic, PROTOCOLS[protocol])
                for step in history:
                    step(producer)
                yield f"{state} in {protocol}, {epoch}", producer, delta


def describe(session, label, transactional_id):
    """Compares the state of a transactional ID once no markers are in flight."""
    session.call(
        f"{label}, afterwards",
        "DescribeTransactions",
        0,
        {"transactional_ids": [transactional_id]},
        until=lambda response: not response["transaction_states"][0]["transaction_state"].startswith("Prepare"),
    )


def describe_afterwards(session):
    def after(label, request, _):
        transactional_id = request.get("transactional_id") or request.get("v3_and_below_transactional_id")
        if transactional_id and transactional_id.startswith(session.prefix):
            describe(session, label, transactional_id)

    return after


@area.scenario("InitProducerId")
def init_producer_id(session, version):
    # A blank ID is valid, so its state would carry over to the next run.
    values = {
        "transactional_id": {"null": None, "empty": "", "long": lambda _, name: name.ljust(1000, "x")},
        "transaction_timeout_ms": [-1, 0, 1, MAX_TIMEOUT_MS, MAX_TIMEOUT_MS + 1, I32_MAX],
    }
    session.vary("idempotent", "InitProducerId", version, {"transaction_timeout_ms": TIMEOUT_MS}, values)
    topic = session.topic()
    for label, fields in {
        "new ID": lambda: {"transactional_id": session.name("txn")},
        "new ID with a producer": lambda: {"transactional_id": session.name(), "producer_id": 0, "producer_epoch": 7},
        "known ID": lambda: identity(Producer(session, topic)),
    }.items():
        base = lambda: {**fields(), "transaction_timeout_ms": TIMEOUT_MS}  # noqa: E731
        session.vary(label, "InitProducerId", version, base, values, describe_afterwards(session))


@area.scenario("InitProducerId", first=3)
def init_producer_id_in_each_state(session, version):
    for label, producer, delta in in_each_state(session, session.topic()):
        request = {**identity(producer, delta), "transaction_timeout_ms": TIMEOUT_MS}
        for attempt in (label, f"{label}, retried"):
            session.call(attempt, "InitProducerId", version, request)
            describe(session, attempt, producer.transactional_id)


def add_partitions_request(producer, epoch_delta=0, partitions=(1,), verify_only=False):
    fields = {**identity(producer, epoch_delta), "topics": [{"name": producer.topic.name, "partitions": [*partitions]}]}
    old_fields = {f"v3_and_below_{name}": value for name, value in fields.items()}
    return {"transactions": [{**fields, "verify_only": verify_only}], **old_fields}


@area.scenario("AddPartitionsToTxn")
def add_partitions(session, version):
    topic = session.topic(3)
    base = lambda: add_partitions_request(Producer(session, topic), partitions=(1, 2))  # noqa: E731
    # Kafka never responds to a request without transactions, and races with itself if one is repeated.
    values = {"transactions": [None]}
    session.vary("two partitions", "AddPartitionsToTxn", version, base, values, describe_afterwards(session))
    for label, producer, delta in in_each_state(session, topic):
        session.call(label, "AddPartitionsToTxn", version, add_partitions_request(producer, delta))
        describe(session, label, producer.transactional_id)
    request = add_partitions_request(Producer(session, topic._replace(name="__consumer_offsets")))
    session.call("internal topic", "AddPartitionsToTxn", version, request)


@area.scenario("AddPartitionsToTxn", first=4)
def verify_partitions(session, version):
    topic = session.topic(3)
    for label, producer, delta in in_each_state(session, topic):
        request = add_partitions_request(producer, delta, partitions=(0, 1), verify_only=True)
        session.call(label, "AddPartitionsToTxn", version, request)
    first, second = (add_partitions_request(ongoing(session, topic), verify_only=only) for only in (True, False))
    request = {"transactions": first["transactions"] + second["transactions"]}
    session.call("two transactions", "AddPartitionsToTxn", version, request)


@area.scenario("AddOffsetsToTxn")
def add_offsets(session, version):
    topic, group_id = session.topic(), session.name("group")
    base = lambda: {**identity(Producer(session, topic)), "group_id": group_id}  # noqa: E731
    session.vary("new producer", "AddOffsetsToTxn", version, base, after=describe_afterwards(session))
    for label, producer, delta in in_each_state(session, topic, ["V1"]):
        session.call(label, "AddOffsetsToTxn", version, {**identity(producer, delta), "group_id": group_id})
        describe(session, label, producer.transactional_id)


@area.scenario("EndTxn")
def end_txn(session, version):
    topic = session.topic()
    base = lambda: identity(ongoing(session, topic, "V2" if version >= 5 else "V1"))  # noqa: E731
    session.vary("abort", "EndTxn", version, base, after=describe_afterwards(session))


# These versions are the last before PRODUCER_FENCED, the last of protocol V1 and the first of V2.
@area.scenario("EndTxn", first=1, last=1)
@area.scenario("EndTxn", first=4)
def end_txn_in_each_state(session, version):
    topic = session.topic()
    for result, committed in {"commit": True, "abort": False}.items():
        for label, producer, delta in in_each_state(session, topic):
            request = {**identity(producer, delta), "committed": committed}
            for attempt in (f"{result}, {label}", f"{result}, {label}, retried"):
                session.call(attempt, "EndTxn", version, request)
                describe(session, attempt, producer.transactional_id)


@area.scenario("EndTxn", first=4)
def transaction_times_out(session, version):
    topic = session.topic()
    attempts = {
        "commit": lambda producer: ("EndTxn", version, {**identity(producer), "committed": True}),
        "abort": lambda producer: ("EndTxn", version, identity(producer)),
        "add": lambda producer: ("AddPartitionsToTxn", version - 1, add_partitions_request(producer, partitions=[0])),
        "produce": lambda producer: ("Produce", producer.version, producer.request(producer.batch(0))),
        "bump": lambda producer: ("InitProducerId", 5, {**identity(producer), "transaction_timeout_ms": TIMEOUT_MS}),
    }
    producers = {label: Producer(session, topic, PROTOCOLS["V2" if version >= 5 else "V1"]) for label in attempts}
    for producer in producers.values():
        reinitialize(producer, transaction_timeout_ms=1)
        session.prepare("AddPartitionsToTxn", version - 1, add_partitions_request(producer, partitions=[0]))
    for label, producer in producers.items():
        session.call(
            f"timed out before {label}",
            "DescribeTransactions",
            0,
            {"transactional_ids": [producer.transactional_id]},
            until=lambda response: response["transaction_states"][0]["transaction_state"] == "CompleteAbort",
        )
        session.call(label, *attempts[label](producer))


@area.scenario("DescribeTransactions")
def describe_transactions(session, version):
    producer = ongoing(session, session.topic())
    session.vary("ongoing", "DescribeTransactions", version, {"transactional_ids": [producer.transactional_id]})


@area.scenario("ListTransactions")
def list_transactions(session, version):
    topic = session.topic()
    empty, first, committed = Producer(session, topic), ongoing(session, topic), ongoing(session, topic)
    committed.end(committed=True)
    request = {"state_filters": ["Ongoing", "Empty"], "producer_id_filters": [first.id, empty.id, committed.id]}
    values = {"producer_id_filters": {"unknown": I32_MAX, "negative": -1}, "duration_filter": [-2, 3_600_000]}
    session.vary("filtered", "ListTransactions", version, request, values)
    session.call("all", "ListTransactions", version, {})
    for state in ("CompleteCommit", "ongoing", "Dead", "PrepareEpochFence", "Unknown"):
        session.call(f"state {state}", "ListTransactions", version, {"state_filters": [state]})
    for pattern in (".*txn2", "txn2", ".*txn[23]$", "(?i).*TXN2", "(", "a{2,1}") if version >= 2 else ():
        session.call(f"pattern {pattern}", "ListTransactions", version, {"transactional_id_pattern": pattern})
