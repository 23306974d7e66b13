"""Compares Sakia's responses with those of Apache Kafka. differential/README.md explains how to add cases."""

import re

import pytest

from differential.authorization import cases as authorization
from differential.authorization.matrix import Matrix
from differential.cluster import ClusterRunner, ThreeBrokerCluster, broker_config
from differential.compare import describe
from differential.registry import load_areas
from differential.runner import Runner, SingleBrokerCluster, advertised_versions
from support.environment import REPOSITORY
from support.kafka_broker import KafkaBroker, KafkaCluster

AREAS = load_areas()


@pytest.fixture(scope="module")
def sakia_address(module_sandbox):
    return SingleBrokerCluster(module_sandbox).start_all().address(1)


@pytest.fixture(scope="module")
def runner(module_sandbox, sakia_address, request):
    return Runner(request.config.option.kafka or KafkaBroker(module_sandbox).address, sakia_address)


@pytest.fixture(scope="module")
def cluster_runner(module_sandbox):
    return ClusterRunner(KafkaCluster(module_sandbox, broker_config), ThreeBrokerCluster(module_sandbox).start_all())


def test_every_deliberate_difference_is_documented():
    page = (REPOSITORY / "docs/COMPATIBILITY.md").read_text()
    documented = set(re.findall(r"\(`([a-z0-9-]+)`\)", page))
    areas = [*AREAS.values(), authorization.area]
    assert {entry.name for area in areas for entry in area.deliberate_differences} == documented


def test_every_advertised_version_has_a_scenario(sakia_address):
    advertised = advertised_versions(sakia_address)
    missing = {(api, version) for api, versions in advertised.items() for version in versions}
    for area in AREAS.values():
        for scenario in () if area.is_clustered else area.scenarios:
            missing -= {(scenario.api, version) for version in scenario.versions(advertised)}
    assert not sorted(missing)


def test_every_advertised_api_has_an_authorization_case(sakia_address):
    advertised = advertised_versions(sakia_address)
    assert {case.api for case in authorization.CASES if case.versions(advertised)} == set(advertised)


@pytest.mark.full
@pytest.mark.slow
@pytest.mark.parametrize("name", AREAS)
def test_responses_match_kafka(name, sandbox, request):
    area, pattern = AREAS[name], request.config.option.scenarios
    if area.config:
        sakia = SingleBrokerCluster(sandbox, area.config).start_all()
        runner = Runner(KafkaBroker(sandbox, area.config).address, sakia.address(1))
    else:
        runner = request.getfixturevalue("cluster_runner" if area.is_clustered else "runner")
    responses_before = runner.responses
    differences = [
        difference
        for scenario in area.scenarios
        for version in scenario.versions(runner.advertised)
        if re.search(pattern or "", f"{scenario.function.__name__} v{version}")
        for difference in runner.run(scenario, version)
    ]
    print(f"{name}: compared {runner.responses - responses_before} responses")

    accepted = [entry for other in AREAS.values() for entry in other.deliberate_differences]
    unexpected = [found for found in differences if not any(entry.matches(found) for entry in accepted)]
    if unexpected:
        pytest.fail(describe(unexpected), pytrace=False)
    obsolete = [entry for entry in area.deliberate_differences if not any(map(entry.matches, differences))]
    assert pattern or not obsolete, f"these deliberate differences no longer occur: {obsolete}"


@pytest.mark.full
@pytest.mark.slow
@pytest.mark.timeout(1800)
def test_authorization_matrix_matches_kafka(sandbox, request):
    matrix, pattern = Matrix(sandbox), request.config.option.scenarios
    differences = [
        difference
        for case in authorization.CASES
        for version in case.versions(matrix.advertised)
        if re.search(pattern or "", f"{case.api} {case.label} v{version}")
        for difference in matrix.run(case, version)
    ]
    print(f"authorization: compared {matrix.responses} responses")

    accepted = authorization.area.deliberate_differences
    unexpected = [found for found in differences if not any(entry.matches(found) for entry in accepted)]
    if unexpected:
        pytest.fail(describe(unexpected), pytrace=False)
    obsolete = [entry for entry in accepted if not any(map(entry.matches, differences))]
    assert pattern or not obsolete, f"these deliberate differences no longer occur: {obsolete}"
