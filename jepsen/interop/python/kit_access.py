"""Policies, their tokens and OIDC sessions, for the cases about access."""

import base64
import contextlib
import time
import urllib.parse
from collections.abc import Iterator
from typing import Any

from kit import expect, runner
from kit_oidc import CLIENT, Provider

KEY = base64.b64encode(bytes(range(32))).decode()


def policy_token(name: str, key: str = KEY, expiry_s: int = 3600) -> str:
    return runner.token(resource="localhost", key=key, expiry=int(time.time()) + expiry_s, policy=name)


@contextlib.contextmanager
def setting(name: str, additions: dict[str, Any]) -> Iterator[None]:
    """Adds fields to a hub setting for a while."""
    path, headers = f"/hub/settings/{name}", {"If-Match": "*"}
    before = expect("GET", path) or {}
    expect("PUT", path, body={**before, **additions}, headers=headers)
    try:
        yield
    finally:
        expect("PUT", path, body=before, headers=headers)


def with_keys(policy: dict[str, list[str]]) -> dict[str, Any]:
    return {**policy, "primaryKey": KEY, "secondaryKey": KEY}


def sign_in(provider: Provider, user: str, *groups: str) -> str:
    """The session token of a user with these values in the claim `roles`."""
    attempt = {"ticket": "t" * 43, "page": "https://localhost/console/"}
    started = expect("POST", "/console/api/sign-in", body=attempt, policy=None) or {}
    query = dict(urllib.parse.parse_qsl(urllib.parse.urlsplit(started["url"]).query))
    code = provider.token(aud=CLIENT, sub=user, nonce=query["nonce"], roles=groups)
    body = {**attempt, "state": query["state"], "code": code}
    return "Bearer " + (expect("POST", "/console/api/sign-in/code", body=body, policy=None) or {})["token"]
