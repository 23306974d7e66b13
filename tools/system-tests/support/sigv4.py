"""Signs a request again after the proxy has modified it (AWS Signature Version 4)."""

import hashlib
import hmac
import re

ALGORITHM = "AWS4-HMAC-SHA256"


def sign(message, credentials):
    """Returns the request with a new signature over those of the originally signed headers that remain."""
    access_key, secret_key = credentials
    authorization = message.header("authorization")
    region, service, terminator = re.search(r"Credential=[^/]+/\d+/([^/]+)/([^/]+)/([^,]+)", authorization).groups()
    signed_headers = re.search(r"SignedHeaders=([^,]+)", authorization)[1].split(";")
    names = ";".join(name for name in signed_headers if message.header(name) is not None)
    date = message.header("x-amz-date")
    scope = "/".join([date[:8], region, service, terminator])
    string_to_sign = "\n".join(
        [ALGORITHM, date, scope, hashlib.sha256(canonical_request(message, names).encode()).hexdigest()]
    )
    key = ("AWS4" + secret_key).encode()
    for part in [*scope.split("/"), string_to_sign]:
        key = hmac.new(key, part.encode(), hashlib.sha256).digest()
    value = f"{ALGORITHM} Credential={access_key}/{scope}, SignedHeaders={names}, Signature={key.hex()}"
    return message.with_headers(authorization=value)


def canonical_request(message, names):
    method, target, _ = message.start_line.split(" ", 2)
    path, _, query = target.partition("?")
    pairs = sorted(pair if "=" in pair else pair + "=" for pair in query.split("&") if pair)
    headers = "".join(f"{name}:{' '.join(message.header(name).split())}\n" for name in names.split(";"))
    return "\n".join([method, path, "&".join(pairs), headers, names, message.header("x-amz-content-sha256")])
