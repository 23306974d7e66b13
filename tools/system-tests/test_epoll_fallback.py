"""Sakia where a real seccomp filter denies io_uring. `--without-io-uring` runs any other test in that way."""

import pytest

import test_fault_broker_crash as broker_crash
import test_restore as restore
import test_tls as tls
from support import messages, seccomp
from support.cluster import BROKERS, CONTROLLER, run_binary, s3_url
from support.wait import wait_for
from support.workload import BackgroundProducer, verify_producer
from test_diagnosis import lone_broker_command
from test_server_startup import EXIT_USAGE

NODES = (*BROKERS, CONTROLLER)


def assert_records_move(cluster):
    cluster.create_topic("orders", 2)
    producer = BackgroundProducer(cluster, "orders", 2, rate=1000)
    producer.wait_for_acks(200)
    verify_producer(cluster, producer, racks=("az2",))


def run_denied(*args, calls=seccomp.IO_URING_CALLS):
    return run_binary("sakia", *args, wrapper=seccomp.denying(calls=calls))


def test_dev_cluster_falls_back_and_warns_once(sandbox):
    sandbox.wrapper = seccomp.denying()
    cluster = sandbox.dev_cluster()
    banner = cluster.supervisor.log()
    assert "epoll with direct I/O" in banner
    for text in [banner, *(log.read_text() for log in cluster.data_dir.glob("logs/broker*.log"))]:
        (warning,) = [line for line in text.splitlines() if messages.EPOLL_FALLBACK in line]
        assert "seccomp profile" in warning
    assert cluster.metric_by_label("sakia_io_driver", nodes=NODES) == {"epoll": 3, "io_uring": 0}
    assert_records_move(cluster)


@pytest.mark.full
@pytest.mark.parametrize("action", ["EPERM", "ENOSYS"])
@pytest.mark.parametrize("call", seccomp.IO_URING_CALLS)
def test_denied_call_is_reported_once(sandbox, call, action):
    sandbox.wrapper = seccomp.denying(action, [call])
    process = sandbox.spawn("lone", lone_broker_command(sandbox))
    wait_for("the broker to run", lambda: "failed to register broker" in process.log(), 20)
    (line,) = [line for line in process.log().splitlines() if "seccomp" in line]
    assert call in line
    # The broker needs io_uring_register only for the CPU affinity of the kernel's workers.
    driver = "io_uring" if call == "io_uring_register" else "epoll"
    wait_for("the startup line", lambda: f"starting broker 1: {driver}," in process.log(), 20)
    assert process.stop() == 0


@pytest.mark.full
def test_locked_memory_limit_is_reported(sandbox):
    # Only some kernels count a ring as locked memory, so the filter returns their error.
    sandbox.wrapper = seccomp.denying("ENOMEM")
    process = sandbox.spawn("lone", lone_broker_command(sandbox))
    wait_for("the startup line", lambda: "starting broker 1: epoll," in process.log(), 20)
    assert process.log().count("ulimit -l") == 1


@pytest.mark.full
def test_required_io_uring_is_fatal(sandbox):
    required = ["--override", "io.driver=io_uring"]
    dev = ["dev", "--data", sandbox.path / "dev", "--port-base", sandbox.reserve_ports()]
    for command in (lone_broker_command(sandbox)[1:], dev, ["selftest", "--dir", sandbox.path]):
        result = run_denied(*command, *required)
        assert result.returncode == EXIT_USAGE, result.stderr
        assert "seccomp profile" in result.stderr and "io.driver=auto" in result.stderr


@pytest.mark.full
def test_required_epoll_never_calls_io_uring(sandbox):
    sandbox.wrapper = seccomp.denying("KILL")
    cluster = sandbox.dev_cluster({"io.driver": "epoll"})
    assert "epoll with direct I/O" in cluster.supervisor.log()
    assert messages.EPOLL_FALLBACK not in cluster.supervisor.log()
    assert_records_move(cluster)


@pytest.mark.full
def test_tools_work_and_report_the_driver(sandbox):
    sandbox.wrapper = seccomp.denying()
    cluster = sandbox.dev_cluster()
    url = s3_url(cluster.base_port, "selftest")
    report = cluster.cli("selftest", "--dir", sandbox.path, "--bucket", url, "--duration", "20ms")
    details = {part["name"]: part["details"] for part in report["parts"]}
    assert details["disk"]["io_driver"] == "epoll" and "seccomp" in details["disk"]["io_driver_fallback_cause"]
    assert details["disk"]["write_bytes_per_second"] > 0 and details["WAL bucket"]["latencies"]
    assert "falls back to epoll" in run_denied("tune").stdout


@pytest.mark.full
@pytest.mark.parametrize("call", seccomp.IO_URING_CALLS)
def test_benchmark_says_what_it_needs(call):
    result = run_denied("bench", "produce", "--bootstrap-server", "127.0.0.1:1", calls=[call])
    assert result.returncode == EXIT_USAGE and "needs io_uring" in result.stderr and "seccomp" in result.stderr


@pytest.mark.full
@pytest.mark.timed
def test_no_acknowledged_record_is_lost_when_nodes_are_killed(sandbox, pytestconfig):
    sandbox.wrapper = seccomp.denying()
    broker_crash.test_no_acknowledged_record_is_lost(sandbox, pytestconfig, "alternating", rounds=4, config={})


@pytest.mark.full
def test_tls_carries_records(sandbox):
    sandbox.wrapper = seccomp.denying("ENOSYS")
    tls.test_mutual_tls_carries_records_and_rejects_bad_certificates(sandbox)


@pytest.mark.full
def test_cluster_is_restored_and_tiered_storage_is_repaired(sandbox):
    sandbox.wrapper = seccomp.denying()
    restore.test_records_and_offsets_survive_the_loss_of_every_disk(sandbox, restore.TwoBrokerCluster)
    restore.test_tier_repair_rebuilds_the_segment_metadata(sandbox)
