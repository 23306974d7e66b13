"""Command-line options, test selection and shared fixtures. README.md explains how to run the suite."""

import gc
import os
import random
import resource
import sys

import pytest

pytest.register_assert_rewrite("support")

from support import environment, scale, seccomp  # noqa: E402
from support.broker import BrokerUnderTest  # noqa: E402
from support.console import ConsoleBrowser, ConsoleClient  # noqa: E402
from support.java_tools import KafkaTools  # noqa: E402
from support.sandbox import Sandbox  # noqa: E402

CLIENT_PACKAGES = {"confluent_kafka": "confluent-kafka", "kafka": "kafka-python"}


def pytest_addoption(parser):
    group = parser.getgroup("sakia")
    group.addoption("--full", action="store_true", help="run every test at full length, with strict latency bounds")
    group.addoption("--kill-rounds", type=int, metavar="N", help="run only the broker crash test, for N rounds")
    group.addoption("--soak-minutes", type=float, metavar="N", help="run only the soak test, for N minutes")
    group.addoption("--soak-cases", action="store_true", help="run only the storage fault scenarios, for over an hour")
    group.addoption("--kubelet", action="store_true", help="run only the chart on kubelets in an emulated machine")
    group.addoption("--without-io-uring", action="store_true", help="deny io_uring, so that Sakia falls back to epoll")
    group.addoption("--seed", type=int, help="seed for randomized faults and fuzzing")
    group.addoption("--kafka", metavar="HOST:PORT", help="use this single-node Apache Kafka instead of starting one")
    group.addoption("--karapace", metavar="PYTHON", help="also test the Karapace that this interpreter can import")
    group.addoption("--scenarios", metavar="REGEX", help="run only the differential scenarios whose names match")


def pytest_configure(config):
    options = config.option
    if options.soak_cases:
        scale.mode = scale.SOAK
    elif options.full or options.kill_rounds or options.soak_minutes:
        scale.mode = scale.FULL
    if options.without_io_uring:
        seccomp.install()
    # Some tests open 1,000 connections, and the default soft limit is often 1,024 file descriptors.
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(hard_limit, 65_536), hard_limit))
    # pip installs programs such as `weed` next to the interpreter, even if the virtual environment is not activated.
    os.environ["PATH"] += os.pathsep + os.path.dirname(sys.executable)


def is_selected(item, options):
    markers = {marker.name for marker in item.iter_markers()}
    exclusive = {"kill_rounds": options.kill_rounds, "soak": options.soak_minutes, "soak_case": options.soak_cases}
    exclusive["kubelet"] = options.kubelet
    if any(exclusive.values()):
        return any(exclusive.get(marker) for marker in markers)
    if "karapace" in markers:
        return bool(options.karapace)
    return not markers & {"kubelet", "soak", "soak_case_only"} and (options.full or "full" not in markers)


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config, items):
    """Runs before `-m` is evaluated, so that `-m serial` sees the markers that are added here."""
    options = config.option
    config.hook.pytest_deselected(items=[item for item in items if not is_selected(item, options)])
    items[:] = [item for item in items if is_selected(item, options)]
    for item in items:
        if scale.mode != scale.GATE and item.get_closest_marker("timed"):
            item.add_marker(pytest.mark.serial)
        if options.kill_rounds or options.soak_minutes or options.soak_cases or options.kubelet:
            seconds = 3600 + 60 * ((options.kill_rounds or 0) + (options.soak_minutes or 0))
            item.add_marker(pytest.mark.timeout(seconds))
    slow_files = {item.path for item in items if item.get_closest_marker("slow")}
    items.sort(key=lambda item: item.path not in slow_files)


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector):
    """Outside CI, skips a file whose client library is not installed."""
    report = yield
    for module, package in CLIENT_PACKAGES.items():
        if report.failed and not environment.IS_CI and f"No module named '{module}'" in str(report.longrepr):
            report.outcome = "skipped"
            report.longrepr = (str(collector.path), 1, f"{module} is missing: pip install {package}")
    return report


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport():
    """Attaches the logs of the test's processes to a failure report."""
    report = yield
    if report.failed:
        for sandbox in Sandbox.active:
            sandbox.has_failed = True
            report.sections.extend(sandbox.report_sections())
    return report


def open_sandbox(request):
    # A client of an earlier test that is left in a reference cycle would reconnect to a cluster that reuses its ports,
    # and create its topics there.
    gc.collect()
    seed = request.config.option.seed
    if seed is None:
        # The gate's result must depend only on the source.
        seed = 1 if scale.mode == scale.GATE else random.randrange(1 << 32)
    is_timed = request.node.get_closest_marker("timed") or request.node.get_closest_marker("serial")
    with Sandbox(environment.data_root(prefer_memory=bool(is_timed)), request.path.stem, seed) as sandbox:
        yield sandbox


@pytest.fixture
def sandbox(request):
    """Owns the directory, ports and processes of one test."""
    yield from open_sandbox(request)


@pytest.fixture(scope="module")
def module_sandbox(request):
    """Owns the directory, ports and processes that the tests of one file share."""
    yield from open_sandbox(request)


@pytest.fixture(scope="module")
def client(cluster):
    """An HTTP client of the console of the test file's `cluster`."""
    return ConsoleClient(cluster)


@pytest.fixture(scope="module")
def browser(module_sandbox, cluster):
    """A browser for the console of the test file's `cluster`."""
    return ConsoleBrowser(module_sandbox, cluster)


@pytest.fixture(scope="module")
def shared_broker(module_sandbox, request):
    cluster = module_sandbox.dev_cluster({"log.retention.check.interval.ms": 500})
    # Fuzzing uses a fixed seed by default, because the tests also assert on the distribution of the outcomes.
    seed = request.config.option.seed
    return BrokerUnderTest(cluster, seed=1 if seed is None else seed).with_shared_topic()


@pytest.fixture
def broker(shared_broker, request):
    """Broker 1 of a `sakia dev` cluster that the tests of one file share. The broker must survive each test."""
    yield shared_broker
    shared_broker.process.assert_alive(request.node.name)


@pytest.fixture(scope="module")
def kafka_tools(module_sandbox):
    """Apache Kafka's command-line tools."""
    return KafkaTools(module_sandbox)
