"""Runs scenarios against Apache Kafka and Sakia."""

import itertools
import secrets
from concurrent.futures import ThreadPoolExecutor

from differential.compare import compare
from differential.schemas import APIS
from differential.session import Session, Step, has_no_errors
from support.cluster import ServerCluster
from support.kafka_broker import COORDINATOR_CONFIG

GROUP_KEY, TRANSACTION_KEY = 0, 1
# These two names belong to different partitions of an internal topic that has two.
COORDINATOR_KEYS = ("differential-0", "differential-1")


class SingleBrokerCluster(ServerCluster):
    """One Sakia broker and its controller, configured like `KafkaBroker`."""

    brokers = (1,)

    def node_config(self, node):
        return {
            **super().node_config(node),
            # Two shards, so that requests are split and their results merged.
            "shards": 2,
            "memory.budget.bytes": 1280 << 20,
            "message.max.decompressed.bytes": 256 << 20,
            "broker.session.timeout.ms": 30_000,
            **COORDINATOR_CONFIG,
        }


def advertised_versions(address):
    """Returns the range of versions of each API that a broker advertises."""
    session = Session(address, "unused-")
    ranges = {api["api_key"]: api for api in session.prepare("ApiVersions", 3, _SOFTWARE)["api_keys"]}
    session.close()
    names = {api.key: api.name for api in APIS.values()}
    return {names[key]: range(api["min_version"], api["max_version"] + 1) for key, api in ranges.items()}


_SOFTWARE = {"client_software_name": "sakia-test", "client_software_version": "1"}


class Runner:
    """Runs each scenario against both brokers at the same time."""

    def __init__(self, kafka_address, sakia_address):
        self.addresses = (kafka_address, sakia_address)
        self.advertised = advertised_versions(sakia_address)
        self.responses = 0
        # The threads outlive the scenarios, because a broker that a scenario restarts dies with its parent thread.
        self._pool = ThreadPoolExecutor()
        # The names must be new even if an earlier run has used the same Kafka broker.
        run = secrets.token_hex(3)
        self._prefixes = (f"d{run}-{number:04}-" for number in itertools.count())
        for session in self._sessions():
            self._load_coordinators(session)

    def _sessions(self):
        """Returns a new session with Kafka and one with Sakia."""
        prefix = next(self._prefixes)
        return [Session(address, prefix) for address in self.addresses]

    def _load_coordinators(self, session):
        """Creates the internal topics and waits for their coordinators, so that no scenario sees them loading."""
        for key in COORDINATOR_KEYS:
            session.prepare("FindCoordinator", 3, {"key": key, "key_type": GROUP_KEY}, until=has_no_errors)
            session.prepare("OffsetFetch", 7, {"group_id": key}, until=has_no_errors)
            # This also uses up the producer ID 0, which the variations send as an unknown one.
            request = {"transaction_timeout_ms": 60_000}
            if "EndTxn" in self.advertised:
                session.prepare("FindCoordinator", 3, {"key": key, "key_type": TRANSACTION_KEY}, until=has_no_errors)
                request["transactional_id"] = key
            session.prepare("InitProducerId", 4, request, until=has_no_errors)
        session.close()

    def run(self, scenario, version):
        """Returns the differences in one version of a scenario."""
        runs = [self._pool.submit(_record, scenario, version, session) for session in self._sessions()]
        (kafka, kafka_failure), (sakia, sakia_failure) = (run.result() for run in runs)
        if kafka_failure:
            raise kafka_failure
        name = scenario.function.__name__
        is_covered = any((step.api, step.version) == (scenario.api, version) for step in kafka.values())
        assert is_covered, f"{name} did not call {scenario.api} v{version}"
        if sakia_failure:
            # The steps before the failure usually show its cause. Those after it would all be reported as absent.
            kafka = {label: step for label, step in kafka.items() if label in sakia}
            kafka["end"] = Step(scenario.api, version, {}, "completed")
            sakia["end"] = Step(scenario.api, version, {}, f"failed: {sakia_failure!r}")
        self.responses += len(kafka)
        return list(compare(name, kafka, sakia))


def _record(scenario, version, session):
    try:
        scenario.function(session, version)
    except (AssertionError, LookupError, TypeError) as failure:
        return session.steps, failure
    finally:
        session.close()
    return session.steps, None
