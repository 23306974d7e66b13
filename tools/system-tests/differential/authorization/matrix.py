"""Starts both brokers with the users of the matrix, and sends each case as each user."""

import itertools
from concurrent.futures import ThreadPoolExecutor

from differential.authorization.cases import CONSUMER_GROUP, GROUPS, TOPICS, TRANSACTIONS
from differential.authorization.permissions import OTHER, OWN, PASSWORD, USERS, acls
from differential.compare import compare
from differential.normalize import KEY_FIELDS, entry_key
from differential.runner import Runner, SingleBrokerCluster
from differential.session import Session, has_no_errors
from support.kafka_broker import KafkaBroker

AN_HOUR_MS = 3_600_000
_ACCOUNTS = " ".join(f'user_{user}="{PASSWORD}"' for user in USERS)
# The anonymous user of the plaintext listeners sets up the resources, and is also the broker.
CONFIG = {
    "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
    "super.users": "User:ANONYMOUS",
    "listener.security.protocol.map": "PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT,USERS:SASL_PLAINTEXT",
    "sasl.enabled.mechanisms": "PLAIN",
    "listener.name.users.plain.sasl.jaas.config": (
        f"org.apache.kafka.common.security.plain.PlainLoginModule required {_ACCOUNTS};"
    ),
    "group.consumer.session.timeout.ms": AN_HOUR_MS,
    "group.consumer.max.session.timeout.ms": AN_HOUR_MS,
}
# The arrays whose entries reveal nothing about authorization, and that differ between the brokers.
IGNORED_ARRAYS = {"api_keys", "supported_features", "finalized_features", "configs", "records", "nodes", "observers"}
COMPARED_SUFFIXES = ("error_code", "authorized_operations")


class AuthorizingCluster(SingleBrokerCluster):
    def __init__(self, sandbox):
        super().__init__(sandbox)
        self.users_address = f"127.0.0.1:{self.port(1) + 2}"

    def node_config(self, node):
        config = super().node_config(node)
        if node in self.controllers:
            return config | {key: CONFIG[key] for key in ("authorizer.class.name", "super.users")}
        listeners = f"{config['listeners']},USERS://{self.users_address}"
        return config | CONFIG | {"listeners": listeners, "inter.broker.listener.name": "PLAINTEXT"}


class Resources:
    """The topics, groups, transactions and ACLs of one broker, and a session for each user."""

    def __init__(self, address, users_address):
        # Without a prefix, the session compares whole listings.
        self.admin = Session(address, prefix="")
        self.sessions = {user: self.admin.for_user(users_address, user, PASSWORD) for user in USERS}
        self._numbers = itertools.count(1)
        assert has_no_errors(self.admin.prepare("CreateAcls", 3, {"creations": acls()}))
        # A broker that knows these topics also knows the ACLs, which precede them in the metadata log.
        self.topic_ids = {name: self.admin.topic(2, name=name).id for name in TOPICS[:2]}
        self._replace_disposable_topics()
        self._create_groups()
        self._begin_transactions()

    def new_name(self, prefix):
        """Returns an unused name that sorts after the other topics with the same prefix."""
        return f"{prefix}topic-new{next(self._numbers)}"

    def _replace_disposable_topics(self):
        self.disposable = [self.admin.topic(name=self.new_name(prefix)) for prefix in (OWN, OTHER)]

    def _create_groups(self):
        topics = [{"name": name, "partitions": [{"committed_offset": 1}]} for name in TOPICS[:2]]
        for group in GROUPS[:2]:
            self.admin.prepare("OffsetCommit", 8, {"group_id": group, "topics": topics}, until=has_no_errors)
        join = {"group_id": CONSUMER_GROUP, "member_id": "member", "rebalance_timeout_ms": AN_HOUR_MS}
        join |= {"subscribed_topic_names": TOPICS[:1], "topic_partitions": []}
        self.admin.prepare("ConsumerGroupHeartbeat", 1, join, until=lambda it: it["assignment"]["topic_partitions"])

    def _begin_transactions(self):
        for transactional_id in TRANSACTIONS[:2]:
            request = {"transactional_id": transactional_id, "transaction_timeout_ms": 900_000}
            producer = self.admin.prepare("InitProducerId", 4, request, until=has_no_errors)
            fields = {name: producer[name] for name in ("producer_id", "producer_epoch")}
            topics = [{"name": name, "partitions": [1]} for name in TOPICS[:2]]
            transaction = {"transactional_id": transactional_id, "topics": topics, **fields}
            self.admin.prepare("AddPartitionsToTxn", 4, {"transactions": [transaction]}, until=has_no_errors)

    def run(self, case, version):
        """Sends a case as each user, and returns the steps by user."""
        is_listing = case.api in ("Metadata", "DescribeTopicPartitions") and "all topics" in case.label

        def view(response):
            return _outcome(_without_changing_topics(response) if is_listing else response)

        steps = {}
        for user, session in self.sessions.items():
            response = session.call(user, case.api, version, case.request(self), view=view)
            steps[user] = session.steps.pop(user)
            if case.api == "DeleteTopics" and any(entry["error_code"] == 0 for entry in response["responses"]):
                self._replace_disposable_topics()
        return steps


def _without_changing_topics(response):
    """Drops the topics that cases create or delete, because brokers learn of that asynchronously."""
    return {**response, "topics": [topic for topic in response["topics"] if "-new" not in topic["name"]]}


def _outcome(value):
    """Reduces a response to the identities of its entries, their error codes and their authorized operations."""
    if isinstance(value, list):
        return sorted(map(_outcome, value), key=entry_key)
    outcome = {}
    for name, item in value.items():
        if isinstance(item, list) and all(isinstance(entry, dict) for entry in item):
            if name not in IGNORED_ARRAYS:
                outcome[name] = _outcome(item)
        elif (name in KEY_FIELDS and name != "producer_id") or name.endswith(COMPARED_SUFFIXES):
            outcome[name] = item
    return outcome


class Matrix:
    """Apache Kafka and Sakia, each with the same resources and users."""

    def __init__(self, sandbox):
        cluster = AuthorizingCluster(sandbox).start_all()
        users_address = f"127.0.0.1:{sandbox.reserve_ports()}"
        kafka = KafkaBroker(sandbox, CONFIG, f"USERS://{users_address}")
        # The runner waits until the coordinators are loaded.
        self.advertised = Runner(kafka.address, cluster.address(1)).advertised
        self.brokers = [Resources(kafka.address, users_address), Resources(cluster.address(1), cluster.users_address)]
        self.responses = 0

    def run(self, case, version):
        """Returns the differences in one version of a case."""
        with ThreadPoolExecutor() as pool:
            kafka, sakia = pool.map(lambda broker: broker.run(case, version), self.brokers)
        self.responses += len(kafka)
        return list(compare(f"{case.api} {case.label}".strip(), kafka, sakia))
