"""Polling with a deadline."""

import time

POLL_INTERVAL = 0.05


def wait_for(description, condition, timeout, ignore=()):
    """Polls `condition` until it returns a true value, and returns that value.

    Exceptions of the types in `ignore` count as false. Fails the test after `timeout` seconds.
    """
    __tracebackhide__ = True
    deadline = time.monotonic() + timeout
    while True:
        detail = ""
        try:
            if result := condition():
                return result
        except ignore as error:
            detail = f": {error}"
        if time.monotonic() > deadline:
            raise AssertionError(f"timed out after {timeout} s waiting for {description}{detail}")
        time.sleep(POLL_INTERVAL)


def eventually(check, timeout, ignored=()):
    """Repeats `check` until its assertions pass, and returns its result. Raises the last failure after `timeout`.

    The exceptions in the tuple `ignored` count as failed assertions.
    """
    __tracebackhide__ = True
    deadline = time.monotonic() + timeout
    while True:
        try:
            return check()
        except (AssertionError, *ignored):
            if time.monotonic() > deadline:
                raise
        time.sleep(POLL_INTERVAL)


def sleep_until(deadline):
    """Sleeps until `time.monotonic()` reaches `deadline`."""
    time.sleep(max(0.0, deadline - time.monotonic()))
