"""What every Python case uses: naming cases, waiting, and the runner's commands.

A case is a function under `@case(name, kind)`; a file ends with `main()`. The kinds are in `harness/hub.py`.
Nothing here knows an SDK.
"""

import base64
import hashlib
import hmac
import json
import os
import queue
import sys
import time
import traceback
import urllib.error
import urllib.parse
import urllib.request

# How long an answer may take before the case says that it is missing. A bound for hangs, not a promise: a machine that is
# busy with other things is slow.
WAIT_S = 120
_cases = {}


def case(name, kind="single"):
    """Registers a function as the case `name`."""

    def register(function):
        assert name not in _cases, f"two cases are named {name}"
        _cases[name] = (kind, function)
        return function

    return register


def skip(reason: str) -> None:
    """Ends a case that can't run on this machine. The runner reports it as skipped, with the reason."""
    print(f"SKIPPED {reason}", flush=True)
    os._exit(0)


def kinds():
    """The kind of hub of each case that was read so far, by its name."""
    return {name: kind for name, (kind, _) in _cases.items()}


def run(name):
    """Runs a case and ends this process: with 0, or with 1 and a line that says why."""
    code = 0
    try:
        _cases[name][1]()
    except BaseException as error:  # a case may end by any error, and each is a failure
        traceback.print_exc()
        text = " ".join(str(error).split()) or type(error).__name__
        print(f"REASON {type(error).__name__}: {text[:400]}", flush=True)
        code = 1
    # SDKs leave threads behind: the process ends now, whatever they do.
    sys.stdout.flush()
    os._exit(code)


def main():
    """`--list`, or the name of the case to run. `harness/warm.py` puts nothing in its place."""
    if sys.argv[1:] == ["--list"]:
        for name, kind in kinds().items():
            print(name, kind)
        return
    run(sys.argv[1])


def equal(found, wanted, what):
    """Fails with both values when they differ."""
    if found != wanted:
        raise AssertionError(f"{what}: found {found!r}, wanted {wanted!r}")


def until(what, check, within_s=WAIT_S, pause_max_s=0.3):
    """Calls `check` until it gives something true, and gives that. It looks less and less often."""
    end, pause = time.monotonic() + within_s, 0.02
    while time.monotonic() < end:
        if found := check():
            return found
        time.sleep(pause)
        pause = min(pause * 1.5, pause_max_s)
    raise AssertionError(f"{what}: not within {within_s} s")


def at_some_pace(check, paces=(1, 3, 9, 27)):
    """Calls `check` with a pace, and with slower ones when it fails: for cases that are about the passing of time.

    What must happen within seconds can be too much for a machine that is busy with other things. What the hub does
    wrong, it does at every pace.
    """
    for pace in paces:
        try:
            return check(pace)
        except AssertionError as error:
            if pace == paces[-1]:
                raise
            print(f"slower than {pace}, because of: {error}", flush=True)


class Inbox:
    """Collects what callbacks bring."""

    def __init__(self):
        self._queue = queue.Queue()

    def put(self, item):
        self._queue.put(item)

    def next(self, what, within_s=WAIT_S):
        try:
            return self._queue.get(timeout=within_s)
        except queue.Empty:
            raise AssertionError(f"{what}: nothing came within {within_s} s") from None

    def empty(self):
        return self._queue.empty()


class Runner:
    """The commands of `harness/control.py`: `runner.device(prefix="x")` and so on."""

    def __getattr__(self, name):
        def call(**arguments):
            request = urllib.request.Request(
                f"{os.environ['INTEROP_CONTROL']}/{name}", json.dumps(arguments).encode()
            )
            try:
                with urllib.request.urlopen(request) as answer:
                    return json.load(answer)
            except urllib.error.HTTPError as error:
                raise RuntimeError(f"runner {name}: {json.load(error)}") from None

        return call


runner = Runner()


def hub():
    """The hub's `hub.json`."""
    with open(os.environ["INTEROP_HUB"], encoding="utf-8") as file:
        return json.load(file)


def authority():
    """The text of the certificate authority, as `server_verification_cert` wants it."""
    with open(hub()["authority"], encoding="ascii") as file:
        return file.read()


def expect(method, path, wanted=(200, 201, 204), **options):
    """A REST request that must succeed. Gives the parsed body."""
    answer = runner.rest(method=method, path=path, **options)
    if answer["status"] not in wanted:
        raise AssertionError(f"{method} {path}: {answer['status']} {answer['body'][:300]}")
    return json.loads(answer["body"]) if answer["body"].strip() else None


def send_command(device, body, headers=None):
    """Puts a cloud-to-device message into the queue of a device."""
    expect(
        "POST", f"/devices/{device}/messages/devicebound", body=body, headers=headers or {}, policy="service"
    )


def invoke(device, name, payload=None, module=None, response_s=WAIT_S, connect_s=0):
    """Calls a direct method. Gives status code and parsed body of the hub's answer."""
    path = f"/twins/{device}/modules/{module}/methods" if module else f"/twins/{device}/methods"
    body = {
        "methodName": name,
        "payload": payload,
        "responseTimeoutInSeconds": response_s,
        "connectTimeoutInSeconds": connect_s,
    }
    answer = runner.rest(method="POST", path=path, body=body, policy="service")
    return answer["status"], json.loads(answer["body"]) if answer["body"].strip() else None


def wait_until_settled(device):
    """Waits until every command of a device is acknowledged.

    A connection that ends before that may take an acknowledgement along, and then the command comes again.
    """
    until(f"no command of {device} is open", lambda: not expect("GET", f"/devices/{device}")["cloudToDeviceMessageCount"])


def patch_desired(device, desired, module=None):
    """Changes desired properties. Gives the new desired version."""
    path = f"/twins/{device}/modules/{module}" if module else f"/twins/{device}"
    twin = expect(
        "PATCH",
        path,
        body={"properties": {"desired": desired}},
        headers={"If-Match": '"*"'},
        policy="service",
    )
    return twin["properties"]["desired"]["$version"]


def records(device, count):
    """The stored records of a device, exactly `count` of them."""
    found = runner.records(device=device, count=count)
    equal(len(found), count, f"stored records of {device} ({[record['body'][:40] for record in found]})")
    return found


def sent_again(device, bodies):
    """Waits until these bodies are stored, in this order, and nothing else.

    For devices whose connection has ended in between: what they had no acknowledgement for, they send again, and it may be
    there twice.
    """

    def are_there():
        found = [record["body"] for record in runner.records(device=device, count=len(bodies))]
        return list(dict.fromkeys(found)) == bodies

    until(f"{bodies} are stored", are_there)


def properties(record):
    """The application properties of a record."""
    return record["properties"]


def system(record):
    """The system properties of a record, by routed name; the device is kept as the record's key."""
    # Each record has the generation at least: none at all means that the reader hides them.
    assert record["system"], "`device monitor --json` shows no system properties"
    return {"iothub-connection-device-id": record["device"], **record["system"]}


# Clocks of devices are off: for so long the hub takes a token that is over.
SKEW_S = 300


def token(device, key, expiry_s, policy=None):
    """A token of a device (or of `device/modules/module`), valid for `expiry_s` from now."""
    resource = urllib.parse.quote(f"localhost/devices/{device}", safe="")
    expiry = int(time.time() + expiry_s)
    mac = hmac.new(base64.b64decode(key), f"{resource}\n{expiry}".encode(), hashlib.sha256).digest()
    signature = urllib.parse.quote(base64.b64encode(mac).decode(), safe="")
    text = f"SharedAccessSignature sr={resource}&sig={signature}&se={expiry}"
    return text if policy is None else f"{text}&skn={policy}"


def primary_key(identity):
    """The first key of a device or module."""
    return identity["authentication"]["symmetricKey"]["primaryKey"]
