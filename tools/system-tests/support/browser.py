"""Drives headless Chromium through the DevTools protocol, over a pipe."""

import itertools
import json
import subprocess

from support.environment import require_program
from support.wait import wait_for

OPTIONS = [
    "--headless",
    "--remote-debugging-pipe",
    # The sandbox does not work for root or in most containers, and the tests only open their own pages.
    "--no-sandbox",
    "--disable-gpu",
    "--disable-dev-shm-usage",
    "--disable-background-networking",
    "--no-first-run",
]

# Chromium reads commands from file descriptor 3 and writes to 4.
REDIRECT = 'exec chromium "$@" 3<&0 4>&1 </dev/null >&2'


class Browser:
    """A browser with one tab, which records its events."""

    def __init__(self, sandbox):
        require_program("chromium", "apt-get install chromium")
        home = sandbox.path / "chromium"
        command = ["sh", "-c", REDIRECT, "sh", *OPTIONS, f"--user-data-dir={home}"]
        self.process = sandbox.spawn("chromium", command, {"HOME": str(home)}, stdout=subprocess.PIPE)
        self.ids = itertools.count(1)
        self.unread = b""
        self.events = []
        self.session = {}
        tab = self.call("Target.createTarget", url="about:blank")
        self.session = self.call("Target.attachToTarget", **tab, flatten=True)
        for domain in ("Page", "Network", "Log"):
            self.call(f"{domain}.enable")

    def _receive(self):
        while b"\0" not in self.unread:
            data = self.process.popen.stdout.read1()
            assert data, "Chromium exited"
            self.unread += data
        text, self.unread = self.unread.split(b"\0", 1)
        message = json.loads(text)
        if "method" in message:
            self.events.append(message)
        return message

    def call(self, method, **params):
        """Sends a command and returns its result."""
        command = {"id": next(self.ids), "method": method, "params": params, **self.session}
        self.process.popen.stdin.write(json.dumps(command).encode() + b"\0")
        self.process.popen.stdin.flush()
        while (message := self._receive()).get("id") != command["id"]:
            pass
        assert "error" not in message, message
        return message["result"]

    def open(self, path):
        """Loads a file, and forgets the events of the previous page."""
        self.events.clear()
        self.call("Page.navigate", url=path.as_uri())
        loaded = [path.as_uri(), "complete"]
        wait_for("the page to load", lambda: self.evaluate("[location.href, document.readyState]") == loaded, 60)

    def evaluate(self, expression):
        """Returns the value of a JavaScript expression, which may be a promise."""
        result = self.call("Runtime.evaluate", expression=expression, returnByValue=True, awaitPromise=True)
        assert "exceptionDetails" not in result, result
        return result["result"].get("value")

    def set_color_scheme(self, scheme):
        self.call("Emulation.setEmulatedMedia", features=[{"name": "prefers-color-scheme", "value": scheme}])

    def requested_urls(self):
        """Returns every URL that the page tried to load, including its own."""
        return [params["request"]["url"] for params in self._events("Network.requestWillBeSent")]

    def log(self):
        """Returns the browser's complaints about the page, such as violations of its Content-Security-Policy."""
        return [params["entry"]["text"] for params in self._events("Log.entryAdded")]

    def _events(self, method):
        return [event["params"] for event in self.events if event["method"] == method]
