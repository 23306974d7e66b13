"""Opens the pages of the console in Chromium, or with a plain HTTP client.

    browser = ConsoleBrowser(sandbox, cluster)
    browser.visit("/topic", name="orders")
    assert browser.rows() == [...] and "orders" in browser.text()
    browser.screenshots("topic")

Both start a console for a cluster that has none. Its history begins then, so create them before the traffic.

Every page that `ConsoleBrowser` loads must have no error in the browser's log, violate no Content-Security-Policy,
request nothing from another origin and weigh at most 300 KB. Set SAKIA_SCREENSHOTS to keep the screenshots.
"""

import base64
import collections
import contextlib
import html
import http.client
import json
import os
import re
import urllib.parse
from pathlib import Path

from support.browser import Browser
from support.environment import REPOSITORY, TARGET_DIR, missing_prerequisite
from support.wait import wait_for

PAGE_BYTES_MAX = 300_000
AXE = Path(os.environ.get("SAKIA_AXE") or TARGET_DIR / "node/node_modules/axe-core/axe.min.js")
KEY_CODES = {"Tab": 9, "Enter": 13, "Escape": 27, "ArrowLeft": 37, "ArrowRight": 39}

Response = collections.namedtuple("Response", "status headers text")


def routes():
    """Returns the paths in the console's route table."""
    table = (REPOSITORY / "tools/console/src/pages/mod.rs").read_text()
    return set(re.findall(r'Route::\w+\(\s*"([^"]+)"', table))


def target(path, **params):
    return f"{path}?{urllib.parse.urlencode(params)}" if params else path


def crawl(load):
    """Follows the links from `/`, one for each kind of page. `load` opens a target and returns its HTML.

    Returns the HTML of each target.
    """
    pages, kinds, pending = {}, set(), collections.deque(["/"])
    while pending:
        link = pending.popleft()
        url = urllib.parse.urlsplit(link)
        kind = (url.path, dict(urllib.parse.parse_qsl(url.query)).get("tab"))
        if kind not in kinds and url.path in routes():
            kinds.add(kind)
            pages[link] = load(link)
            pending.extend(map(html.unescape, re.findall(r'<a [^>]*href="(/[^"#]*)', pages[link])))
    return pages


class HttpClient:
    """A client without a browser. It keeps its session cookie and follows no redirects. `tls` is an SSL context."""

    def __init__(self, port, tls=None):
        self.address, self.tls, self.cookie = f"127.0.0.1:{port}", tls, None

    def request(self, method, path, form=None, headers=None):
        if self.tls:
            connection = http.client.HTTPSConnection(self.address, timeout=30, context=self.tls)
        else:
            connection = http.client.HTTPConnection(self.address, timeout=30)
        headers = ({"Cookie": self.cookie} if self.cookie else {}) | (headers or {})
        with contextlib.closing(connection):
            connection.request(method, path, form and urllib.parse.urlencode(form), headers)
            response = connection.getresponse()
            if cookie := response.headers["Set-Cookie"]:
                self.cookie = cookie.split(";")[0]
            return Response(response.status, response.headers, response.read().decode())

    def get(self, path, **params):
        return self.request("GET", target(path, **params))

    def page(self, path, **params):
        """Returns the HTML of a page that must exist."""
        response = self.get(path, **params)
        assert response.status == 200, f"{path}: {response.status} {response.text[-2000:]}"
        return response.text


class ConsoleClient(HttpClient):
    def __init__(self, cluster, tls=None):
        cluster.ensure_console()
        super().__init__(cluster.console_port, tls)

    def log_in(self, user, password):
        return self.request("POST", "/login", {"username": user, "password": password})


class ConsoleBrowser(Browser):
    def __init__(self, sandbox, cluster, scheme="http"):
        cluster.ensure_console()
        super().__init__(sandbox)
        self.origin = f"{scheme}://127.0.0.1:{cluster.console_port}"
        self.screenshot_dir = Path(os.environ.get("SAKIA_SCREENSHOTS") or sandbox.path / "screenshots")
        self.call("Runtime.enable")
        # The weight of a page includes its assets.
        self.call("Network.setCacheDisabled", cacheDisabled=True)
        self.call("Security.setIgnoreCertificateErrors", ignore=True)
        self.call("Emulation.setFocusEmulationEnabled", enabled=True)
        self.resize(1280)

    def resize(self, width, height=800):
        self.call("Emulation.setDeviceMetricsOverride", width=width, height=height, deviceScaleFactor=1, mobile=False)

    def visit(self, path, status=200, **params):
        """Opens and checks a page, and returns its HTML."""
        with self.navigation(status):
            self.call("Page.navigate", url=self.origin + target(path, **params))
        return self.evaluate("document.documentElement.outerHTML")

    @contextlib.contextmanager
    def navigation(self, status=200):
        """Waits for the page that the block opens, and checks it."""
        self.evaluate("0")
        self.events.clear()
        yield
        while not self._events("Page.loadEventFired"):
            self._receive()
        wait_for("the page to load", lambda: self.evaluate("document.readyState") == "complete", 60)
        location = self.location()
        document = [event for event in self._events("Network.responseReceived") if event["type"] == "Document"][-1]
        assert document["response"]["status"] == status, f"{location}: {self.text('body')[:2000]}"
        assert self.errors(ignored_status=status) == [], location
        assert [url for url in self.requested_urls() if not url.startswith((self.origin + "/", "data:"))] == []
        assert self.weight() <= PAGE_BYTES_MAX, f"{location} weighs {self.weight()} bytes"

    def errors(self, ignored_status=None):
        """Returns the exceptions, console messages and complaints of the browser since the page was opened."""
        log = [text for text in self.log() if f"status of {ignored_status}" not in text]
        return log + self._events("Runtime.exceptionThrown") + self._events("Runtime.consoleAPICalled")

    def _events(self, method):
        events = super()._events(method)
        # The browser's hints for developers are not errors.
        return [event for event in events if event.get("entry", {}).get("level") != "verbose"]

    def weight(self):
        """Returns the bytes of the page and its assets."""
        entries = "[...performance.getEntriesByType('navigation'), ...performance.getEntriesByType('resource')]"
        return sum(self.evaluate(f"{entries}.map(entry => entry.decodedBodySize)"))

    def location(self):
        return self.evaluate("location.pathname + location.search")

    def texts(self, selector):
        """Returns the visible text of each element that matches a CSS selector."""
        return self.evaluate(f"[...document.querySelectorAll({json.dumps(selector)})].map(it => it.innerText.trim())")

    def text(self, selector="main"):
        return "\n".join(self.texts(selector))

    def rows(self, table="main"):
        """Returns the text of the cells in each body row below a selector."""
        rows = f"[...document.querySelectorAll({json.dumps(table + ' tbody tr')})]"
        return self.evaluate(f"{rows}.map(row => [...row.cells].map(cell => cell.innerText.trim()))")

    def click(self, text, status=200):
        """Clicks the first link or button with this text, and checks the page that it opens."""
        with self.navigation(status):
            controls = "[...document.querySelectorAll('a, button')]"
            self.evaluate(f"{controls}.find(it => it.innerText.trim() === {json.dumps(text)}).click()")

    def fill(self, **values):
        """Sets form fields by name."""
        for name, value in values.items():
            self.evaluate(f"document.querySelector('[name={name}]').value = {json.dumps(str(value))}")

    def press(self, *keys):
        """Presses keys, each of which is a character or a name in KEY_CODES."""
        for key in keys:
            event = {"key": key, "windowsVirtualKeyCode": KEY_CODES.get(key, 0)}
            text = {"Enter": "\r"}.get(key, "" if key in KEY_CODES else key)
            self.call("Input.dispatchKeyEvent", type="keyDown", text=text, **event)
            self.call("Input.dispatchKeyEvent", type="keyUp", **event)

    def log_in(self, user, password, status=200):
        self.visit("/login")
        self.fill(username=user, password=password)
        self.click("Log in", status)

    def screenshots(self, name, schemes=("light", "dark")):
        """Saves the whole page as NAME-light.png and NAME-dark.png."""
        self.screenshot_dir.mkdir(parents=True, exist_ok=True)
        for scheme in schemes:
            self.set_color_scheme(scheme)
            width, height = self.evaluate("[innerWidth, document.documentElement.scrollHeight]")
            clip = {"x": 0, "y": 0, "width": width, "height": height, "scale": 1}
            image = self.call("Page.captureScreenshot", clip=clip, captureBeyondViewport=True)
            (self.screenshot_dir / f"{name}-{scheme}.png").write_bytes(base64.b64decode(image["data"]))
        self.set_color_scheme("light")

    def assert_accessible(self):
        """Fails if axe-core has a serious or critical finding in either theme. Use this only in tests for --full."""
        if not AXE.exists():
            missing_prerequisite(f"axe-core is missing: npm install --prefix {TARGET_DIR / 'node'} axe-core")
        self.evaluate(AXE.read_text() + ";0")
        for scheme in ("dark", "light"):
            self.set_color_scheme(scheme)
            violations = self.evaluate("axe.run({resultTypes: ['violations']}).then(result => result.violations)")
            findings = [
                (violation["id"], node["html"][:200], node["failureSummary"])
                for violation in violations
                for node in violation["nodes"][:3]
                if violation["impact"] in ("serious", "critical")
            ]
            assert findings == [], f"{self.location()} in the {scheme} theme"
