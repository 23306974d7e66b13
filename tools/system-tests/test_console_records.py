"""The console's record browser: search, live tail and the decoding of records through a schema registry."""

import html
import json
import re
import ssl
import struct
import subprocess

import pytest
from confluent_kafka import Producer

from support import serializers
from support.cluster import EmbeddedBucketCluster
from support.console import ConsoleClient
from support.downloads import python_with
from support.process import MIB, ProcessMonitor
from support.protocol import batches
from support.schema_registry import USER_INFO, SchemaRegistry
from support.security import CertificateAuthority, SecuredCluster
from support.wait import eventually, wait_for
from test_console_topics import HOSTILE, SHOWN, START_MS, TIMEOUT, append, create, inspect, table_rows

pytestmark = pytest.mark.full


def framed(schema, data):
    return struct.pack(">bi", 0, schema["id"]) + data


def batch_of(*values, key=b"key"):
    return batches.batch([batches.record(index, value, key) for index, value in enumerate(values)])


def search(client, **params):
    """Continues a search to its end. Returns the partition and offset of each match, and the number of pages."""
    page, found = client.page("/records", **params), []
    for pages in range(1, 100):
        found += [(int(row[0]), int(row[1].replace(",", ""))) for row in table_rows(page)]
        link = re.search('href="([^"]*)">Continue the search<', page)
        if not link:
            assert "has reached the end" in page
            return sorted(found), pages
        assert "Not yet searched" in page
        page = client.page(html.unescape(link[1]))
    raise AssertionError("the search does not end")


def inspect_on_phone(browser, name):
    """Checks that nothing in the page can be scrolled sideways at the width of a phone."""
    browser.resize(390)
    boxes = "[...document.querySelectorAll('.table, main pre, .record-value')]"
    is_cut = "it.scrollWidth > it.clientWidth || it.getBoundingClientRect().right > innerWidth"
    assert browser.evaluate(f"{boxes}.filter(it => {is_cut}).map(it => it.className)") == []
    inspect(browser, f"{name}-phone")
    browser.resize(1280)


@pytest.fixture(scope="module")
def ca(module_sandbox):
    return CertificateAuthority(module_sandbox.path / "registry-tls")


@pytest.fixture(scope="module")
def registry(ca):
    with SchemaRegistry(ca, serializers.PROTO_FILES) as registry:
        yield registry


@pytest.fixture(scope="module")
def registry_config(ca, registry):
    keys = {"url": registry.url, "basic.auth.user.info": USER_INFO, "ssl.truststore.location": ca.certificate}
    return {f"schema.registry.{key}": value for key, value in keys.items()}


@pytest.fixture(scope="module")
def cluster(module_sandbox, registry_config):
    cluster = EmbeddedBucketCluster(module_sandbox).start_all()
    cluster.start_console(registry_config)
    return cluster


def test_records_of_confluent_serializers_are_decoded_and_searched(sandbox, ca, registry, cluster, client, browser):
    python = python_with("serializers", *serializers.REQUIREMENTS)
    command = [python, "-I", serializers.__file__, registry.url, USER_INFO, ca.certificate]
    encoded = json.loads(subprocess.check_output(command, cwd=sandbox.path, timeout=TIMEOUT))
    key, *values = [bytes.fromhex(encoded[name]) for name in ("key", "avro", "protobuf", "json")]
    create(cluster, "orders")
    append(cluster, "orders", batch_of(*values, b"plain text", framed({"id": 999}, b"\x02\x06Zoe" * 5), key=key))

    registry.requests.clear()
    browser.visit("/records", topic="orders", oldest="true")
    assert [row[3] for row in browser.rows()] == ["1017"] * 5
    browser.evaluate("document.querySelectorAll('details').forEach(it => it.open = true)")
    order = {"id": 1017, "customer": {"name": "Zoë Müller"}, "state": "SHIPPED"}
    assert [json.loads(text) for text in browser.texts("main pre")[1:6:2]] == [
        order | {"total": "19.50"},
        order | {"items": {"A-17": 2}, "placed_at": "2026-01-31T14:00:00Z"},
        order,
    ]
    assert re.findall(r"Value (\w+) schema \d", browser.text()) == ["Avro", "Protobuf", "JSON"]
    assert "Not decoded: the registry has no schema with the ID 999." in browser.text()
    assert len(registry.requests) == len(set(registry.requests))
    browser.evaluate("[0, 2, 3].forEach(index => document.querySelectorAll('details')[index].open = false)")
    inspect(browser, "records-decoded")
    inspect_on_phone(browser, "records-decoded")
    browser.click("0")
    inspect_on_phone(browser, "record-decoded")

    assert search(client, topic="orders", q="SHIPPED")[0] == [(0, 0), (0, 1), (0, 2)]
    assert search(client, topic="orders", q="19.50")[0] == [(0, 0)]
    assert len(search(client, topic="orders", q="1017")[0]) == 5
    assert "searched only as raw bytes" in client.page("/records", topic="orders", q="19.50")


def test_search_covers_all_partitions_within_the_limits_of_each_page(cluster, client, browser):
    create(cluster, "events", [[1], [2]] * 10)
    producer = Producer({"bootstrap.servers": cluster.bootstrap})
    for number in range(2000):
        mark = {field: "needle" if number % 63 == place else "hay" for place, field in enumerate("kvhn")}
        fields = {"partition": number % 20, "timestamp": START_MS + number, "headers": {mark["n"]: mark["h"]}}
        producer.produce("events", json.dumps({"number": number, "kind": mark["v"]}), f"{mark['k']}-{number}", **fields)
    assert producer.flush(TIMEOUT) == 0

    def expected(numbers):
        return sorted((number % 20, number // 20) for number in numbers if number % 63 < 4)

    assert search(client, topic="events", q="needle")[0] == expected(range(2000))
    assert search(client, topic="events", q="needle", time=START_MS + 1500)[0] == expected(range(1500, 2000))
    assert search(client, topic="events", q="needle", partition=19, offset=50)[0] == expected(range(1019, 2000, 20))
    assert search(client, topic="events", q="Needle") == ([], 2)
    for params in ({"q": "x" * 201}, {"q": "x", "before": "0:5"}, {"q": "x", "rest": "x"}):
        assert client.get("/records", topic="events", **params).status == 400

    browser.visit("/records", topic="events")
    browser.fill(q="needle", offset=92)
    browser.click("Show records")
    assert "in 128 offsets. Not yet searched: the partitions from 16 up." in browser.text()
    inspect(browser, "records-search")
    inspect_on_phone(browser, "records-search")
    browser.click("Continue the search")
    assert "in 32 offsets. The search has reached the end." in browser.text()


def test_search_of_highly_compressed_records_ends_and_continues(cluster, client):
    create(cluster, "zeros")
    append(cluster, "zeros", *[batches.zeros_batch(4 << 20)] * 130, batch_of(b"needle"))
    found, pages = search(client, topic="zeros", q="needle")
    assert found == [(0, 130)] and pages > 1


def test_escaped_json_seconds_mistakes_long_headers_and_future_records(cluster, client, browser):
    create(cluster, "people", [[1], [1]], {"message.timestamp.after.max.ms": 1 << 50, "retention.ms": -1})
    header = (b"trace", b"t" * 5000 + b"END")
    named = batches.record(0, json.dumps({"name": "Müller"}).encode(), headers=[header])
    append(cluster, "people", batches.batch([named], timestamp=START_MS), batch_of(b"recent"))
    future = [batches.record(index, b"future") for index in range(40)]
    append(cluster, "people", batches.batch(future, timestamp=batches.now_ms() + 86_400_000), partition=1)

    assert search(client, topic="people", q="Müller")[0] == [(0, 0)]
    assert search(client, topic="people", q="key", partition=0, time=START_MS // 1000 + 1)[0] == [(0, 1)]
    browser.visit("/records", topic="people", live="true")
    assert {"recent", "future"} <= {row[4] for row in browser.rows()}

    browser.visit("/records", status=400, topic="people", q="Müller", time="yesterday")
    assert browser.evaluate("['q', 'time'].map(name => document.querySelector(`[name=${name}]`).value)") == ["Müller", "yesterday"]
    inspect(browser, "records-mistake")
    browser.fill(time="")
    browser.click("Show records")
    browser.click("0")
    assert header[1].decode() in browser.text()
    inspect(browser, "record-headers")


def test_live_tail_shows_the_newest_records_until_it_is_paused(cluster, client, browser):
    def values():
        return [row[4] for row in browser.rows()]

    create(cluster, "clicks")
    browser.visit("/records", topic="clicks")
    browser.click("Live tail")
    append(cluster, "clicks", batch_of(*[b"click %d" % number for number in range(40)]))
    wait_for("the records", lambda: values() == [f"click {number}" for number in range(39, 14, -1)], TIMEOUT)
    inspect(browser, "records-live")
    toggle = "document.getElementById('refresh-toggle').click()"
    browser.evaluate(toggle)
    append(cluster, "clicks", batch_of(HOSTILE.encode()))
    wait_for("the record", lambda: "alert(1)" in client.page("/records", topic="clicks", live="true"), TIMEOUT)
    browser.evaluate("new Promise(resolve => setTimeout(resolve, 3000))")
    assert values()[0] == "click 39"
    browser.evaluate(toggle)
    wait_for("the record", lambda: values()[0] == SHOWN, TIMEOUT)
    assert browser.errors() == []
    inspect_on_phone(browser, "records-live")
    browser.click("Stop live tail")
    assert browser.texts("#refresh-toggle") == []


def test_hostile_schemas_and_records_are_shown_as_text(registry, cluster, client, browser):
    def avro(subject, schema):
        return registry.register(subject, json.dumps(schema))

    def protobuf(subject, text):
        return registry.register(subject, f'syntax = "proto3"; {text}', schemaType="PROTOBUF")

    endless = {"type": "record", "name": "R", "fields": [{"name": "r", "type": "R"}]}
    values = [
        framed(avro("text", "string"), batches.nullable(HOSTILE.encode())),
        framed(avro("markup", HOSTILE), b""),
        framed(avro("endless", endless), b""),
        framed(avro("nulls", {"type": "array", "items": "null"}), batches.varint(1 << 40)),
        framed(protobuf("groups", "message M {}"), b"\0" + b"\x0b" * 100_000),
        framed(protobuf("deep", "message M {" * 10_000), b"\0"),
    ]
    create(cluster, "hostile")
    append(cluster, "hostile", batch_of(*values))
    browser.visit("/records", topic="hostile", oldest="true")
    shown = [row[4] for row in browser.rows()]
    assert "<script>alert(1)</script>" in shown[0] and [text[:11] for text in shown[1:]] == ["Not decoded"] * 5
    browser.evaluate("[...document.querySelectorAll('details')].slice(0, 4).forEach(it => it.open = true)")
    inspect(browser, "records-undecodable")
    inspect_on_phone(browser, "records-undecodable")
    browser.visit("/records", topic="hostile", q=HOSTILE)
    assert len(browser.rows()) == 1 and browser.evaluate("document.querySelector('[name=q]').value") == HOSTILE
    inspect(browser, "records-hostile-search")

    # Only the decoder's process has paid for those schemas, and the next record is decoded again.
    assert ProcessMonitor(cluster.console.pid).peak_resident_bytes() < 256 * MIB
    append(cluster, "hostile", batch_of(framed(avro("harmless", "int"), b"\x54")))
    assert "Avro schema" in browser.visit("/records", topic="hostile", offset=len(values))
    assert [row[4] for row in browser.rows()] == ["42"]


def test_raw_bytes_are_shown_while_the_registry_hangs(registry, cluster, client):
    schemas = [registry.register(f"late-{number}", '"int"') for number in range(3)]
    create(cluster, "late")
    append(cluster, "late", batch_of(*[framed(schema, b"\x54") for schema in schemas]))
    registry.requests.clear()
    registry.is_responding.clear()
    try:
        page = client.page("/records", topic="late")
    finally:
        registry.is_responding.set()
    assert page.count("the registry is unreachable") == 3 and len(registry.requests) == 1
    assert " 54 " in table_rows(page)[0][4] and USER_INFO.split(":")[1] not in page
    wait_for("the schemas", lambda: client.page("/records", topic="late").count("Avro schema") == 3, TIMEOUT)


def test_search_and_live_tail_obey_acls(sandbox, registry, registry_config):
    cluster = SecuredCluster(sandbox).start_all()
    cluster.start_console(registry_config)
    for topic, operation in [("readable", "read"), ("described", "describe")]:
        cluster.create_topic(topic, 1)
        producer = Producer(cluster.client_config("admin"))
        producer.produce(topic, framed(registry.register(topic, '"int"'), b"\x54"))
        assert producer.flush(TIMEOUT) == 0
        cluster.admin("acl", "create", "--principal", "alice", "--operation", operation, "--topic", topic)
    alice = ConsoleClient(cluster, tls=ssl.create_default_context(cafile=cluster.ca.certificate))
    alice.log_in("alice", cluster.passwords["alice"])

    def check():
        assert search(alice, topic="readable", q="42")[0] == [(0, 0)]
        assert "Avro schema" in alice.page("/records", topic="readable", live="true")

    eventually(check, TIMEOUT)
    registry.requests.clear()
    for params in ({"q": "42"}, {"q": "42", "from": "0:0"}, {"live": "true"}):
        assert alice.get("/records", topic="described", **params).status == 403
    assert registry.requests == []
