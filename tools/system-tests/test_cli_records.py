"""The `topic`, `group` and `transaction` commands, checked against other clients, on Sakia and on Apache Kafka."""

import base64
import itertools
import json
import re
import shlex
import signal
import subprocess
import threading
from collections import Counter, defaultdict

import pytest
from confluent_kafka import KafkaException, Producer, TopicPartition

from support import confluent
from support.environment import binary, child_environment
from support.kafka_broker import KafkaBroker
from support.protocol import batches
from support.protocol.client import Connection
from support.schema_registry import USER_INFO, SchemaRegistry
from support.security import CertificateAuthority
from support.wait import wait_for

TIMEOUT = 90
CODECS = ["none", "gzip", "snappy", "lz4", "zstd"]
CONFIG = {
    "log.retention.check.interval.ms": 300,
    "log.cleaner.backoff.ms": 100,
    # This allows a test to create a hanging transaction.
    "transaction.partition.verification.enable": "false",
}


class Cli:
    """Runs `sakia` commands against one cluster."""

    def __init__(self, sandbox, bootstrap):
        self.sandbox, self.bootstrap = sandbox, bootstrap

    def _command(self, command):
        return [binary("sakia"), *shlex.split(command), "-b", self.bootstrap]

    def run(self, command, stdin="", code=0):
        options = {"capture_output": True, "text": True, "env": child_environment(), "timeout": TIMEOUT}
        result = subprocess.run(self._command(command), input=stdin, **options)
        assert result.returncode == code, (command, result.stdout[-500:], result.stderr)
        return result

    def json(self, command, stdin=""):
        return json.loads(self.run(f"{command} --json", stdin).stdout)

    def error(self, command, stdin="", code=1):
        return self.run(command, stdin, code).stderr

    def values(self, arguments):
        return self.run(f"topic consume {arguments}").stdout.splitlines()

    def records(self, arguments):
        return [json.loads(line) for line in self.run(f"topic consume {arguments} --json").stdout.split("\n")[:-1]]

    def offsets(self, group):
        rows = self.json(f"group describe {group}")["partitions"]
        return {(row["topic"], row["partition"]): row["current_offset"] for row in rows}

    def spawn(self, name, command, stdout=None):
        return self.sandbox.spawn(name, self._command(command), stdout=stdout)


def lines(values):
    return "".join(f"{value}\n" for value in values)


def numbers(*bounds):
    return [str(number) for number in range(*bounds)]


@pytest.fixture(scope="module")
def sakia(module_sandbox):
    return Cli(module_sandbox, module_sandbox.dev_cluster(CONFIG).bootstrap)


@pytest.fixture(scope="module")
def kafka(module_sandbox):
    return Cli(module_sandbox, KafkaBroker(module_sandbox, CONFIG).address)


@pytest.fixture(params=["sakia", "kafka"])
def cli(request):
    return request.getfixturevalue(request.param)


def test_records_are_written_read_and_deleted(sakia):
    sakia.run("topic create smoke -p 1")
    assert sakia.json("topic produce smoke -z zstd", lines(range(10)))["records"] == 10
    assert sakia.values("smoke --group smoke --num 4") == numbers(4)
    sakia.run("group seek smoke --shift -1 --yes")
    assert sakia.values("smoke --group smoke") == numbers(3, 10)
    assert sakia.json("topic trim smoke --before -2 --yes")["records"] == 8
    partition = sakia.json("topic describe smoke")[0]["partitions"][0]
    assert (partition["start_offset"], partition["end_offset"], partition["tiered_bytes"]) == (8, 10, 0)
    assert sakia.json("group delete smoke --yes") == {"deleted": ["smoke"]}
    assert [row for row in sakia.json("topic list") if row["topic"].startswith("__")] == []
    assert "__consumer_offsets" in sakia.run("topic list --internal").stdout


def test_byte_order_mark_is_no_part_of_a_key_and_a_newline_differs_from_its_escape(sakia):
    sakia.run("topic create spelling -p 1")
    sakia.run("topic produce spelling -s :", "\ufeffkey:a\\nb\r\n")
    sakia.run("topic produce spelling --input json", '\ufeff{"key":"key","value":"a\\nb"}')
    assert sakia.values("spelling -s :") == [r"key:a\nb", r"key:a\x0ab"]


def test_records_are_decoded_with_the_schemas_of_a_registry(sakia, sandbox):
    ca = CertificateAuthority(sandbox.path / "registry-tls")
    # The second value has an unknown schema, and the third overflows the stack of the decoder.
    values = ["\0\0\0\0\x01\x54", "\0\0\0\0\x03", "\0\0\0\0\x02", "plain", "\0\0\0\0\x01\x02"]
    sakia.run("topic create encoded -p 1")
    sakia.run("topic produce encoded --input json", lines(json.dumps({"value": value}) for value in values))
    with SchemaRegistry(ca, {}) as registry:
        for name, kind in [("Order", "int"), ("Endless", "Endless")]:
            schema = {"type": "record", "name": name, "fields": [{"name": "id", "type": kind}]}
            registry.register(name, json.dumps(schema))
        keys = {"url": registry.url, "basic.auth.user.info": USER_INFO, "ssl.truststore.location": ca.certificate}
        options = " ".join(f"-X schema.registry.{key}={value}" for key, value in keys.items())
        result = sakia.run(f"topic consume encoded --raw {options}")
        records = sakia.records(f"encoded {options}")
    assert result.stdout == lines(['{"id":42}', *values[1:4], '{"id":1}'])
    [warning] = result.stderr.splitlines()
    assert "offset 1 of encoded-0: the registry has no schema with the ID 3" in warning
    assert [record["value"] for record in records] == values
    assert [record.get("value_json") for record in records] == [{"id": 42}, None, None, None, {"id": 1}]


@pytest.mark.full
def test_lists_have_partitions_and_lag_and_records_take_a_format(cli):
    cli.run("topic create listed -p 2 -r 1")
    cli.run("topic produce listed -p 1 -s : --header h=1", "a:x\nb:yy\nc:z\n")
    assert {"topic": "listed", "partitions": 2, "replication_factor": 1} in cli.json("topic list")
    assert cli.values(r"listed -p 1 -n 2 -g listed --format '%t-%p@%o %k=%s %S %h\n'")[1] == "listed-1@1 b=yy 2 h=1"
    assert [row["total_lag"] for row in cli.json("group list") if row["group"] == "listed"] == [1]
    cli.run("config alter --group listed consumer.session.timeout.ms=50000")
    wait_for("the config", lambda: re.search("50000 +group", cli.run("config describe --group listed").stdout), 10)


@pytest.mark.full
def test_shorter_retention_asks_first_by_every_route(cli):
    cli.run("topic create kept -p 1 -c retention.ms=-1 -c cleanup.policy=compact")
    cli.run("topic produce kept -k key", "value\n")
    changes = ["--set retention.ms=1", "--set retention.bytes=1", "--set cleanup.policy=compact,delete"]
    changes += ["--delete retention.ms", "--delete cleanup.policy"]
    commands = [f"{group} alter kept {change}" for group in ("topic", "config") for change in changes]
    commands += [f"config alter {scope} log.retention.ms=604799999" for scope in ("--cluster", "--broker 1")]
    for command in commands:
        assert re.search(r"replaces .* pass --yes", cli.error(command, code=2)), command
    assert {row["value"] for row in cli.json("config describe kept") if row["own"]} == {"-1", "compact"}
    cli.run("topic alter kept --set retention.bytes=-1")
    cli.run("topic create extended -p 1 -c retention.ms=1000")
    cli.run("topic produce extended", "value\n")
    cli.run("config alter extended --delete retention.ms")
    cli.run("config alter extended retention.ms=604800001")
    cli.run("config alter --cluster log.retention.ms=604800001")
    wait_for("the default", lambda: "604800001" in cli.run("config describe --cluster").stdout, 10)
    assert "replaces" in cli.error("config alter --cluster --delete log.retention.ms", code=2)
    cli.run("config alter --cluster --delete log.retention.ms --yes")


@pytest.mark.full
def test_open_and_hanging_transactions_are_distinguished_and_aborted(cli):
    cli.run("topic create stuck -p 1")
    producer = Producer({"bootstrap.servers": cli.bootstrap, "log_level": 0, "transactional.id": "stuck-1"})
    producer.init_transactions(TIMEOUT)
    producer.begin_transaction()
    producer.produce("stuck", "open")
    assert producer.flush(TIMEOUT) == 0
    leader = cli.json("topic describe stuck")[0]["partitions"][0]["leader"]
    [address] = [f"{it['host']}:{it['port']}" for it in cli.json("broker list") if it["id"] == leader]
    with Connection(address) as client:
        batch = batches.valid_batch(attributes=batches.TRANSACTIONAL, producer=2**40, epoch=0, sequence=0)
        assert client.produce("stuck", batch, transactional_id="unknown")["error"] == 0
    cli.run("topic produce stuck", "behind\n")

    described = cli.json("transaction describe stuck-1")
    assert (described["state"], described["partitions"]) == ("Ongoing", [{"topic": "stuck", "partition": 0}])
    assert described in cli.json("transaction list")
    [hanging] = cli.json("transaction list --hanging --older-than 0")
    assert (hanging["producer_id"], hanging["first_offset"]) == (2**40, 1)
    for target in ("stuck-1", "--hanging --older-than 0 --topic stuck"):
        assert "--yes" in cli.error(f"transaction abort {target}", code=2)
        assert cli.values("stuck --read-committed") == []
        cli.run(f"transaction abort {target} --yes")
    wait_for("the markers", lambda: cli.values("stuck --read-committed") == ["behind"], TIMEOUT)
    with pytest.raises(KafkaException, match="(?i)fenced"):
        producer.commit_transaction(TIMEOUT)
    assert "stuck-1" not in cli.run("transaction list").stdout and "stuck-1" in cli.run("transaction list --all").stdout
    assert "can be aborted" in cli.error("transaction abort stuck-1 --yes")
    assert "NOT_FOUND" in cli.error("transaction abort never-used --yes")


@pytest.mark.full
def test_keys_go_to_the_same_partitions_as_with_the_java_producer(sakia, kafka_tools):
    keyed = lines(f"{'é' * (number % 5)}{number}:value" for number in range(300))
    for topic in ("by-java", "by-cli"):
        sakia.run(f"topic create {topic} -p 7")
    sakia.run("topic produce by-cli -s :", keyed)
    options = ("--topic", "by-java", "--reader-property", "parse.key=true", "--reader-property", "key.separator=:")
    kafka_tools.run("ConsoleProducer", "--bootstrap-server", sakia.bootstrap, *options, stdin=keyed)
    by_java, by_cli = ({row["key"]: row["partition"] for row in sakia.records(name)} for name in ("by-java", "by-cli"))
    assert by_cli == by_java and len(by_cli) == 300


@pytest.mark.full
def test_json_copies_every_byte_of_every_codec(cli):
    fields = [None, b"", "é\n\x1b[2J\x9b".encode(), bytes(range(256))]
    cli.run("topic create original -p 5 -c retention.ms=-1")
    for partition, codec in enumerate(CODECS):
        producer = Producer({"bootstrap.servers": cli.bootstrap, "compression.type": codec, "linger.ms": 100})
        for number, (key, value) in enumerate(itertools.product(fields, repeat=2)):
            producer.produce("original", value, key, partition, timestamp=2**40 + number, headers=[("h", key)] * 2)
        assert producer.flush(TIMEOUT) == 0

    def read(topic):
        return {
            (row.partition(), row.offset()): (row.key(), row.value(), row.headers(), row.timestamp())
            for row in confluent.read_topic(cli, topic)
        }

    exported, original = cli.run("topic consume original --json").stdout, read("original")
    assert len(original) == 80 and base64.b64encode(fields[-1]).decode() in exported
    for codec in CODECS:
        cli.run(f"topic create copy-{codec} -p 5 -c retention.ms=-1")
        cli.run(f"topic produce copy-{codec} --input json -z {codec}", exported)
        assert read(f"copy-{codec}") == original
    for options in ("", "--metadata", "--json", "-s :"):
        text = cli.run(f"topic consume original {options}").stdout
        assert text.count("\n") == 80 and not re.search("[\x00-\x08\x0b-\x1f\x7f-\x9f]", text), options

    cli.run("topic create narrow -p 1 -c retention.ms=-1")
    assert "--repartition" in cli.error("topic produce narrow --input json", '{"partition":4,"value":"v"}')
    assert cli.json("topic produce narrow --input json --repartition", exported)["records"] == 80


@pytest.mark.full
def test_failed_produce_says_what_was_written(cli):
    assert "nothing was written" in cli.error("topic produce missing", "value\n")
    assert "does not exist" in cli.error("topic consume missing")
    cli.run("topic create small -p 3 -c max.message.bytes=1000")
    error = cli.error("topic produce small -s :", lines([*(f"{n}:v" for n in range(500)), "k:" + "x" * 1000, "a:b"]))
    assert "max.message.bytes of 1000" in error and error.endswith("nothing was written from line 501 on\n")
    error = cli.error("topic produce small -s :", "500:v\nno separator\na:b\n")
    assert "line 2 is invalid" in error and "from line 2 on" in error
    assert sorted(int(row["key"]) for row in cli.records("small")) == list(range(501))
    assert "no partition 3" in cli.error("topic produce small -p 3", code=2)
    for acks in (0, 1):
        cli.run(f"topic produce acks-{acks} --create --acks {acks} -p 0", "a\r\nb")
        wait_for("the records to arrive", lambda: cli.values(f"acks-{acks}") == ["a", "b"], TIMEOUT)


@pytest.mark.full
def test_positions_and_trimming(cli):
    cli.run("topic create timed -p 2 -c retention.ms=-1")
    records = (json.dumps({"timestamp": day * 86_400_000, "value": str(day)}) for day in range(10))
    cli.run("topic produce timed --input json -p 1", lines(records))
    cli.run("topic produce timed -p 1", "10\n")
    for arguments, expected in [
        ("--from 3 --until 5", numbers(3, 5)),
        ("--from -2", numbers(9, 11)),
        ("--from -99 --num 2", numbers(2)),
        ("--from 1970-01-08 --until 1h", numbers(7, 10)),
        ("--from 1970-01-08T01:00:00+01:00 -n 1", ["7"]),
        ("--from 1h", ["10"]),
        ("--from 2999-01-01", []),
        ("--from 99", []),
        ("-p 0", []),
        ("-n 0", []),
    ]:
        assert cli.values(f"timed {arguments}") == expected, arguments
    assert "--yes" in cli.error("topic trim timed --before end", code=2)
    assert "beyond the end" in cli.error("topic trim timed --before 99 --yes", code=2)
    assert cli.json("topic trim timed --before end --dry-run")["records"] == 11
    for position, deleted, start in [("2 -p 1", 2, 2), ("1970-01-06", 3, 5), ("1 -p 1", 0, 5), ("end", 6, 11)]:
        assert cli.json(f"topic trim timed --yes --before {position}")["records"] == deleted
        assert cli.values("timed") == numbers(start, 11)


@pytest.mark.full
def test_aborted_and_open_transactions_are_filtered(cli):
    cli.run("topic create txn -p 1")
    config = {"bootstrap.servers": cli.bootstrap, "log_level": 0, "transaction.timeout.ms": 600_000}
    first, second = producers = [Producer({**config, "transactional.id": name}) for name in "ab"]

    def write(producer, value):
        producer.begin_transaction()
        # The padding spreads the transactions over several fetches.
        producer.produce("txn", value, key=bytes(400_000))
        assert producer.flush(TIMEOUT) == 0

    for producer in producers:
        producer.init_transactions(TIMEOUT)
    for number in range(4):
        aborting, committing = producers if number % 2 else producers[::-1]
        write(aborting, "aborted")
        write(committing, str(number))
        committing.commit_transaction(TIMEOUT)
        aborting.abort_transaction(TIMEOUT)
    write(first, "open")
    write(second, "behind")
    second.commit_transaction(TIMEOUT)
    assert cli.values("txn --read-committed") == numbers(4)
    assert Counter(cli.values("txn")) == Counter([*numbers(4), *["aborted"] * 4, "open", "behind"])
    first.abort_transaction(TIMEOUT)
    wait_for("the marker", lambda: cli.values("txn --read-committed") == [*numbers(4), "behind"], TIMEOUT)


@pytest.mark.full
def test_compacted_topic_is_read_across_its_gaps(sakia):
    sakia.run("topic create gaps -p 1 -c cleanup.policy=compact -c max.compaction.lag.ms=500")
    sakia.run("topic produce gaps -s : -Z", lines([*(f"{number % 3}:{number}" for number in range(30)), "2:"]))
    wait_for("compaction", lambda: sakia.values("gaps -s :") == ["0:27", "1:28", "2:"], TIMEOUT)
    assert sakia.values("gaps --until 20 --group gaps") == [] and sakia.offsets("gaps") == {("gaps", 0): 20}
    records = sakia.records("gaps --group gaps")
    assert [(record["offset"], record["value"]) for record in records] == [(27, "27"), (28, "28"), (30, None)]
    assert "INVALID_RECORD" in sakia.error("topic produce gaps", "no key\n")
    assert "cleanup.policy" in sakia.error("topic trim gaps --before end --yes")


@pytest.mark.full
def test_tiered_records_are_read_and_counted(sakia):
    configs = "-c remote.storage.enable=true -c local.retention.ms=1 -c segment.bytes=1048576"
    sakia.run(f"topic create tiered -p 1 {configs}")
    values = [f"{number:01000}" for number in range(4000)]
    sakia.run("topic produce tiered", lines(values))

    def is_tiered():
        sizes = sakia.json("topic describe tiered")[0]["partitions"][0]
        return (sizes["tiered_bytes"] or 0) > 2_000_000 > sizes["local_bytes"]

    wait_for("local segments to be deleted", is_tiered, TIMEOUT)
    assert sakia.values("tiered") == values


@pytest.mark.full
def test_alter_validates_everything_first(cli):
    def state():
        configs = {row["name"]: row["value"] for row in cli.json("config describe altered") if row["own"]}
        return len(cli.json("topic describe altered")[0]["partitions"]), configs

    cli.run("topic create altered -p 2 -c retention.bytes=5000")
    cli.run("topic produce altered -p 0", "value\n")
    change = "topic alter altered -p 3 --set retention.ms=7000000 --delete retention.bytes"
    assert cli.json(f"{change} --dry-run")["partitions"] == {"old": 2, "new": 3}
    assert "INVALID_CONFIG" in cli.error("topic alter altered -p 3 --set retention.ms=soon")
    assert "cannot be removed" in cli.error("topic alter altered -p 1 --set retention.ms=1")
    assert "no config retention.byte to" in cli.error("topic alter altered -p 3 --delete retention.byte")
    assert state() == (2, {"retention.bytes": "5000"})
    cli.run(f"{change} --yes")
    wait_for("the change", lambda: state() == (3, {"retention.ms": "7000000"}), TIMEOUT)
    assert cli.json("topic describe altered")[0]["partitions"][0]["local_bytes"] > 0
    assert "--yes" in cli.error("topic delete altered", code=2)
    assert cli.json("topic delete altered --yes") == {"deleted": ["altered"]}


@pytest.mark.full
@pytest.mark.parametrize("protocol", ["classic", "consumer"])
def test_group_is_changed_only_while_it_is_inactive(cli, protocol):
    group, topic, other = f"group-{protocol}", f"read-{protocol}", f"other-{protocol}"
    for name in (topic, other):
        cli.run(f"topic create {name} -p 1")
        cli.run(f"topic produce {name}", lines(range(10)))
    assert "--topic" in cli.error(f"group seek {group} --to start --yes")
    cli.run(f"group seek {group} --to 4 --topic {topic},{other} --yes")
    with confluent.open_consumer(cli.bootstrap, group, {"group.protocol": protocol}) as consumer:
        consumer.subscribe([topic])
        assert next(confluent.poll_until(consumer, lambda: False, TIMEOUT)).value() == b"4"
        for command in (f"group seek {group} --to end --yes", f"group delete {group} --yes"):
            assert "active member" in cli.error(command)
        assert "active member" in cli.error(f"topic consume {topic} --group {group}")
        assert "subscribe" in cli.error(f"group delete {group} --topic {topic} --yes")
        cli.run(f"group delete {group} --topic {other} --yes")
        consumer.commit(offsets=[TopicPartition(topic, 0, 5)], asynchronous=False)
    wait_for("the member to leave", lambda: not cli.json(f"group describe {group}")["members"], TIMEOUT)
    assert "--yes" in cli.error(f"group seek {group} --to end", code=2)
    cli.run(f"group seek {group} --to end --dry-run")
    assert cli.offsets(group) == {(topic, 0): 5} and cli.json(f"group describe {group}")["total_lag"] == 5
    targets = {"--shift -99": 0, "--to 99": 10, "--to 1h": 0, "--to 2999-01-01": 10, "--to start": 0, "--to -3": 7}
    for target, offset in targets.items():
        cli.run(f"group seek {group} {target} --yes")
        assert cli.offsets(group) == {(topic, 0): offset}, target
    cli.run(f"group seek {group}-copy --to-group {group} --yes")
    assert cli.values(f"{topic} --group {group}-copy") == numbers(7, 10)
    result = cli.run(f"group delete {group} missing {group}-copy --yes --json", code=1)
    assert json.loads(result.stdout) == {"deleted": [group, f"{group}-copy"]} and "does not exist" in result.stderr


@pytest.mark.full
def test_slow_input_is_sent_at_once_and_signals_end_cleanly(sakia):
    sakia.run("topic create live -p 1")
    consumer = sakia.spawn("follow", "topic consume live --follow --group live")
    producer = sakia.spawn("type", "topic produce live")
    producer.popen.stdin.write(b"first\npartial")
    producer.popen.stdin.flush()
    wait_for("the first line", lambda: "first\n" in consumer.log(), TIMEOUT)
    assert producer.stop(signal.SIGINT) == 1 and "interrupted; nothing was written from line 2 on" in producer.log()
    sakia.run("topic alter live -p 2")
    wait_for("the new partition", lambda: sakia.run("topic produce live -p 1", "second\n"), TIMEOUT, AssertionError)
    wait_for("the record of the new partition", lambda: "second\n" in consumer.log(), TIMEOUT)
    assert consumer.stop(signal.SIGINT) == 0 and sakia.offsets("live") == {("live", 0): 1, ("live", 1): 1}

    sakia.run("topic produce live -p 0", lines(["x" * 1000] * 1000))
    consumer = sakia.spawn("head", "topic consume live --follow --group live", subprocess.PIPE)
    consumer.popen.stdout.readline()
    consumer.popen.stdout.close()
    assert consumer.wait(TIMEOUT) == 0 and consumer.log() == "" and sakia.offsets("live")["live", 0] < 100


@pytest.mark.full
def test_killed_leaders_cause_no_loss_duplication_or_reordering(sandbox):
    cluster = sandbox.dev_cluster()
    cli = Cli(sandbox, cluster.bootstrap)
    cluster.create_topic("failover", 4)
    cli.run("topic create unreplicated -p 2 -r 1")
    output = sandbox.path / "consumed"
    with open(output, "wb") as file:
        consumer = cli.spawn("consume", "topic consume failover --follow -s :", file)
    producer = cli.spawn("produce", "topic produce failover -s : --timeout 5m")
    stopping, sent = threading.Event(), defaultdict(list)

    def feed():
        for first in itertools.takewhile(lambda _: not stopping.wait(0.002), itertools.count(step=20)):
            for number in range(first, first + 20):
                sent[str(number % 16)].append(number)
                producer.popen.stdin.write(f"{number % 16}:{number}\n".encode())
            producer.popen.stdin.flush()

    def wait_for_progress():
        size = output.stat().st_size
        wait_for("more records", lambda: producer.assert_running() or output.stat().st_size > size + 20_000, TIMEOUT)

    feeder = threading.Thread(target=feed, daemon=True)
    feeder.start()
    sandbox.callback(stopping.set)
    for node in (1, 2):
        wait_for_progress()
        cluster.kill(node)
        described = cli.run("topic describe unreplicated --json")
        ends = {row["replicas"][0]: row["end_offset"] for row in json.loads(described.stdout)[0]["partitions"]}
        assert ends[node] is None and "warning" in described.stderr
        cluster.wait_for_isr(["failover"], [3 - node])
        wait_for_progress()
        cluster.restart(node)
        cluster.wait_for_isr(["failover"])
    stopping.set()
    feeder.join(TIMEOUT)
    assert producer.stop(timeout=TIMEOUT) == 0, producer.log()
    count = sum(map(len, sent.values()))
    wait_for("all records", lambda: consumer.assert_running() or output.read_text().count("\n") >= count, TIMEOUT)
    assert consumer.stop(signal.SIGTERM) == 0
    stored = [(message.key().decode(), message.value()) for message in confluent.read_topic(cluster, "failover")]
    for records in (stored, [line.split(":") for line in output.read_text().splitlines()]):
        received = defaultdict(list)
        for key, value in records:
            received[key].append(int(value))
        assert received == sent
