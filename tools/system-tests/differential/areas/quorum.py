"""The APIs that change feature levels and voters.

Kafka's node has static voters, so only the requests that it rejects before that matters can be compared.
"""

from differential.registry import Area
from differential.variations import UNKNOWN_ID

area = Area()

area.deliberate("fixed-features", "UpdateFeatures", ".*", "disable a feature")

UPGRADE, SAFE_DOWNGRADE = 1, 2


@area.scenario("UpdateFeatures")
def update_features(session, version):
    def call(label, *updates, upgrade_type=UPGRADE, **fields):
        entries = [{"feature": f, "max_version_level": level, "upgrade_type": upgrade_type} for f, level in updates]
        session.call(label, "UpdateFeatures", version, {"timeout_ms": 5000, "feature_updates": entries, **fields})

    call("no updates")
    call("current levels", ("group.version", 1), ("metadata.version", 33))
    call("unknown feature", ("no.such.feature", 1))
    call("level too high", ("transaction.version", 99))
    call("negative level", ("transaction.version", -1))
    call("lower level as an upgrade", ("transaction.version", 1))
    call("one of two is invalid", ("group.version", 1), ("transaction.version", 99))
    if version >= 1:
        call("unknown upgrade type", ("group.version", 1), upgrade_type=0)
        call("disable a feature", ("group.version", 0), upgrade_type=SAFE_DOWNGRADE, validate_only=True)


def call_with_invalid_voters(session, api, version, request):
    request = {"cluster_id": None, "voter_id": 77, "voter_directory_id": UNKNOWN_ID, **request}
    session.call("other cluster", api, version, {**request, "cluster_id": "other"})
    session.call("negative ID", api, version, {**request, "voter_id": -1})
    session.call("no directory", api, version, {**request, "voter_directory_id": bytes(16)})
    return request


@area.scenario("AddRaftVoter")
def add_raft_voter(session, version):
    listener = {"name": "CONTROLLER", "host": "localhost", "port": 1}
    request = call_with_invalid_voters(session, "AddRaftVoter", version, {"timeout_ms": 5000, "listeners": [listener]})
    session.call("no listeners", "AddRaftVoter", version, {**request, "listeners": []})
    session.call("other listener", "AddRaftVoter", version, {**request, "listeners": [{**listener, "name": "OTHER"}]})


@area.scenario("RemoveRaftVoter")
def remove_raft_voter(session, version):
    call_with_invalid_voters(session, "RemoveRaftVoter", version, {})
