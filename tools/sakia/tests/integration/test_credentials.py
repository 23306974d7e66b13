"""Object store credentials from an AWS profile file."""

import pytest

from support import confluent
from support.cluster import CREDENTIALS, EmbeddedBucketCluster
from support.wait import wait_for

pytestmark = pytest.mark.slow

TOPIC = "credentials"


def test_brokers_report_wrong_credentials_and_reload_the_profile(sandbox):
    cluster = EmbeddedBucketCluster(sandbox)
    cluster.set_credentials(CREDENTIALS[0], "an-old-secret")
    cluster.start_all()
    wait_for("the error to be logged", lambda: "SignatureDoesNotMatch" in cluster.log(1), 30)
    confluent.create_topic(cluster, TOPIC)
    confluent.produce(cluster, TOPIC, 2_000)
    assert cluster.metric("sakia_wal_objects_total") == 0

    def uploads_succeed():
        confluent.produce(cluster, TOPIC, 100)
        return cluster.metric("sakia_wal_objects_total") > 0

    cluster.set_credentials(*CREDENTIALS)
    wait_for("the brokers to use the new credentials", uploads_succeed, 90)
    cluster.stop()
