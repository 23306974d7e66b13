"""What all pages of the console share: navigation, escaping, keyboard use, refreshing, logins and probes."""

import base64
import contextlib
import json
import re
import signal
import socket
import ssl
import urllib.parse

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import ScramCredentialInfo, ScramMechanism, UserScramCredentialUpsertion

from support.cluster import BROKERS, CONTROLLER, ServerCluster, run_binary
from support.console import PAGE_BYTES_MAX, ConsoleBrowser, ConsoleClient, HttpClient, crawl, routes
from support.identity_provider import AUDIENCE, IdentityProvider
from support.secure_listeners import OAUTH_MODULE
from support.security import CertificateAuthority, SecuredCluster
from support.wait import wait_for

MARKUP = '<img src="http://127.0.0.1:9/x" onerror="alert(1)">\u202e'


def populate(config):
    """Writes a record to `payroll` and commits its offset, with markup wherever a client chooses the text."""
    config = config | {"client.id": MARKUP}
    producer = Producer(config)
    producer.produce("payroll", key=MARKUP, value=MARKUP, headers={MARKUP: MARKUP}, partition=0)
    assert producer.flush(60) == 0
    consumer = Consumer(config | {"group.id": MARKUP})
    consumer.commit(offsets=[TopicPartition("payroll", 0, 1)], asynchronous=False)
    consumer.close()


def paths_of(pages):
    return {link.split("?")[0] for link in pages}


@pytest.fixture(scope="module")
def cluster(module_sandbox):
    cluster = module_sandbox.dev_cluster({"offsets.topic.num.partitions": 2})
    cluster.create_topic("payroll", 2)
    populate({"bootstrap.servers": cluster.bootstrap})
    return cluster


@pytest.fixture(scope="module")
def shared_browser(module_sandbox, cluster):
    return ConsoleBrowser(module_sandbox, cluster)


@pytest.fixture
def browser(shared_browser):
    shared_browser.resize(1280)
    return shared_browser


def test_links_lead_to_every_route_and_client_text_is_escaped(browser):
    pages = crawl(browser.visit)
    assert paths_of(pages) == routes()
    assert any("&lt;img src=" in page and "\\u202E" in page for page in pages.values())


@pytest.mark.full
def test_hostile_parameters_neither_fail_nor_inflate_a_page(cluster):
    client, group = ConsoleClient(cluster), urllib.parse.quote(MARKUP)
    parameters = {
        "/topics?": ["q", "page", "sort"],
        "/topic?": ["name"],
        "/broker?": ["id"],
        "/groups?": ["q", "topic"],
        "/group?": ["id"],
        **{f"/{name}?": ["q", "page", "sort"] for name in ("clients", "transactions", "users", "acls", "quotas")},
        f"/group?id={group}&": ["q", "members_page", "range"],
        "/records?topic=payroll&": ["partition", "offset", "time", "before", "from"],
        "/records?topic=payroll&partition=0&single=1&": ["offset"],
        "/wal?": ["reason"],
        "/cost?": ["tab", "range"],
    }
    numbers = [0, -1, 2**31 - 1, 2**63 - 1, -(2**63), 2**64 - 1, f"0:{2**63 - 1}", f"0:{-(2**63)}", "NaN"]
    values = [*numbers, f"{2**64 - 1}s1000ms", "9999-12-31", "%ff%00%", group, "'" * 1900, "'&" * 950]
    for prefix, names in parameters.items():
        for link in (f"{prefix}{name}={value}" for name in names for value in values):
            response = client.request("GET", link)
            assert response.status in (200, 400, 404, 414) and '<img src="http' not in response.text, link
            assert len(response.text.encode()) < PAGE_BYTES_MAX / 2, link


@pytest.mark.full
def test_stalled_clients_do_not_block_probes_or_pages(cluster):
    requests = [b"", b"GET / HT", b"POST /login HTTP/1.1\r\nContent-Length: 9\r\n\r\n", b"GET /none HTTP/1.1\r\n\r\n"]
    servers = {cluster.http_port(1): ("/health", "/ready", "/metrics"), cluster.console_port: ("/health", "/topics")}
    for port, paths in servers.items():
        with contextlib.ExitStack() as stalled:
            for request in requests * 80:
                stalled.enter_context(socket.create_connection(("127.0.0.1", port))).sendall(request)
            assert {HttpClient(port).get(path).status for path in paths} == {200}


@pytest.mark.full
def test_every_page_is_accessible_and_fits_a_phone(browser, cluster):
    for number, link in enumerate([*crawl(ConsoleClient(cluster).page), "/none"]):
        browser.resize(1280)
        browser.visit(link, status=404 if link == "/none" else 200)
        browser.assert_accessible()
        browser.screenshots(f"page-{number}")
        browser.resize(400)
        browser.screenshots(f"page-{number}-narrow", ["light"])
        assert browser.evaluate("document.documentElement.scrollWidth") <= 400, link


@pytest.mark.full
def test_keyboard_reaches_the_content_the_search_and_the_theme(browser):
    browser.visit("/topics")
    browser.press("Tab")
    assert browser.texts(":focus") == ["Skip to content"]
    assert browser.evaluate("getComputedStyle(document.activeElement).outlineStyle") == "solid"
    browser.press("Enter")
    assert browser.evaluate("document.activeElement.tagName") == "MAIN"
    with browser.navigation():
        browser.press("/", *"pay", "Enter")
    assert "q=pay" in browser.location() and len(browser.rows()) == 1

    background = "getComputedStyle(document.body).backgroundColor"
    light = browser.evaluate(background)
    for is_light in (False, True):
        browser.evaluate("document.getElementById('theme-toggle').focus()")
        browser.press("Enter")
        browser.visit("/")
        assert (browser.evaluate(background) == light) == is_light


@pytest.mark.full
def test_refresh_updates_the_page_unless_it_is_in_use_or_paused(browser, cluster):
    def refresh():
        browser.evaluate("document.dispatchEvent(new Event('visibilitychange'))")
        return browser.text("#refresh-status")

    browser.visit("/topics")
    browser.press("/", "x")
    cluster.create_topic("later", 1)
    assert "while in use" in refresh()
    browser.evaluate("document.activeElement.blur()")
    assert "while in use" in refresh()
    browser.fill(q="")
    browser.evaluate("getSelection().selectAllChildren(document.querySelector('h1'))")
    assert "while in use" in refresh()
    browser.evaluate("getSelection().empty(); document.getElementById('refresh-toggle').click()")
    assert refresh().startswith("Paused ·") and "later" not in browser.text()
    browser.evaluate("document.getElementById('refresh-toggle').click()")
    wait_for("the new topic", lambda: "later" in browser.text(), 30)
    cluster.create_topic("latest", 1)
    wait_for("a periodic refresh", lambda: "latest" in browser.text(), 60)
    assert browser.errors() == []


@pytest.mark.full
def test_pages_name_the_first_bootstrap_broker_if_it_hangs_or_was_killed(browser, cluster):
    links = list(crawl(ConsoleClient(cluster).page))
    with cluster.paused(1):
        browser.visit("/topics")
        assert "Data from broker 1 is missing" in browser.text(".notice")
    cluster.kill(1)
    for link in links:
        # A group has no page while its coordinator is down, and broker 1 may be that coordinator.
        if not link.startswith("/group?"):
            browser.visit(link)
    wait_for("broker 1 to be fenced", lambda: "missing: fenced" in browser.visit("/"), 60)
    browser.screenshots("killed-broker")
    for link in links:
        browser.visit(link)
        browser.assert_accessible()
    cluster.restart(1)
    wait_for("broker 1 to return", lambda: "Data from broker" not in browser.visit("/topics"), 60)


@pytest.mark.full
def test_probes_respond_without_a_controller(sandbox):
    cluster = ServerCluster(sandbox, {"http.auth.token": "secret"})
    broker, controller = HttpClient(cluster.http_port(1)), HttpClient(cluster.http_port(CONTROLLER))
    cluster.start(1)
    wait_for("the broker to wait", lambda: "registering" in broker.get("/ready").text, 60, OSError)
    assert [broker.get(path).status for path in ("/health", "/ready", "/metrics")] == [200, 503, 401]
    assert broker.request("GET", "/", headers={"Authorization": "Bearer secret"}).status == 404
    cluster.start(CONTROLLER)
    wait_for("readiness", lambda: broker.get("/ready").status == controller.get("/ready").status == 200, 60, OSError)


@pytest.mark.full
def test_console_starts_before_the_brokers_and_requires_its_token(sandbox):
    cluster = ServerCluster(sandbox, {"default.replication.factor": 2})
    cluster.start_console({"console.auth.token": "secret", "console.records": "none"})
    client = ConsoleClient(cluster)
    bearer = {"Authorization": "Bearer secret"}
    basic = {"Authorization": f"Basic {base64.b64encode(b'anyone:secret').decode()}"}
    assert [client.get(path).status for path in ("/health", "/topics")] == [200, 401]
    response = client.request("GET", "/topics", headers=bearer)
    assert response.status == 503 and "Waiting for metadata" in response.text

    cluster.start_all().create_topic("payroll", 1)
    wait_for("the topic", lambda: "payroll" in client.request("GET", "/topics", headers=basic).text, 30)
    paths = ("/records?topic=payroll", "/metrics", "/ready")
    assert [client.request("GET", path, headers=bearer).status for path in paths] == [404] * 3
    assert cluster.console.stop(signal.SIGTERM) == 0

    cluster.start_console({"console.allowed.hosts": "console.example.com"})
    hosts = ("console.example.com", "attacker.example.com")
    assert [client.request("GET", "/topics", headers={"Host": host}).status for host in hosts] == [200, 421]


@pytest.mark.full
def test_console_does_not_share_a_port_with_another_process(cluster):
    for address in (f"127.0.0.1:{cluster.console_port}", cluster.address(1)):
        result = run_binary("sakia", "console", "-b", cluster.bootstrap, "--listen", address, timeout=30)
        assert result.returncode == 2 and "console.listen" in result.stderr, address


@pytest.mark.full
def test_console_does_not_offer_its_certificate_to_anonymous_visitors(sandbox):
    ca = CertificateAuthority(sandbox.path / "tls")
    stores = {"ssl.keystore.location": ca.pem_keystore("console"), "ssl.truststore.location": ca.certificate}
    path = sandbox.write_properties("console", stores | {"security.protocol": "SSL", "ssl.keystore.type": "PEM"})
    for host in ("0.0.0.0", "127.0.0.1"):
        options = ["--listen", f"{host}:{sandbox.reserve_ports()}", "--command-config", path, "-b", "127.0.0.1:1"]
        result = run_binary("sakia", "console", *options, timeout=30)
        assert result.returncode == 2 and "console.auth.token" in result.stderr


@pytest.mark.full
def test_console_takes_no_passwords_from_the_network_without_https(sandbox):
    login = {"security.protocol": "SASL_PLAINTEXT", "sasl.mechanism": "PLAIN", "sasl.username": "a"}
    path = sandbox.write_properties("console", login | {"sasl.password": "b"})
    options = ["--listen", f"0.0.0.0:{sandbox.reserve_ports()}", "--command-config", path, "-b", "127.0.0.1:1"]
    result = run_binary("sakia", "console", *options, timeout=30)
    assert result.returncode == 2 and "console.ssl.keystore.location" in result.stderr


def set_password(admin, user, password):
    credential = ScramCredentialInfo(ScramMechanism.SCRAM_SHA_512, 4096)
    upsertion = UserScramCredentialUpsertion(user, credential, password.encode())
    admin.alter_user_scram_credentials([upsertion])[user].result(30)


@pytest.mark.full
def test_login_is_required_and_acls_apply(sandbox):
    cluster = SecuredCluster(sandbox, {"offsets.topic.num.partitions": 2, "broker.session.timeout.ms": 30_000})
    cluster.start_all().create_topic("payroll", 1)
    populate(cluster.client_config("admin"))
    admin, tls = cluster.admin_client(), ssl.create_default_context(cafile=cluster.ca.certificate)
    client_auth = {"console.ssl.client.auth": "requested", "console.ssl.truststore.location": cluster.ca.certificate}
    cluster.start_console(client_auth | {"console.auth.token": "secret"})

    # Neither the token nor the certificate of a super user replaces a login.
    with_certificate = ssl.create_default_context(cafile=cluster.ca.certificate)
    with_certificate.load_cert_chain(cluster.ca.directory / "node.crt", cluster.ca.directory / "node.key")
    visitor = ConsoleClient(cluster, with_certificate)
    responses = [visitor.request("GET", path, headers={"Authorization": "Bearer secret"}) for path in routes()]
    assert {(response.status, response.headers["Location"][:6]) for response in responses} == {(303, "/login")}
    client = ConsoleClient(cluster, tls=tls)
    assert client.get("/login").status == 401

    # Chromium would wait for its user to choose a certificate.
    assert cluster.console.stop() == 0
    cluster.start_console()
    cookie = client.log_in("admin", cluster.passwords["admin"]).headers["Set-Cookie"]
    assert cookie.startswith("__Host-") and all(flag in cookie for flag in ("HttpOnly", "SameSite", "Secure"))
    links = list(crawl(client.page))
    assert paths_of(links) == routes()

    # A user without ACLs learns no name from any page, although the console's own user may describe everything.
    client.log_in("alice", cluster.passwords["alice"])
    for link in links:
        response = client.get(link)
        assert response.status in (200, 403, 404), link
        assert response.status != 200 or not any(name in response.text for name in ("payroll", "onerror")), link

    set_password(admin, "bob", "first")
    cluster.admin("acl", "create", "--principal", "bob", "--operation", "describe", "--topic", "payroll")
    other = ConsoleClient(cluster, tls)
    wait_for("bob to exist", lambda: other.log_in("bob", "first").status == 303, 4)
    wait_for("the ACL", lambda: other.get("/topic", name="payroll").status == 200, 30)

    browser = ConsoleBrowser(sandbox, cluster, "https")
    browser.visit("/topic", name="payroll")
    assert browser.location().startswith("/login?next=")
    browser.fill(username="bob", password="wrong")
    browser.click("Log in", status=403)
    browser.screenshots("login")
    browser.assert_accessible()
    browser.fill(password="first")
    browser.click("Log in")
    assert browser.location() == "/topic?name=payroll"
    browser.visit("/records", status=403, topic="payroll")
    assert "Read permission" in browser.text()
    browser.click("Log out")
    browser.visit("/")
    assert browser.location() == "/login"

    set_password(admin, "bob", "second")
    wait_for("the session to end", lambda: other.get("/").status == 303, 30)


@pytest.mark.full
def test_console_of_a_secure_dev_cluster_samples_the_brokers(sandbox):
    cluster = sandbox.dev_cluster(args=["--secure"])
    files = cluster.data_dir / "secure"
    client = ConsoleClient(cluster, ssl.create_default_context(cafile=files / "ca.pem"))
    assert client.log_in("admin", (files / "admin.password").read_text().strip()).status == 303
    wait_for("data from both brokers", lambda: "Data from broker" not in client.page("/brokers"), 30)
    wait_for("a chart", lambda: re.search(r'data-values="[^"]*B/s', client.page("/")), 60)


@pytest.mark.full
def test_oauth_token_gives_a_session_until_it_expires(sandbox):
    cluster = SecuredCluster(sandbox)
    provider, keys = sandbox.enter(IdentityProvider(cluster.ca)), sandbox.path / "jwks.json"
    keys.write_text(json.dumps(provider.jwks))
    oauth = {
        "sasl.enabled.mechanisms": "PLAIN,OAUTHBEARER",
        "listener.name.client.oauthbearer.sasl.jaas.config": f"{OAUTH_MODULE} required;",
        "sasl.oauthbearer.jwks.endpoint.url": keys.as_uri(),
        "sasl.oauthbearer.expected.audience": AUDIENCE,
        "sasl.oauthbearer.clock.skew.seconds": 0,
    }
    cluster.start(CONTROLLER)
    for node in BROKERS:
        cluster.start(node, oauth)
    cluster.wait_until_ready()
    client = ConsoleClient(cluster, tls=ssl.create_default_context(cafile=cluster.ca.certificate))
    wait_for("the field for a token", lambda: "OAuth access token" in client.page("/login"), 30)
    forged = provider.token("admin").rsplit(".", 1)[0] + "." + provider.token("dave").rsplit(".", 1)[1]
    assert client.request("POST", "/login", {"token": forged}).status == 403
    assert client.request("POST", "/login", {"token": provider.token("dave", lifetime=8)}).status == 303
    assert "dave" in client.page("/topics")
    wait_for("the token to expire", lambda: client.get("/topics").status == 303, 30)
