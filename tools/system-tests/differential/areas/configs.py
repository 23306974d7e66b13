"""ApiVersions, and the APIs that describe, list and alter configs."""

from differential.compare import ABSENT, PRESENT
from differential.normalize import masked, unordered
from differential.registry import Area
from differential.session import has_no_errors
from support.environment import REPOSITORY

area = Area()
unordered("ApiVersions", "api_keys", "supported_features", "finalized_features")
masked("ApiVersions", "finalized_features_epoch")
unordered("DescribeConfigs", "results.configs")
masked("DescribeConfigs", "results.configs.documentation")
unordered("ListConfigResources", "config_resources")

TOPIC, BROKER, BROKER_LOGGER, CLIENT_METRICS, GROUP = 2, 4, 8, 16, 32
RESOURCE_TYPES = [-1, 0, 1, BROKER, BROKER_LOGGER, GROUP, 127]
SET, DELETE, APPEND, SUBTRACT = range(4)
POLICY, THROTTLED = "cleanup.policy", "leader.replication.throttled.replicas"
SESSION, HEARTBEAT = "consumer.session.timeout.ms", "consumer.heartbeat.interval.ms"
RETENTION = "log.retention.ms"
KAFKA_TOPIC_KEYS = REPOSITORY / "engine/config/testdata/kafka-4.4.0-topic.txt"
# These are valid for some keys, and at or just beyond a bound of others.
VALUES = [
    *map(str, (-(2**63), -3, -2, -1, 0, 1, 3, 4, 2**20 - 1, 2**20, 2**31 - 1, 2**31, 2**63 - 1, 2**63)),
    *(
        "",
        " ",
        " 7\t",
        "+07",
        "1.0",
        "1e-4",
        "0x10",
        "1k",
        "true",
        "FALSE",
        " True ",
        "yes",
        "CreateTime",
        "createtime",
    ),
    *("delete", "compact , delete", "delete,delete", "delete,", "*", "0:1, 2:3", "0:", "producer", "lz4"),
]

# The broker keys that describe the machine or the topology of the test, and those with another default.
LOCAL_KEYS = (
    r"(advertised\.)?listeners|log\.dirs|process\.roles"
    r"|controller\.(quorum\.voters|listener\.names)|broker\.session\.timeout\.ms"
)
OTHER_DEFAULTS = (
    r"broker\.heartbeat\.interval\.ms|group\.(consumer\.|streams\.)?max\.size|max\.connections"
    r"|config\.providers|share\.coordinator\.state\.topic\.replication\.factor"
    r"|listener\.security\.protocol\.map|controller\.quorum\.bootstrap\.servers|follower\.fetch\.last\.tiered\.offset\.enable"
)
OMITTED = r"\w+\.assignor\.offload|streams\.(acceptable|num\.warmup|task\.offset)"
CONFIGS = r"(results|topics)\.configs"
ALTER, CODE = "IncrementalAlterConfigs", r"responses\.error_code"

area.deliberate("unsupported-apis", "ApiVersions", "api_keys", kafka=PRESENT, sakia=ABSENT)
area.deliberate("features", "ApiVersions", r"\w+_features", entry=r"^(kraft|sakia)\.", kafka=ABSENT)
area.deliberate(
    "features",
    "ApiVersions",
    "supported_features",
    entry=r"^(eligible|group|share|streams|transaction)\.",
    kafka=ABSENT,
)
area.deliberate("features", "ApiVersions", r"supported_features\.min_version")
area.deliberate(
    "additional-keys", "DescribeConfigs|CreateTopics", CONFIGS, entry=r"/(remote.wal|preferred|mirror)\.", kafka=ABSENT
)
area.deliberate("additional-keys", "DescribeConfigs", CONFIGS, entry="^4/1/", kafka=ABSENT)
area.deliberate("omitted-keys", "DescribeConfigs", CONFIGS, entry=rf"^4/1/|^32/\w+/({OMITTED})\.", sakia=ABSENT)
area.deliberate(
    "broker-defaults", "DescribeConfigs", CONFIGS + r"\..*", entry=f"^4/1/({LOCAL_KEYS}|{OTHER_DEFAULTS})(/|$)"
)
area.deliberate("omitted-keys", "DescribeConfigs", CONFIGS + r"\.synonyms", entry=r"/streams\.assignor\.name/")
area.deliberate("loggers", "DescribeConfigs", CONFIGS + r"(\.value)?", entry="^8/1/")
area.deliberate("throttle-documentation", "DescribeConfigs", CONFIGS + r"\.documentation", entry=r"\.throttled\.rate$")
area.deliberate("restart-required", ALTER, CODE, case="alter_broker: listener", kafka=0, sakia=42)
area.deliberate("restart-required", "DescribeConfigs", CONFIGS + r"\.read_only", entry=r"^4/1/(ssl|sasl)\.", sakia=True)
area.deliberate("misspelled-keys", ALTER, CODE, case="alter_broker: misspelled", kafka=0, sakia=42)
area.deliberate("client-metrics", f"DescribeConfigs|{ALTER}", r"\w+\.error_code", entry="^16/", kafka=0, sakia=42)
area.deliberate("unknown-operation", ALTER, CODE, case="config_operation=", kafka=-1, sakia=42)
area.deliberate("list-whitespace", "DescribeConfigs", r"overrides\..*", case="list_operations: 14 ", sakia="0:1")
area.deliberate("empty-segments", ALTER, CODE, case=r"internal\.segment\.bytes='(-\d|0)'", kafka=0, sakia=40)


def describe_request(resource_type, name, keys=None):
    resource = {"resource_type": resource_type, "resource_name": name, "configuration_keys": keys}
    return {"resources": [resource], "include_synonyms": True, "include_documentation": True}


def alter_request(resource_type, name, *entries, validate_only=False):
    configs = [{"name": key, "config_operation": operation, "value": value} for key, operation, value in entries]
    resource = {"resource_type": resource_type, "resource_name": name, "configs": configs}
    return {"resources": [resource], "validate_only": validate_only}


def replace_request(resource_type, name, configs, validate_only=False):
    entries = [{"name": key, "value": value} for key, value in configs.items()]
    resource = {"resource_type": resource_type, "resource_name": name, "configs": entries}
    return {"resources": [resource], "validate_only": validate_only}


def wait_for_metadata(session):
    """Waits until the broker has applied all earlier changes, which it does in order."""
    group = session.name("barrier")
    for operation, source in ((SET, 8), (DELETE, 5)):
        session.prepare("IncrementalAlterConfigs", 1, alter_request(GROUP, group, (SESSION, operation, "50000")))
        session.prepare(
            "DescribeConfigs",
            4,
            describe_request(GROUP, group, [SESSION]),
            until=lambda response, source=source: response["results"][0]["configs"][0]["config_source"] == source,
        )


def overrides(response):
    configs = response["results"][0]["configs"]
    return {"overrides": {config["name"]: config["value"] for config in configs if config["config_source"] in (1, 8)}}


def alter_and_describe(session, label, api, version, request):
    session.call(label, api, version, request)
    wait_for_metadata(session)
    resource = request["resources"][0]
    described = describe_request(resource["resource_type"], resource["resource_name"])
    session.call(f"{label}: result", "DescribeConfigs", 4, described, view=overrides)


@area.scenario("ApiVersions")
def api_versions(session, version):
    request = {"client_software_name": "sakia-test", "client_software_version": "1.0"}
    labels = {"null": None, "empty": "", "space": "a b", "leading dash": "-a", "trailing dot": "a.", "one": "A"}
    values = {"client_software_name": labels, "client_software_version": {**labels, "plus": "1+2"}}
    session.vary("software", "ApiVersions", version, request, values)
    if version < 5:
        return
    own_id = session.prepare("DescribeCluster", 0, {})["cluster_id"]
    for node_id in (-1, 1, 2):
        for label, cluster_id in {"this cluster": own_id, "other cluster": "other"}.items():
            destination = {"cluster_id": cluster_id, "node_id": node_id}
            session.call(f"node {node_id} of {label}", "ApiVersions", version, {**request, **destination})


@area.scenario("DescribeConfigs")
def describe_topic(session, version):
    configs = {"retention.ms": " 0100000000", "preallocate": "TRUE", "min.insync.replicas": 2, THROTTLED: "0:1 , 1:1"}
    topic = session.topic(configs=configs)
    keys = ["retention.ms", "segment.bytes"]
    values = {"resources.resource_type": RESOURCE_TYPES}
    session.vary("two keys", "DescribeConfigs", version, describe_request(TOPIC, topic.name, keys), values)


@area.scenario("DescribeConfigs")
def describe_other_resources(session, version):
    for label, resource_type, name in [
        ("broker", BROKER, "1"),
        ("default broker", BROKER, ""),
        ("other broker", BROKER, "2"),
        ("logger", BROKER_LOGGER, "1"),
        ("default logger", BROKER_LOGGER, ""),
        ("other logger", BROKER_LOGGER, "2"),
        ("group", GROUP, session.name("group")),
        ("default group", GROUP, ""),
        ("client metrics", CLIENT_METRICS, session.name()),
    ]:
        session.call(label, "DescribeConfigs", version, describe_request(resource_type, name))
    for name in ("01", "+1", " 1", "-1"):
        session.call(f"broker {name!r}", "DescribeConfigs", version, describe_request(BROKER, name, ["node.id"]))


@area.scenario("IncrementalAlterConfigs", first=1)
def topic_values(session, version):
    topic = session.topic()
    for key in [line.split()[0] for line in KAFKA_TOPIC_KEYS.read_text().splitlines()]:
        for value in VALUES:
            request = alter_request(TOPIC, topic.name, (key, SET, value), validate_only=True)
            session.call(f"{key}={value!r}", "IncrementalAlterConfigs", version, request)


@area.scenario("IncrementalAlterConfigs")
def incremental_alter(session, version):
    topic = session.topic()
    request = alter_request(TOPIC, topic.name, ("retention.ms", SET, "86400000"))
    values = {"resources.resource_type": RESOURCE_TYPES}
    session.vary("one key", "IncrementalAlterConfigs", version, request, values)


@area.scenario("IncrementalAlterConfigs", first=1)
def list_operations(session, version):
    topic = session.topic()
    steps = [
        *((POLICY, APPEND, "compact"), (POLICY, APPEND, "compact"), (POLICY, SUBTRACT, "delete")),
        *((POLICY, SUBTRACT, "compact"), (POLICY, APPEND, "compact,delete"), (POLICY, APPEND, "other")),
        *((POLICY, DELETE, None), (POLICY, SUBTRACT, "delete"), (POLICY, DELETE, "ignored")),
        *((THROTTLED, APPEND, "0:1"), (THROTTLED, APPEND, "0:1,1:1,1:1"), (THROTTLED, APPEND, "*")),
        *((THROTTLED, SUBTRACT, "0:1,5:5"), (THROTTLED, SET, "0:1, 1:1"), (THROTTLED, SUBTRACT, "1:1")),
    ]
    for number, entry in enumerate(steps):
        request = alter_request(TOPIC, topic.name, entry)
        alter_and_describe(session, f"{number} {entry}", "IncrementalAlterConfigs", version, request)


@area.scenario("IncrementalAlterConfigs", first=1)
def alter_group(session, version):
    group = session.name("group")
    steps = [
        *((SESSION, SET, value) for value in (" 50000", "44999", "60000", "60001", "0", "")),
        *((HEARTBEAT, SET, value) for value in ("4999", "15000", "15001")),
        *(("consumer.assignment.interval.ms", SET, value) for value in ("-1", "0", "15001")),
        *(("streams.num.standby.replicas", SET, value) for value in ("1", "-1", "one")),
        *((SESSION, APPEND, "1"), (SESSION, DELETE, None), ("unknown", SET, "1"), ("unknown", DELETE, None)),
    ]
    for entry in steps:
        request = alter_request(GROUP, group, entry)
        alter_and_describe(session, str(entry), "IncrementalAlterConfigs", version, request)
    session.call("synonyms", "DescribeConfigs", 4, describe_request(GROUP, group, [SESSION, HEARTBEAT]))
    alter_and_describe(session, "replace", "AlterConfigs", 2, replace_request(GROUP, group, {}))
    request = alter_request(GROUP, group, ("share.isolation.level", SET, "read_committed"), validate_only=True)
    session.call("share group", "IncrementalAlterConfigs", version, request)


@area.scenario("IncrementalAlterConfigs", first=1)
def alter_broker(session, version):
    for label, resource_type, name, entries in [
        ("dynamic", BROKER, "1", [(RETENTION, SET, "86400000")]),
        ("dynamic default", BROKER, "", [(RETENTION, SET, "86400000")]),
        ("invalid value", BROKER, "1", [(RETENTION, SET, "soon")]),
        ("out of range", BROKER, "", [("log.segment.bytes", SET, "1")]),
        ("size with a unit", BROKER, "", [("log.segment.bytes", SET, "1GiB")]),
        ("static synonym", BROKER, "", [("log.retention.hours", SET, "1")]),
        ("delete static", BROKER, "1", [("node.id", DELETE, None)]),
        ("local retention", BROKER, "1", [(RETENTION, SET, "1"), ("log.local.retention.ms", SET, "2")]),
        ("append", BROKER, "", [("log.cleanup.policy", APPEND, "compact")]),
        ("append invalid", BROKER, "", [("log.cleanup.policy", APPEND, "other")]),
        ("append to number", BROKER, "", [(RETENTION, APPEND, "1")]),
        ("append to unknown", BROKER, "", [("plugin.key", APPEND, "1")]),
        ("thread pool", BROKER, "", [("num.io.threads", SET, "9")]),
        ("invalid thread pool", BROKER, "", [("num.io.threads", SET, "0")]),
        ("Kerberos tuning", BROKER, "1", [("sasl.kerberos.min.time.before.relogin", SET, "58000")]),
        ("throttle", BROKER, "1", [("follower.replication.throttled.rate", SET, "0")]),
        ("negative throttle", BROKER, "1", [("follower.replication.throttled.rate", SET, "-1")]),
        ("cordon", BROKER, "1", [("cordoned.log.dirs", SET, "*")]),
        ("cordon by default", BROKER, "", [("cordoned.log.dirs", SET, "*")]),
        ("cordon unknown", BROKER, "1", [("cordoned.log.dirs", SET, "/unknown")]),
        ("minimum", BROKER, "", [("min.insync.replicas", SET, "2")]),
        ("minimum of a broker", BROKER, "1", [("min.insync.replicas", SET, "2")]),
        ("no minimum", BROKER, "", [("min.insync.replicas", DELETE, None)]),
        ("keystore", BROKER, "1", [("ssl.keystore.password", SET, "secret")]),
        ("connections", BROKER, "1", [("listener.name.plaintext.max.connections", SET, "1000")]),
        ("listener", BROKER, "1", [("listener.name.plaintext.num.network.threads", SET, "3")]),
        ("misspelled", BROKER, "", [("log.retension.ms", SET, "1")]),
        ("logger", BROKER_LOGGER, "1", [("root", SET, "ERROR")]),
        ("invalid level", BROKER_LOGGER, "1", [("root", SET, "error")]),
        ("unknown logger", BROKER_LOGGER, "1", [("no.such.logger", SET, "ERROR")]),
        ("delete root", BROKER_LOGGER, "1", [("root", DELETE, None)]),
        ("append to logger", BROKER_LOGGER, "1", [("root", APPEND, "ERROR")]),
        ("other logger", BROKER_LOGGER, "2", [("root", SET, "ERROR")]),
        ("default logger", BROKER_LOGGER, "", [("root", SET, "ERROR")]),
        ("client metrics", CLIENT_METRICS, session.name(), [("interval.ms", SET, "60000")]),
        ("static", BROKER, "1", [("node.id", SET, "2")]),
        ("nothing", BROKER, "1", []),
        ("other broker", BROKER, "2", []),
    ]:
        request = alter_request(resource_type, name, *entries, validate_only=True)
        session.call(label, "IncrementalAlterConfigs", version, request)


@area.scenario("IncrementalAlterConfigs", first=1)
def broker_sources(session, version):
    """The values are harmless, because other scenarios share the broker."""
    topic = session.topic()
    values = {
        RETENTION: " 0700000000",
        "log.flush.interval.ms": "86400000",
        "unclean.leader.election.enable": "FALSE",
        "leader.replication.throttled.rate": "1000000",
        "background.threads": "10",
        "plugin.secret": "hidden",
    }
    described = [
        (BROKER, "", None),
        (BROKER, "1", list(values)),
        (TOPIC, topic.name, ["retention.ms", "flush.ms", "unclean.leader.election.enable"]),
    ]
    for name, operation in [("", SET), ("1", SET), ("", DELETE), ("1", DELETE)]:
        label, entries = f"{name!r} {operation}", [(key, operation, value) for key, value in values.items()]
        session.call(label, "IncrementalAlterConfigs", version, alter_request(BROKER, name, *entries))
        wait_for_metadata(session)
        for resource in described if (name, operation) != ("1", DELETE) else described[::2]:
            session.call(f"{label}: {resource[0]} {resource[2]}", "DescribeConfigs", 4, describe_request(*resource))


@area.scenario("IncrementalAlterConfigs")
def mixed_resources(session, version):
    requests = [
        alter_request(BROKER_LOGGER, "1", ("root", SET, "ERROR")),
        alter_request(TOPIC, session.topic().name, ("retention.ms", SET, "1")),
        alter_request(BROKER, "1", ("node.id", SET, "2")),
        alter_request(TOPIC, session.name("absent"), ("retention.ms", SET, "1")),
        alter_request(BROKER, "", (RETENTION, SET, "1")),
    ]
    request = {"resources": [request["resources"][0] for request in requests], "validate_only": True}
    session.call("local and forwarded", "IncrementalAlterConfigs", version, request)


@area.scenario("AlterConfigs")
def legacy_alter_broker(session, version):
    for label, resource_type, name, configs in [
        ("broker", BROKER, "1", {RETENTION: "1"}),
        ("static", BROKER, "1", {"node.id": "2"}),
        ("default without the minimum", BROKER, "", {RETENTION: "1"}),
        ("default", BROKER, "", {RETENTION: "1", "min.insync.replicas": "1"}),
        ("logger", BROKER_LOGGER, "1", {"root": "ERROR"}),
    ]:
        session.call(label, "AlterConfigs", version, replace_request(resource_type, name, configs, validate_only=True))


@area.scenario("AlterConfigs")
def legacy_alter(session, version):
    topic = session.topic(configs={"flush.ms": 1000, "retention.ms": 100_000_000})
    configs = {"retention.ms": "86400000"}
    for label, request in [
        ("validate only", replace_request(TOPIC, topic.name, configs, validate_only=True)),
        ("invalid", replace_request(TOPIC, topic.name, {**configs, "flush.ms": "-1"})),
        ("replace", replace_request(TOPIC, topic.name, configs)),
        ("clear", replace_request(TOPIC, topic.name, {})),
    ]:
        alter_and_describe(session, label, "AlterConfigs", version, request)
    request = replace_request(TOPIC, topic.name, configs)
    # Kafka never responds to a repeated resource, so that variation is left out.
    values = {"resources": {"null": None, "empty": []}, "resources.resource_type": RESOURCE_TYPES}
    session.vary("one key", "AlterConfigs", version, request, values)


@area.scenario("CreateTopics", first=5)
def create_with_configs(session, version):
    for label, entries in {
        "as given": [("retention.ms", " 0100"), ("preallocate", "TRUE"), ("internal.segment.bytes", "100")],
        "repeated": [("retention.ms", "soon"), ("retention.ms", "2")],
        "large batches": [("max.message.bytes", "104857600"), ("unclean.leader.election.enable", "true")],
        "null": [("retention.ms", None)],
        "removed key": [("message.format.version", "2.8")],
    }.items():
        configs = [{"name": name, "value": value} for name, value in entries]
        topic = {"name": session.name("topic"), "num_partitions": 1, "replication_factor": 1, "configs": configs}
        session.call(label, "CreateTopics", version, {"topics": [topic], "validate_only": True})


@area.scenario("ListConfigResources")
def list_resources(session, version):
    def own(response):
        """Drops the topics and groups of other sessions."""
        names = {"1", topic.name.removeprefix(session.prefix), group.removeprefix(session.prefix)}
        resources = [entry for entry in response["config_resources"] if entry["resource_name"] in names]
        return {**response, "config_resources": resources}

    topic, group = session.topic(), session.name("group")
    request = alter_request(GROUP, group, (SESSION, SET, "50000"))
    session.prepare("IncrementalAlterConfigs", 1, request, until=has_no_errors)
    wait_for_metadata(session)
    values = {"resource_types": [-1, 0, 1, TOPIC, BROKER, BROKER_LOGGER, CLIENT_METRICS, 127]}
    session.vary("groups", "ListConfigResources", version, {"resource_types": [GROUP, TOPIC]}, values, view=own)
    for label, types in {"all": [], "repeated": [BROKER, BROKER]}.items():
        session.call(label, "ListConfigResources", version, {"resource_types": types}, view=own)
    session.prepare("IncrementalAlterConfigs", 1, alter_request(GROUP, group, (SESSION, DELETE, None)))
