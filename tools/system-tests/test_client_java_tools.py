"""Apache Kafka's own command-line tools: topics, configs, console clients, groups, and Sakia's files on disk."""

import itertools
import json
import re
import signal
import struct
import time

import pytest

from support.cluster import BROKERS, WRITE_BEHIND_DELAY, CommandError
from support.wait import eventually, wait_for

pytestmark = pytest.mark.slow

CONFIG_COMMAND = "ConfigCommand"
GROUP_COMMAND = "consumer.group.ConsumerGroupCommand"
CONSOLE_CONSUMER = "consumer.ConsoleConsumer"
PARTITIONS = 3
REPLICAS = 2
KEYED_LINES = [f"key-{n % 50}\tvalue {n} é世界 " + "x" * (n % 97) for n in range(2_000)]
# These fill about three segments of 1 MiB.
LARGE_LINES = [f"{n:06d} " + chr(97 + n % 26) * 993 for n in range(3_000)]

DUMPED_BATCH = re.compile(
    r"^baseOffset: (\d+) lastOffset: (\d+) count: (\d+) .*position: (\d+) .*size: (\d+) .*isvalid: (\w+)"
)
DUMPED_RECORD = re.compile(r"^\| offset: (\d+) .*? payload: (.*)$")

unique_numbers = itertools.count()


@pytest.fixture(scope="module")
def cluster(module_sandbox, kafka_tools):
    """The dependency on `kafka_tools` lets the JVM start while the cluster does."""
    return module_sandbox.dev_cluster()


@pytest.fixture(scope="module")
def tool(cluster, kafka_tools):
    """Runs a tool against broker 1 and returns its output."""
    return kafka_tools.connected_to(cluster.address(1))


def run_create(tool, topic, partitions, *args):
    tool(
        "TopicCommand",
        "--create",
        "--topic",
        topic,
        "--partitions",
        partitions,
        "--replication-factor",
        REPLICAS,
        *args,
    )


def create_topic(cluster, tool, partitions, *args):
    topic = f"java-{next(unique_numbers)}"
    run_create(tool, topic, partitions, *args)
    cluster.wait_for_topic(topic, partitions)
    return topic


def end_offsets(tool, topic):
    lines = [line.split(":") for line in tool("GetOffsetShell", "--topic", topic).split()]
    return {int(fields[1]): int(fields[2]) for fields in lines if fields[0] == topic}


def produce_lines(tool, topic, lines, *args):
    tool("ConsoleProducer", "--topic", topic, "--request-required-acks", "all", *args, stdin="\n".join(lines) + "\n")
    assert sum(end_offsets(tool, topic).values()) == len(lines)


def consume_lines(tool, topic, count, *args):
    """Returns the partition, offset and tab-separated key and value of `count` records."""
    formatter = [
        arg for name in ("partition", "offset", "key") for arg in ("--formatter-property", f"print.{name}=true")
    ]
    output = tool(
        CONSOLE_CONSUMER,
        "--topic",
        topic,
        "--from-beginning",
        "--max-messages",
        count,
        "--timeout-ms",
        30_000,
        *formatter,
        *args,
    )
    records = re.findall(r"^Partition:(\d+)\tOffset:(\d+)\t(.*)$", output, re.MULTILINE)
    return [(int(partition), int(offset), line) for partition, offset, line in records]


def assert_keyed_lines(records):
    """Asserts that each line arrived once, that offsets are contiguous, and that each key kept its order."""
    assert sorted(line for _, _, line in records) == sorted(KEYED_LINES)
    produce_order = {line: index for index, line in enumerate(KEYED_LINES)}
    next_offsets, last_by_key = {}, {}
    for partition, offset, line in records:
        assert offset == next_offsets.get(partition, 0)
        next_offsets[partition] = offset + 1
        key = line.split("\t")[0]
        last_partition, last_index = last_by_key.get(key, (partition, -1))
        assert partition == last_partition and produce_order[line] > last_index, key
        last_by_key[key] = (partition, produce_order[line])


def create_segmented_topic(cluster, tool):
    topic = create_topic(cluster, tool, 1, "--config", "segment.bytes=1048576")
    produce_lines(tool, topic, LARGE_LINES)
    return topic


@pytest.fixture
def empty_topic(cluster, tool):
    return create_topic(cluster, tool, PARTITIONS)


@pytest.fixture(scope="module")
def keyed_topic(cluster, tool):
    """A topic that contains KEYED_LINES."""
    topic = create_topic(cluster, tool, PARTITIONS)
    produce_lines(tool, topic, KEYED_LINES, "--reader-property", "parse.key=true")
    return topic


@pytest.fixture(scope="module")
def segmented_topic(cluster, tool):
    """A single partition that contains LARGE_LINES, all of which are in the segment files."""
    topic = create_segmented_topic(cluster, tool)
    time.sleep(WRITE_BEHIND_DELAY)
    return topic


@pytest.fixture
def group(tool, keyed_topic):
    """An empty group that has consumed, verified and committed all of `keyed_topic`."""
    group = f"java-group-{next(unique_numbers)}"
    assert_keyed_lines(consume_lines(tool, keyed_topic, len(KEYED_LINES), "--group", group))
    return group


def test_broker_api_versions(tool):
    output = tool("BrokerApiVersionsCommand")
    for api in ("Produce(0)", "Fetch(1)", "ListOffsets(2)", "Metadata(3)", "ApiVersions(18)", "CreateTopics(19)"):
        assert api in output
    assert "ERROR" not in output


def test_topic_is_listed_until_it_is_deleted(cluster, tool):
    topic = create_segmented_topic(cluster, tool)
    assert tool("TopicCommand", "--list").split().count(topic) == 1
    tool("TopicCommand", "--delete", "--topic", topic)
    wait_for("the topic to disappear", lambda: topic not in tool("TopicCommand", "--list").split(), 10)


def test_describe_topic(tool, keyed_topic):
    output = tool("TopicCommand", "--describe", "--topic", keyed_topic)
    assert re.search(rf"PartitionCount: {PARTITIONS}\s+ReplicationFactor: {REPLICAS}\b", output)
    rows = re.findall(r"Partition: (\d+)\s+Leader: (\d+)\s+Replicas: ([\d,]+)\s+Isr: ([\d,]+)", output)
    assert [int(row[0]) for row in rows] == list(range(PARTITIONS))
    for _, leader, replicas, isr in rows:
        assert leader in replicas.split(",")
        assert sorted(isr.split(",")) == sorted(replicas.split(","))
        assert len(set(replicas.split(","))) == REPLICAS


def test_creating_an_existing_topic_fails(tool, empty_topic):
    with pytest.raises(CommandError, match="TopicExistsException"):
        run_create(tool, empty_topic, PARTITIONS)


def test_describe_and_alter_topic_config(tool, segmented_topic):
    def configs(*args):
        return tool(CONFIG_COMMAND, "--entity-type", "topics", "--entity-name", segmented_topic, *args)

    assert "segment.bytes=1048576" in configs("--describe")
    configs("--alter", "--add-config", "retention.ms=123456789")
    wait_for("the new retention.ms", lambda: "retention.ms=123456789" in configs("--describe"), 10)
    configs("--alter", "--delete-config", "retention.ms")
    with pytest.raises(CommandError, match="InvalidConfigurationException"):
        configs("--alter", "--add-config", "cleanup.policy=shrink")


def test_describe_and_alter_group_config(tool):
    def configs(*args):
        return tool(CONFIG_COMMAND, "--entity-type", "groups", *args)

    configs("--entity-name", "configured", "--alter", "--add-config", "consumer.session.timeout.ms=50000")
    # Without a name, the tool finds the group with ListConfigResources.
    wait_for("the group's config", lambda: "consumer.session.timeout.ms=50000" in configs("--describe"), 10)


def test_describe_features(tool):
    finalized = dict(re.findall(r"Feature: (\S+).*FinalizedVersionLevel: (\S+)", tool("FeatureCommand", "describe")))
    assert (
        finalized.items() >= {"transaction.version": "2", "group.version": "1", "metadata.version": "4.4-IV2"}.items()
    )


def test_console_consumer_in_the_zone_of_broker_2(cluster, kafka_tools, keyed_topic):
    tool = kafka_tools.connected_to(cluster.address(2))
    assert_keyed_lines(consume_lines(tool, keyed_topic, len(KEYED_LINES), "--command-property", "client.rack=az2"))


def test_group_is_listed_until_it_is_deleted(tool, group):
    assert group in tool(GROUP_COMMAND, "--list").split()
    tool(GROUP_COMMAND, "--delete", "--group", group)
    assert group not in tool(GROUP_COMMAND, "--list").split()


def test_describe_and_reset_group_offsets(tool, keyed_topic, group):
    def describe():
        """Returns the committed offset, end offset and lag of each partition."""
        output = tool(GROUP_COMMAND, "--describe", "--group", group)
        rows = re.findall(rf"^{group}\s+{keyed_topic}\s+(\d+)\s+(\d+)\s+(\d+)\s+(\d+)", output, re.MULTILINE)
        assert len(rows) == PARTITIONS, output
        return {int(partition): tuple(map(int, offsets)) for partition, *offsets in rows}

    ends = end_offsets(tool, keyed_topic)
    assert describe() == {partition: (end, end, 0) for partition, end in ends.items()}
    tool(GROUP_COMMAND, "--reset-offsets", "--to-earliest", "--execute", "--group", group, "--topic", keyed_topic)
    assert describe() == {partition: (0, end, end) for partition, end in ends.items()}


def test_describe_group_members(cluster, kafka_tools, tool, keyed_topic, group):
    member = kafka_tools.spawn(
        CONSOLE_CONSUMER, "--bootstrap-server", cluster.address(1), "--topic", keyed_topic, "--group", group
    )

    def check():
        output = tool(GROUP_COMMAND, "--describe", "--group", group, "--members")
        assert re.findall(rf"^{group}\s+\S+\s+\S+\s+\S+\s+(\d+)", output, re.MULTILINE) == [str(PARTITIONS)]

    eventually(check, 40)
    member.stop(signal.SIGTERM, timeout=20)
    # The offsets can be reset only if the member has left the group.
    output = tool(
        GROUP_COMMAND, "--reset-offsets", "--to-earliest", "--execute", "--group", group, "--topic", keyed_topic
    )
    assert re.findall(rf"^{group}\s+{keyed_topic}\s+\d+\s+(\d+)", output, re.MULTILINE) == ["0"] * PARTITIONS


def test_performance_tools(tool, empty_topic):
    def produce(count, *args):
        return tool("ProducerPerformance", "--topic", empty_topic, "--num-records", count, "--throughput", -1, *args)

    output = produce(20_000, "--record-size", 1_000, "--command-property", "acks=all")
    assert output.strip().splitlines()[-1].startswith("20000 records sent")
    assert sum(end_offsets(tool, empty_topic).values()) == 20_000

    for codec in ("gzip", "snappy", "lz4", "zstd"):
        produce(1_000, "--payload-monotonic", "--command-property", "acks=all", f"compression.type={codec}")
    assert sum(end_offsets(tool, empty_topic).values()) == 24_000

    output = tool(
        "ConsumerPerformance", "--topic", empty_topic, "--num-records", 24_000, "--hide-header", "--timeout", 20_000
    )
    assert int(output.strip().splitlines()[-1].split(", ")[4]) == 24_000


def without_padding(segment):
    """Returns the complete batches of a segment file. An active segment is padded with zeros to a block boundary."""
    content, position = segment.read_bytes(), 0
    while position + 12 <= len(content):
        (length,) = struct.unpack_from(">i", content, position + 8)
        if length <= 0 or position + 12 + length > len(content):
            break
        position += 12 + length
    return content[:position]


def copy_without_padding(segment, directory):
    """The copy keeps the file name, from which DumpLogSegments takes the base offset."""
    copy = directory / segment.name
    copy.write_bytes(without_padding(segment))
    return copy


def dump_segment(kafka_tools, segment):
    """Asserts that a segment consists of valid contiguous batches. Returns its payloads and its end offset."""
    output = kafka_tools.run("DumpLogSegments", "--files", segment, "--print-data-log")
    base_offset = next_offset = int(segment.stem)
    payloads, size = [], 0
    for line in output.splitlines():
        if batch := DUMPED_BATCH.match(line):
            base, last, count, position, length = map(int, batch.groups()[:5])
            assert (base, count, position, batch[6]) == (next_offset, last - base + 1, size, "true"), line
            next_offset, size = last + 1, size + length
        elif record := DUMPED_RECORD.match(line):
            assert int(record[1]) == base_offset + len(payloads)
            payloads.append(record[2])
    assert size == segment.stat().st_size
    return payloads, next_offset


@pytest.mark.parametrize("node", BROKERS)
def test_dump_segments(cluster, kafka_tools, segmented_topic, node, sandbox):
    *closed, active = cluster.segments(node, segmented_topic)
    assert closed
    next_offset = 0
    for segment in [*closed, copy_without_padding(active, sandbox.path)]:
        assert int(segment.stem) == next_offset
        payloads, next_offset = dump_segment(kafka_tools, segment)
        assert payloads == LARGE_LINES[int(segment.stem) : next_offset]
    assert next_offset == len(LARGE_LINES)


@pytest.mark.parametrize("node", BROKERS)
def test_dump_indexes(cluster, kafka_tools, segmented_topic, node):
    stem = cluster.segments(node, segmented_topic)[0].with_suffix("")
    assert "passed sanity check" in kafka_tools.run(
        "DumpLogSegments", "--index-sanity-check", "--files", f"{stem}.index"
    )
    output = kafka_tools.run("DumpLogSegments", "--files", f"{stem}.index,{stem}.timeindex")
    assert len(re.findall(r"^offset: \d+ position: \d+", output, re.MULTILINE)) > 10
    assert re.search(r"^timestamp: \d+ offset: \d+", output, re.MULTILINE)
    for complaint in ("Mismatches", "Found timestamp mismatch", "out of order"):
        assert complaint not in output


@pytest.mark.parametrize("node", BROKERS)
def test_dump_producer_snapshot(cluster, kafka_tools, segmented_topic, node):
    directory = cluster.log_dir(node) / f"{segmented_topic}-0"
    snapshots = wait_for("a producer snapshot", lambda: sorted(directory.glob("*.snapshot")), 10)
    assert re.search(r"producerId: \d+ producerEpoch: 0", kafka_tools.run("DumpLogSegments", "--files", snapshots[-1]))


def test_dump_offsets_topic(cluster, kafka_tools, group, sandbox):
    def check():
        segments = cluster.log_dir(1).glob("__consumer_offsets-*/*.log")
        with_group = [segment for segment in segments if group.encode() in without_padding(segment)]
        assert with_group
        copy = copy_without_padding(with_group[0], sandbox.path)
        output = kafka_tools.run("DumpLogSegments", "--offsets-decoder", "--files", copy)
        keys = [json.loads(key)["data"] for key in re.findall(r" key: (\{.*?\}\}) payload: ", output)]
        commits = [key for key in keys if key.get("group") == group and "topic" in key]
        assert {key["partition"] for key in commits} == set(range(PARTITIONS))

    eventually(check, 10)


def test_replicas_are_identical(cluster, segmented_topic):
    logs = {b"".join(map(without_padding, cluster.segments(node, segmented_topic))) for node in BROKERS}
    assert len(logs) == 1


def test_preferred_leader_election(tool, keyed_topic):
    elect = ("LeaderElectionCommand", "--election-type", "PREFERRED")
    tool(*elect, "--all-topic-partitions")
    rows = re.findall(r"Leader: (\d+)\s+Replicas: (\d+)", tool("TopicCommand", "--describe", "--topic", keyed_topic))
    assert len(rows) == PARTITIONS and all(leader == preferred for leader, preferred in rows)
    assert "Valid replica already elected" in tool(*elect, "--topic", keyed_topic, "--partition", 0)


def test_describe_metadata_quorum(tool):
    output = tool("MetadataQuorumCommand", "describe", "--status")
    leader = re.search(r"^LeaderId:\s+(\d+)", output, re.MULTILINE)
    assert leader and re.search(r"^HighWatermark:\s+[1-9]", output, re.MULTILINE)
    output = tool("MetadataQuorumCommand", "describe", "--replication")
    roles = re.findall(r"^(\d+)\s+\S+\s+\d+\s+.*\s(Leader|Follower|Observer)\s*$", output, re.MULTILINE)
    assert [node for node, role in roles if role == "Leader"] == [leader[1]]
    assert len([node for node, role in roles if role == "Observer"]) >= REPLICAS


def test_describe_log_dirs(tool, segmented_topic):
    output = tool("LogDirsCommand", "--describe", "--topic-list", segmented_topic)
    brokers = json.loads(next(line for line in output.splitlines() if line.startswith("{")))["brokers"]
    replicas = [replica for broker in brokers for log_dir in broker["logDirs"] for replica in log_dir["partitions"]]
    assert [replica["partition"] for replica in replicas] == [f"{segmented_topic}-0"] * REPLICAS
    for replica in replicas:
        assert replica["offsetLag"] == 0 and replica["size"] > sum(map(len, LARGE_LINES))


def test_delete_records(cluster, tool, sandbox):
    topic, start = create_segmented_topic(cluster, tool), len(LARGE_LINES) // 2
    request = sandbox.path / "delete.json"
    request.write_text(json.dumps({"version": 1, "partitions": [{"topic": topic, "partition": 0, "offset": start}]}))
    assert re.search(rf"low_watermark: {start}\b", tool("DeleteRecordsCommand", "--offset-json-file", request))
    assert tool("GetOffsetShell", "--topic", topic, "--time", "earliest").split() == [f"{topic}:0:{start}"]
    records = consume_lines(tool, topic, len(LARGE_LINES) - start)
    assert [offset for _, offset, _ in records] == list(range(start, len(LARGE_LINES)))
