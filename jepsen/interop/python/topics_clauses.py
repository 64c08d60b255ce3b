"""Every clause of MQTT 3.1.1 and 5 that concerns a server, on one node and on three; `clauses/` has the scenarios.

A case's output has a line for each scenario with its ids, and the packets of those that fail. `CLAUSES=4.4.0-1` in the
environment plays only those whose line has that text. `broker/mqtt` and `protocol/mqtt` name the same clauses.
"""

import contextlib
import dataclasses
import os
import ssl
from collections.abc import Callable

from clauses import auth, ids
from clauses.client import Client
from clauses.issuer import issuer
from clauses.stage import SCENARIOS, Server, Stage, run
from clauses.wire import V5, V311
from kit import case, expect, hub, main, runner, until
from kit_topics import PASSWORD, make_client, named

AUDIENCE = "topics"


def new_server() -> Server:
    """The hub's nodes themselves, not the relays before them, with new logins."""
    user, wide_user, ports = named("clauses"), named("clauses"), runner.info()["ports"]
    body = {"password": PASSWORD, "publish": ["#"], "subscribe": ["#", "$SYS/#"]}
    expect("PUT", f"/hub/mqtt/clients/{wide_user}", body=body)
    make_client(user, f"{user}/#", f"{user}/#")
    tls = ssl.create_default_context(cafile=hub()["authority"])
    return Server([one["mqtt"] for one in ports], [one["https"] for one in ports], tls, user, wide_user, PASSWORD)


def wait_for_nodes(server: Server, log_in: Callable[[Stage], Client]) -> None:
    """Each node learns by itself that there are topics now, or an issuer."""

    def all_let_in() -> bool:
        with contextlib.closing(Stage(server, V5, 0, 1)) as stage:
            try:
                for _ in server.mqtt:
                    log_in(stage).leave()
            except AssertionError as error:
                print(f"not yet: {error}")
                return False
        return True

    until("every node lets the client in", all_let_in)


def play(server: Server, version: int) -> None:
    """The scenarios of a version: with a token those that need one, else the others."""
    wanted = [one for one in SCENARIOS if os.environ.get("CLAUSES", "") in str(one)]
    assert wanted, "CLAUSES fits no scenario"
    wait_for_nodes(server, auth.by_token if server.token else Stage.connect)
    run(server, [one for one in wanted if one.version == version and one.needs_token == bool(server.token)])


@case("cluster.topics.clauses.v311", "cluster")
@case("topics.clauses.v311", "lone")
def clauses_of_311() -> None:
    """Not beside other cases: some scenarios subscribe to everything, and many leave retained messages."""
    play(new_server(), V311)


@case("cluster.topics.clauses.v5", "cluster")
@case("topics.clauses.v5", "lone")
def clauses_of_5() -> None:
    """The same for MQTT 5."""
    play(new_server(), V5)


@case("cluster.topics.clauses.auth", "cluster")
@case("topics.clauses.auth", "lone")
def clauses_of_auth() -> None:
    """Those for which the hub needs an issuer."""
    server, name = new_server(), named("vouched")
    expect("PUT", f"/hub/mqtt/clients/{name}", body={"byToken": True, "publish": ["#"], "subscribe": ["#"]})
    with issuer(name, AUDIENCE) as (address, token):
        setting = {"issuer": address, "clients": {"audiences": [AUDIENCE]}}
        expect("PUT", "/hub/settings/sign-in", body=setting, headers={"If-Match": "*"})
        try:
            play(dataclasses.replace(server, token=token), V5)
        finally:
            expect("PUT", "/hub/settings/sign-in", body={}, headers={"If-Match": "*"})


@case("topics.clauses.accounted")
def accounted() -> None:
    """No id of either standard is left out. The output is the table of all of them."""
    wrong = ids.account(V311) + ids.account(V5)
    assert not wrong, "; ".join(wrong)


main()
