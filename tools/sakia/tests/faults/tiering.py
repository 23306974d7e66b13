"""What went wrong with other people's tiered storage (KIP-405), met by ours: one claim a line, under the id of its case.

Path: closed segments → a port of the proxy → the embedded bucket, their slow store; consumers read them back on the same way.
Times and counts are those of the cases with `--full`, otherwise shorter ones. Always: each record can be read, with no error
and no reset. At the end the store holds what brokers say and nothing else, and they count what it bills.

Reading order: this file, `waiting` (consumers that wait), `payers` (the cases of what reads cost), `tiered` (the cluster), `proxy`
and `troubles`. Left out are tiering-2, as there are no transactions, and tiering-3, as only compaction leaves holes:
`engine/tests/sim/prepared.rs` prepares both.
"""

import base64
import datetime
import multiprocessing
import os
import re
import sys
import time
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor

sys.path[:0] = [os.path.join(os.path.dirname(os.path.abspath(__file__)), os.pardir, name) for name in ("wire", "hostile")]

import batches
import payers
import troubles
import waiting
from client import EARLIEST, EARLIEST_LOCAL, EARLIEST_PENDING, LARGEST, LATEST, LATEST_TIERED, Connection
from cluster import arguments, wait_for
from proxied import SOURCES, run
from proxy import Rule
from tiered import ALONE, COPY_FINISHED, DELETE_FINISHED, METADATA, TEXT_BYTES, Tiered, read_side_by_side

OPTIONS = arguments({
    "--port-base": {"type": int, "default": 26000},
    "--seed": {"type": int, "default": None},
    "--full": {"action": "store_true", "help": "as long and as often as the cases have it"},
})
COLD = {"remote.storage.enable": "true", "local.retention.bytes": 1}
# The clock of whoever wrote the first record of this topic is ten years ahead.
AHEAD, AHEAD_RECORDS, AHEAD_MS = "ahead", 3, int(time.time() + 10 * 365 * 24 * 3600) * 1000
# Read while the first answer about each object is wrong.
SPOILT, SPOILT_RECORDS = "spoilt", 30
TOPICS = {
    "plain": ([[1, 2]], {}),
    # Ten segments stay on the disks.
    "times": ([[1, 2]], {**ALONE, "local.retention.bytes": 40_000}),
    # Room for seven segments, and not for one that is counted twice.
    "failing": ([[1, 2]], {**ALONE, "retention.bytes": 28_000}),
    "slow": ([[1, 2]], {**COLD, "segment.bytes": 8 << 20}),
    payers.SHARED: ([[1, 2]] * 3, {**COLD, "segment.bytes": 50_000}),
    payers.SMALL: ([[2]], {**ALONE, **COLD}),
    waiting.LATE: ([[1, 2]], {**ALONE, **COLD}),
    AHEAD: ([[1, 2]], {**ALONE, "retention.ms": 10**10, "local.retention.ms": 1_000, "message.timestamp.after.max.ms": 10**15}),
    SPOILT: ([[1, 2]], {**ALONE, **COLD}),
}
GONE = "gone"
# 100 MB, or a quarter of it.
SLOW_RECORDS = 25_000, 6_300
UNSUPPORTED_VERSION = 35
# Leader not available, not leader, timed out, storage error, offset not available.
RETRIABLE = {5, 6, 7, 56, 78}
# Seconds: what ListOffsets says from version 10 on (KIP-1075), where nothing else is given.
ASKED_FOR = 5
# Brokers delete what is left of a copy after a minute.
LEFT_FOR = 75
# A segment of one record.
SEGMENT_BYTES = 4_079


def begin(cluster):
    cluster.begin()
    # For tools that ask the store themselves.
    os.environ.update(cluster.variables(None))
    with Connection(cluster.broker(1)) as client:
        for topic, (assignments, configs) in TOPICS.items():
            cluster.ids[topic] = client.ready_topic(topic, assignments, configs)["id"]
        cluster.write("plain", range(3))
        cluster.write("times", range(30), together=1, time_of=lambda number: 9_000_000 if number == 7 else 1_000_000 + number)
        cluster.write("failing", range(4), together=1)
        cluster.write(AHEAD, range(AHEAD_RECORDS), together=1, time_of=lambda number: 0 if number else AHEAD_MS)
        cluster.write(SPOILT, range(SPOILT_RECORDS), together=1)
        cluster.write(payers.SMALL, range(payers.SMALL_RECORDS), together=1)
        cluster.write(waiting.LATE, range(waiting.LATE_RECORDS), together=1)
        for topic, special, offset in ("times", EARLIEST_LOCAL, 20), ("times", LATEST_TIERED, 28), ("failing", LATEST_TIERED, 2):
            wait_for(f"{offset} for {special} of {topic}",
                     lambda: client.offset_for(topic, special, version=11)["offset"] == offset, 30)
    cluster.wait_until_cold(payers.SMALL, node=2)
    cluster.wait_until_cold(waiting.LATE)


def from_the_future(cluster, claims):
    """log-2, where a topic is tiered. Nobody writes to it any more."""
    with Connection(cluster.broker(1)) as client:
        claims.check("log-2: all records leave the disk in time", lambda: wait_for(
            "an empty disk", lambda: client.offset_for(AHEAD, EARLIEST_LOCAL, version=11)["offset"] == AHEAD_RECORDS, 30))
        row = client.offset_for(AHEAD, LARGEST, version=11)
    claims.judge("log-2: the largest time is found in the slow store", (row["offset"], row["timestamp"]) != (0, AHEAD_MS) and f"{row}")
    claims.judge("log-2: it is told that this record stays there",
                 "in the slow store until then" not in cluster.children[1].said() and "it is not")
    claims.check("log-2: all records are readable", lambda: cluster.read(AHEAD, range(AHEAD_RECORDS)))


def special_times(cluster, claims):
    """tiering-1, and a line of tiering-5, while the store answers nothing about `times`."""
    with Connection(cluster.broker(1)) as client:
        for topic, expected in {
            "times": {LATEST: 30, EARLIEST: 0, EARLIEST_LOCAL: 20, LATEST_TIERED: 28, EARLIEST_PENDING: 29},
            "plain": {LATEST: 3, EARLIEST: 0, EARLIEST_LOCAL: 0, LATEST_TIERED: -1, EARLIEST_PENDING: -1},
        }.items():
            found = {special: client.offset_for(topic, special, version=11)["offset"] for special in expected}
            claims.judge(f"tiering-1: where both tiers of `{topic}` begin and end, without the store",
                         found != expected and f"{found}")
        versions = {LARGEST: 6, EARLIEST_LOCAL: 7, LATEST_TIERED: 8, EARLIEST_PENDING: 10}
        errors = {client.offset_for("times", special, version=version)["error"] for special, version in versions.items()}
        claims.judge("tiering-1: too old a version for a special time", errors != {UNSUPPORTED_VERSION} and f"errors {errors}")
        for wait_ms in (0, 500):
            began = time.monotonic()
            row = client.fetch("times", 0, max_wait=wait_ms)
            took = time.monotonic() - began
            claims.judge(f"tiering-5: a silent store is waited for, and is no error, if a client waits {wait_ms} ms",
                         (row["error"] or row["records"] or took < 0.45) and f"error {row['error']} after {took:.2f} s")


def ask_largest(cluster):
    """Error of an answer that needs the store, and seconds until it came."""
    began = time.monotonic()
    with Connection(cluster.broker(1)) as client:
        return client.offset_for("times", LARGEST, version=11, limit=60)["error"], time.monotonic() - began


def failed_copies(cluster, claims):
    """tiering-4: the last object of each copy is refused for one topic, and a PUT for another one is never answered."""
    began, silent = time.monotonic(), cluster.place(payers.SHARED, 0) + "/0{20}-.*contents"
    lag = 'kafka_server_brokertopicmetrics_remotecopylagsegments{topic="failing"}'

    def start():
        with Connection(cluster.broker(1)) as client:
            return client.offset_for("failing", EARLIEST)["offset"]

    def shown(name):
        return cluster.metric(f'kafka_server_brokertopicmetrics_remote{name}{{topic="failing"}}')

    def refused():
        return {seen.key for seen in cluster.requests("PUT", cluster.place("failing"), began) if seen.status == 500}

    with cluster.proxy.doing(Rule(troubles.refused(500, "InternalError"), "PUT", cluster.place("failing") + ".*contents"),
                             Rule(troubles.unanswered, "PUT", silent, first=1)):
        cluster.write("failing", range(4, 7), together=1)
        cluster.write("slow", range(cluster.length(*SLOW_RECORDS)))
        for partition in range(3):
            cluster.write(payers.SHARED, range(cluster.length(*payers.SHARED_RECORDS)), partition, together=10)
        claims.check("tiering-4: other topics go on being copied", lambda: [
            cluster.wait_until_cold(*place) for place in (("slow", 0), *((payers.SHARED, partition) for partition in range(3)))])
        claims.check("tiering-4: a copy that failed is begun again", lambda: wait_for("others", lambda: len(refused()) > 1, 40))
        time.sleep(max(0.0, began + cluster.length(120, 0) - time.monotonic()))
        claims.judge("tiering-4: what is not copied is shown", cluster.metric(lag) != 3 and f"{cluster.metric(lag)} segments")
        sizes = shown("copybytes_total"), shown("copylagbytes")
        claims.judge("tiering-4: bytes that are copied, and that are not", sizes != (3 * SEGMENT_BYTES,) * 2 and f"{sizes}")
        claims.judge("tiering-4: nothing is deleted before its time", start() != 0 and f"the log starts at {start()}")
        cluster.write("failing", range(7, 10), together=1)
        claims.check("tiering-4: old segments are deleted in time while new ones are not copied",
                     lambda: wait_for("the log starts at 3", lambda: start() == 3, 5))
    claims.check("tiering-4: and is copied afterwards", lambda: wait_for("no lag", lambda: cluster.metric(lag) == 0, 40))
    claims.check("tiering-4: bytes of each segment count once", lambda: wait_for(
        "those of nine, and no lag", lambda: (shown("copybytes_total"), shown("copylagbytes")) == (9 * SEGMENT_BYTES, 0), 10))
    told = [seen.status for seen in cluster.requests("PUT", "contents", began) if re.search(silent, seen.key)]
    claims.judge("tiering-4: a PUT without an answer is sent again", told != [None, 200] and f"answers {told}")
    claims.judge("tiering-4: copies that failed count for nothing", start() != 3 and f"the log starts at {start()}, not at 3")
    claims.check("tiering-4: everything is readable", lambda: cluster.read("failing", range(3, 10)))
    left = 'kafka_server_brokertopicmetrics_remotedeletelagsegments{topic="failing"}'
    errors = shown("deleteerrors_total")
    with cluster.proxy.doing(Rule(troubles.refused(500, "InternalError"), "DELETE")):
        cluster.write("failing", range(10, 12), together=1)
        claims.check("tiering-4: what is not deleted is shown", lambda: wait_for("a lag", lambda: cluster.metric(left) > 0, 10))
        claims.check("tiering-4: and so are its bytes", lambda: wait_for(
            "those of its segments", lambda: shown("deletelagbytes") == cluster.metric(left) * SEGMENT_BYTES > 0, 10))
        claims.check("tiering-4: deletions that fail are counted",
                     lambda: wait_for("an error", lambda: shown("deleteerrors_total") > errors, 10))
    claims.check("tiering-4: and is deleted afterwards", lambda: wait_for("no lag", lambda: cluster.metric(left) == 0, 10))
    # Five old segments; what is left of copies that failed may have gone as well by now.
    claims.check("tiering-4: deletions that end are counted", lambda: wait_for(
        "five, and no lag", lambda: shown("deleterequests_total") - shown("deleteerrors_total") >= 5 and not shown("deletelagbytes"), 10))


def odd_events(cluster, claims):
    """tiering-6; and a line of tiering-4: the broker is killed in the middle of a copy."""
    topic, count = payers.SMALL, payers.SMALL_RECORDS
    copied = cluster.requests("PUT", cluster.place(topic))[0].key.split("/")[-2]
    known, unknown = base64.urlsafe_b64decode(copied[21:] + "=="), os.urandom(16)
    odd = [os.urandom(10), None, cluster.event(topic, unknown, COPY_FINISHED),
           cluster.event(topic, unknown, DELETE_FINISHED), cluster.event(topic, known, DELETE_FINISHED)]
    # It was told before, with other lengths.
    again = cluster.event(topic, known, COPY_FINISHED)
    with Connection(cluster.broker(cluster.topic(METADATA)[0]["leader"])) as client:
        row = client.produce(METADATA, batches.batch([batches.record(*numbered) for numbered in enumerate([*odd, again])]))
        assert row["error"] == 0, f"{METADATA}: error {row['error']}"
    held = Rule(troubles.unanswered, "PUT", cluster.place(topic) + ".*contents")
    with cluster.proxy.doing(held):
        cluster.write(topic, [count], together=1)
        wait_for("a copy is under way", lambda: held.taken, 10)
        cluster.children[2].kill()
    before = len(cluster.children[2].said())
    cluster.start(2)
    claims.check("tiering-6: odd events change nothing, and all is readable after a restart",
                 lambda: cluster.read(topic, range(count + 1)))
    lines = [line for line in cluster.children[2].said()[before:].splitlines() if f"records of {METADATA} are no events" in line]
    told = sum(int(number) for line in lines for number in re.findall(r"records=(\d+)", line))
    claims.judge("tiering-6: odd events are told of", told != len(odd) and f"{told} of {len(odd)} are")


def slow_reads(cluster, claims):
    """tiering-5: each GET takes two seconds."""
    began, times = time.monotonic(), []
    count, records = cluster.length(50, 3), cluster.length(*SLOW_RECORDS)
    # In this process the consumers would keep the proxy, and whoever is timed, waiting for the interpreter.
    with (cluster.proxy.doing(Rule(troubles.slow(2), "GET", cluster.place("slow"))),
          ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as apart, Connection(cluster.broker(1)) as client):
        readers = apart.submit(read_side_by_side, TEXT_BYTES, count, cluster.bootstrap, cluster.read_within, "slow", range(records))
        while not readers.done():
            for ask in (lambda: client.metadata(["plain"]), lambda: client.produce("plain", batches.good(1))):
                asked = time.monotonic()
                ask()
                times.append(time.monotonic() - asked)
            time.sleep(0.01)
    claims.check("tiering-5: consumers get on to the end", readers.result)
    gets = cluster.requests("GET", cluster.place("slow"), began)
    objects = len({get.key for get in gets})
    claims.judge("tiering-5: nothing is read again and again",
                 len(gets) > 1.2 * objects and f"{len(gets)} GETs of {objects} objects")
    late = sorted(times)[len(times) * 99 // 100]
    claims.judge("tiering-5: others are served meanwhile", late > 0.2 and f"one of a hundred waits {late:.2f} s")
    claims.say(f"tiering-5: {len(gets)} GETs of {objects} objects; 99 of 100 other requests take {1000 * late:.0f} ms at most")


def very_slow_reads(cluster, claims):
    """tiering-5, with a broker as patient as it is by default: each GET takes six seconds, as many at once do on a narrow link."""
    cluster.haste = {}
    cluster.children[2].kill()
    cluster.start(2)
    cluster.wait_until_ready()
    began, place = time.monotonic(), cluster.place(payers.SMALL)
    with cluster.proxy.doing(Rule(troubles.slow(6), "GET", place)):
        claims.check("tiering-5: a consumer gets on where a GET takes six seconds", lambda: cluster.read(payers.SMALL, range(1)))
    keys = [get.key for get in cluster.requests("GET", place, began)]
    claims.judge("tiering-5: and none is paid for twice", not 0 < len(keys) == len(set(keys)) and f"GETs of {keys}")


def wrong_bytes(cluster, claims):
    """remote-wal-4, where consumers read the slow store: every kind of wrong answer, each followed by a right one."""
    cluster.wait_until_cold(SPOILT)
    kinds = list(troubles.WRONG_BYTES)
    wrong = Rule(troubles.in_turn(*troubles.WRONG_BYTES.values()), "GET", cluster.place(SPOILT), first=1)
    with cluster.proxy.doing(wrong):
        claims.check("remote-wal-4: a consumer of the slow store gets everything once", lambda: cluster.read(SPOILT, range(SPOILT_RECORDS)))

    def counted():
        errors = cluster.by_label("kafka_server_brokertopicmetrics_remotefetcherrors_total", "topic").get(SPOILT, 0)
        # All of each object is asked for, so the whole object is what was wanted.
        return errors == sum(kinds[number % len(kinds)] != "the whole object" for number in range(wrong.taken))

    claims.check("remote-wal-4: each wrong answer is counted", lambda: wait_for(f"errors of {wrong.taken} answers", counted, 10))
    claims.judge("remote-wal-4: each kind was met", wrong.taken < len(kinds) and f"{wrong.taken} answers")


def differences(cluster, *options):
    """What `sakia tier verify` has to say; nothing if all agrees."""
    try:
        cluster.tool("tier", "verify", *tool_of(cluster), *options)
        return ""
    except AssertionError as error:
        return str(error)


def tool_of(cluster):
    """The store as tools reach it, by a port of their own, and the brokers."""
    return cluster.slow_store(SOURCES[-1]), "--bootstrap-server", cluster.bootstrap


def check_store(cluster, claims):
    """tiering-4: remains of copies that failed, or were cut short, are deleted; each segment stands there once."""
    known = "kafka_server_brokertopicmetrics_remotelogmetadatacount"
    closed = {"failing": 6, payers.SMALL: payers.SMALL_RECORDS}
    claims.check("tiering-4: nothing is left of copies that did not end", lambda: wait_for(
        f"segments {closed}", lambda: closed.items() <= cluster.by_label(known, "topic").items(), LEFT_FOR))
    claims.judge("tiering-4: metadata, store and disks agree", differences(cluster))
    claims.check("metrics-2: brokers count what the store bills", cluster.check_ledger)
    turned = Rule(troubles.spoilt, "GET", cluster.place("times") + ".*/[0-9]{6}$", SOURCES[-1])
    with cluster.proxy.doing(turned):
        claims.judge("verify: records are read only where that is asked for", differences(cluster))
        found = differences(cluster, "--read-records")
    claims.judge("verify: a turned bit is found in them", "is damaged" not in found and f"{turned.taken} were read: {found}")


def gone_topic(cluster, claims):
    """A topic is deleted while nobody leads it: what it leaves is told of, and goes once it is old."""
    with Connection(cluster.broker(1)) as client:
        cluster.ids[GONE] = client.ready_topic(GONE, [[2]], {**ALONE, **COLD})["id"]
        cluster.write(GONE, range(3), together=1)
        cluster.wait_until_cold(GONE, node=2)
        cluster.children[2].kill()
        errors = client.delete(GONE)
        assert errors == [0], errors
    cluster.start(2)
    cluster.wait_until_ready()
    told = f"{GONE}-0: .* is left of a topic that is gone"
    claims.check("verify: what a deleted topic leaves is named", lambda: wait_for(
        told, lambda: re.search(told, differences(cluster)), 20))
    claims.judge("repair: it stays while it is new", cluster.tool("tier", "repair", *tool_of(cluster))["repairs"])
    with cluster.proxy.doing(Rule(troubles.written_before(datetime.timedelta(days=8)), "LIST", source=SOURCES[-1])):
        repairs = cluster.tool("tier", "repair", *tool_of(cluster))["repairs"]
    claims.judge("repair: it goes once it is old", len(repairs) != 1 and f"{repairs}")
    claims.check("verify: nothing is missed of it", lambda: wait_for("no difference", lambda: not differences(cluster), 20))


def test(cluster, claims):
    begin(cluster)
    payers.odd_names(cluster, claims)
    from_the_future(cluster, claims)
    with ThreadPoolExecutor(1) as aside, cluster.proxy.doing(Rule(troubles.unanswered, "GET", cluster.place("times"))):
        largest = aside.submit(ask_largest, cluster)
        claims.check("tiering-1: a search that waits for the store is shown",
                     lambda: wait_for("one", lambda: cluster.purgatory("RemoteListOffsets", 1) == 1, ASKED_FOR))
        special_times(cluster, claims)
        failed_copies(cluster, claims)
        odd_events(cluster, claims)
        waiting.for_events(cluster, claims)
        waiting.for_records(cluster, claims)
        slow_reads(cluster, claims)
        error, took = largest.result()
    claims.judge("tiering-1: a search that has ended is not shown", cluster.purgatory("RemoteListOffsets", 1))
    claims.judge("tiering-1: one that ran out of time is counted",
                 not cluster.metric("kafka_server_delayedremotelistoffsetsmetrics_expires_total") and "none is")
    claims.judge("tiering-1: no largest time is told without the store", error not in RETRIABLE and f"error {error}")
    claims.judge("tiering-1: who asks for it waits no longer than it said",
                 took > 2 * ASKED_FOR and f"{took:.1f} s, not {ASKED_FOR}")
    with Connection(cluster.broker(1)) as client:
        row = client.offset_for("times", LARGEST, version=11)
    claims.judge("tiering-1: the largest time is found there", (row["offset"], row["timestamp"]) != (7, 9_000_000) and f"{row}")
    payers.failed_reads(cluster, claims)
    wrong_bytes(cluster, claims)
    check_store(cluster, claims)
    gone_topic(cluster, claims)
    very_slow_reads(cluster, claims)
    claims.check("clean stop", cluster.stop)


if __name__ == "__main__":
    run(test, OPTIONS, "tiering", {}, Tiered)
