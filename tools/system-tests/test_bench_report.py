"""`sakia bench report`: the page for the result of a real run, as headless Chromium shows it."""

import json

import pytest

from support import messages
from support.browser import Browser
from support.cluster import run_binary

MARKUP = '<img src="http://127.0.0.1:9/x">'
LABELS = ["small / Sakia", f"small / {MARKUP}", "large / Sakia", "large / Apache Kafka"]

# For each figure: its title, whether it is visible, and its number of visible bars, lines and points.
FIGURES = """[...document.querySelectorAll("figure")].map(figure => [
    figure.querySelector("h3").textContent,
    figure.querySelector("svg").getBoundingClientRect().height > 20,
    [...figure.querySelectorAll('[fill="#0072B2"], [stroke="#0072B2"]')].filter(e => e.getBBox().width > 0).length,
])"""

TEXT_COLOR = 'getComputedStyle(document.querySelector("svg text")).fill'


@pytest.fixture(scope="module")
def browser(module_sandbox):
    return Browser(module_sandbox)


@pytest.fixture(scope="module")
def directory(module_sandbox):
    """Contains run.json, and a report and a headline chart that compare copies of it."""
    path = module_sandbox.path
    cluster = module_sandbox.dev_cluster()
    options = "--rate", "100kB/s", "--warmup", "1s", "--duration", "2s", "--json", path / "run.json"
    result = run_binary("sakia", "bench", "e2e", "--bootstrap-server", cluster.bootstrap, *options)
    assert result.returncode == 0, result.stderr
    run = json.loads((path / "run.json").read_text())
    copies = [path / f"{number}.json" for number in range(len(LABELS))]
    for copy, label in zip(copies, LABELS):
        copy.write_text(json.dumps({**run, "label": label, "warnings": [MARKUP]}))
    result = report(*copies, "-o", path / "report.html", "--headline", path / "headline.svg")
    assert result.returncode == 0, result.stderr
    return path


def report(*args):
    return run_binary("sakia", "bench", "report", *args)


def test_charts_are_drawn_without_any_request(browser, directory):
    browser.open(directory / "report.html")
    figures = browser.evaluate(FIGURES)
    titles = {title for title, _, _ in figures}
    assert {"Throughput", "Produce throughput", "End-to-end latency by percentile", "Broker CPU"} <= titles
    assert all(is_visible and shapes > 0 for _, is_visible, shapes in figures), figures
    assert MARKUP in browser.evaluate("document.body.innerText")
    assert browser.requested_urls() == [(directory / "report.html").as_uri()]
    assert browser.log() == []


def test_content_security_policy_blocks_requests(browser, directory):
    browser.open(directory / "report.html")
    violation = f"""new Promise(resolve => {{
        addEventListener("securitypolicyviolation", event => resolve(event.blockedURI));
        setTimeout(resolve, 20000);
        document.body.insertAdjacentHTML("beforeend", '{MARKUP}');
    }})"""
    assert browser.evaluate(violation) == "http://127.0.0.1:9/x"


@pytest.mark.parametrize("file", ["report.html", "headline.svg"])
def test_chart_text_follows_the_color_scheme(browser, directory, file):
    browser.open(directory / file)
    assert browser.evaluate('document.querySelector("parsererror") === null')
    browser.set_color_scheme("light")
    light = browser.evaluate(TEXT_COLOR)
    browser.set_color_scheme("dark")
    assert browser.evaluate(TEXT_COLOR) != light


def test_file_of_a_newer_format_is_named_and_nothing_is_written(directory):
    newer, output = directory / "newer.json", directory / "rejected.html"
    newer.write_text('{"format_version": 1000}')
    result = report(directory / "run.json", newer, "-o", output)
    assert result.returncode == 2 and f"{newer} {messages.REPORT_OTHER_FORMAT}" in result.stderr
    assert not output.exists()


def test_result_files_are_not_overwritten(directory):
    before = (directory / "0.json").read_text()
    assert report("-o", directory / "0.json", directory / "1.json").returncode == 2
    assert (directory / "0.json").read_text() == before
