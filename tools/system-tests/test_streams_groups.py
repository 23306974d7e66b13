"""What a member of a streams group (KIP-1071) can make the broker do. test_app_streams.py runs Kafka Streams itself."""

import pytest

from differential.areas.streams_groups import HEARTBEAT, join_request
from differential.session import Session, has_no_errors
from support.restore import TwoBrokerCluster
from support.wait import wait_for

pytestmark = pytest.mark.full


def test_topology_cannot_choose_the_configs_of_an_internal_topic(sandbox):
    cluster = TwoBrokerCluster(sandbox).start_all()
    cluster.create_topic("input", 3)
    session = Session(cluster.address(1), prefix="unused-")
    found = session.prepare("FindCoordinator", 3, {"key": "application"}, until=has_no_errors)
    changelogs = [
        {"name": name, "topic_configs": [{"key": "retention.ms", "value": "1234"}]}
        for name in ("changelog", "__remote_log_metadata")
    ]
    join = join_request("application", "input", state_changelog_topics=changelogs)
    Session(cluster.address(found["node_id"]), prefix="unused-").prepare(HEARTBEAT, 1, join, until=has_no_errors)
    wait_for("the changelog", lambda: "changelog" in cluster.topics(), 30)

    def retention(topic):
        resource = {"resource_type": 2, "resource_name": topic, "configuration_keys": ["retention.ms"]}
        described = session.prepare("DescribeConfigs", 4, {"resources": [resource]}, until=has_no_errors)
        return described["results"][0]["configs"][0]["value"]

    assert (retention("changelog"), retention("__remote_log_metadata")) == ("1234", "-1")
