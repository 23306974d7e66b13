"""The faults that a proxy `Rule` can apply.

A fault is an async function that takes the request and returns a response, or raises `ResetConnection`. The synchronous
functions here build faults from parameters.
"""

import asyncio
import dataclasses
import datetime
import email.utils
import itertools
import re
import time

from support.proxy import Message, Request, ResetConnection, StoreConnection

# S3 rejects a request whose time differs from its own by more than this.
MAX_CLOCK_SKEW = datetime.timedelta(minutes=15)
AMZ_DATE = "%Y%m%dT%H%M%SZ"
# The event loop keeps only weak references to tasks.
PENDING_TASKS = set()


def error(status, code, **headers):
    """Responds with an S3 error without forwarding the request."""
    body = f'<?xml version="1.0" encoding="UTF-8"?><Error><Code>{code}</Code><Message>injected</Message></Error>'

    async def fault(_request):
        response = Message(f"HTTP/1.1 {status} {code}", [("content-type", "application/xml")], body.encode())
        return response.with_headers(content_length=len(body), **headers)

    return fault


async def reset(_request):
    """Resets the connection without forwarding the request."""
    raise ResetConnection


async def drop_response(request):
    """Forwards the request, and then resets the connection instead of responding."""
    await request.forward()
    raise ResetConnection


async def hang(request):
    """Neither forwards the request nor responds, until the client disconnects."""
    await request.reader.read()
    raise ResetConnection


def forward_after_reset(seconds):
    """Resets the connection at once, and forwards the request after `seconds`."""

    async def fault(request):
        request.is_forwarded = True

        async def later():
            await asyncio.sleep(seconds)
            store = StoreConnection(request.store.port)
            await store.send(request.message)
            store.close()

        task = asyncio.ensure_future(later())
        PENDING_TASKS.add(task)
        task.add_done_callback(PENDING_TASKS.discard)
        raise ResetConnection

    return fault


def delay(seconds, then=Request.forward):
    """Waits for `seconds`, and then forwards the request or applies the fault `then`."""

    async def fault(request):
        await asyncio.sleep(seconds)
        return await then(request)

    return fault


def round_robin(*faults):
    """Applies the faults in rotation."""
    rotation = itertools.cycle(faults)

    async def fault(request):
        return await next(rotation)(request)

    return fault


async def truncate_body(request):
    """Sends half of the response body and closes the connection. An empty body is announced as one byte."""
    response = await request.forward()
    if not response.body:
        response = response.with_headers(content_length=1)
    response.truncate_at = len(response.body) // 2
    return response


async def corrupt_signature(request):
    """Forwards the request with a wrong signature."""
    authorization = re.sub("(?<=Signature=).*", "0" * 64, request.message.header("authorization"))
    request.message = request.message.with_headers(authorization=authorization)
    return await request.forward()


async def flip_bit(request):
    """Flips one bit in the response body."""
    response = await request.forward()
    body = bytearray(response.body)
    if body:
        body[request.random.randrange(len(body))] ^= 1 << request.random.randrange(8)
    return dataclasses.replace(response, body=bytes(body))


async def ignore_range(request):
    """Ignores the Range header and returns the whole object with status 200."""
    return await request.forward(range=None)


def other_range(change):
    """Returns a correct response for a different range, which `change(first, last)` computes."""

    async def fault(request):
        first, last = map(int, request.message.header("range").removeprefix("bytes=").split("-"))
        first, last = change(first, last)
        return await request.forward(range=f"bytes={first}-{last}")

    return fault


half_range = other_range(lambda first, last: (first, (first + last) // 2))
shifted_range = other_range(lambda first, last: (first + 100, last + 100))


async def empty_body(request):
    """Returns status 206 with an empty body."""
    response = await request.forward()
    return dataclasses.replace(response.with_headers(content_length=0), body=b"")


# The incorrect responses to a range GET. Ignoring the range is harmless if the range covers the whole object.
BAD_RANGE_RESPONSES = {
    "truncated_body": truncate_body,
    "half_range": half_range,
    "shifted_range": shifted_range,
    "ignored_range": ignore_range,
    "flipped_bit": flip_bit,
    "status_416": error(416, "InvalidRange", content_range="bytes */7"),
    "empty_body": empty_body,
}


async def ignore_if_none_match(request):
    """Emulates a store that ignores If-None-Match."""
    return await request.forward(if_none_match=None)


def backdate_listing(age):
    """Makes every object in a listing appear to be `age` old."""

    async def fault(request):
        response = await request.forward()
        then = (datetime.datetime.now(datetime.timezone.utc) - age).strftime("%Y-%m-%dT%H:%M:%S.000Z")
        body = re.sub(rb"(?<=<LastModified>)[^<]*", then.encode(), response.body)
        return dataclasses.replace(response.with_headers(content_length=len(body)), body=body)

    return fault


def expiring_credentials(expiry_times):
    """Accepts only the access keys in `expiry_times`, each until its time of `time.monotonic()`."""

    async def fault(request):
        access_key = request.message.header("authorization").partition("Credential=")[2].partition("/")[0]
        if time.monotonic() >= expiry_times.get(access_key, 0):
            return await error(400, "ExpiredToken")(request)
        # Passing a header makes the proxy sign the request with the credentials that the real store knows.
        return await request.forward(x_amz_date=request.message.header("x-amz-date"))

    return fault


def clock_ahead(skew):
    """Emulates a store whose clock is ahead. It reports its time and rejects requests that are too far from it."""

    async def fault(request):
        now = datetime.datetime.now(datetime.timezone.utc)
        store_time = now + skew
        date = email.utils.format_datetime(store_time.replace(microsecond=0), usegmt=True)
        request_time = datetime.datetime.strptime(request.message.header("x-amz-date"), AMZ_DATE)
        if abs(store_time - request_time.replace(tzinfo=datetime.timezone.utc)) > MAX_CLOCK_SKEW:
            return await error(403, "RequestTimeTooSkewed", date=date)(request)
        return (await request.forward(x_amz_date=now.strftime(AMZ_DATE))).with_headers(date=date)

    return fault
