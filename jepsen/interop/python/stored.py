"""Uploaded files and backups on S3 and on Azure: what is sent arrives there, whole, and comes back from there.

The hub is told by its environment only; the device is `azure-iot-device`, and what a storage SDK would
send is sent by hand: one PUT, or blocks and their list. The store is asked what it really has.
"""

import base64
import json
import os
import tempfile
import urllib.parse
import urllib.request
import xml.etree.ElementTree

from kit import WAIT_S, case, equal, main, runner, skip
from kit_device import client, new_device, transfer, within

# More than one part of 5 MiB, and not a multiple of it.
LARGE = os.urandom((11 << 20) + 7)


def everywhere(name):
    """Registers a case once per store."""

    def register(function):
        for store in ("s3", "azure"):
            case(f"stored.{store}.{name}", f"stored-{store}")(function)
        return function

    return register


def in_store(device):
    """What the store has of a device: the names, with the bytes of each."""
    place = runner.info()["store"]

    def get(url):
        request = urllib.request.Request(url, headers=place["headers"])
        with urllib.request.urlopen(request, timeout=WAIT_S) as answer:
            return answer.read()

    listed = xml.etree.ElementTree.fromstring(get(place["list"]))
    names = [name.text for name in listed.findall(f".//{{*}}{place['tag']}") if f"/{device}/" in name.text]
    return {name: get(f"{place['files']}/{urllib.parse.quote(name)}") for name in names}


def begun(name):
    """A device that has asked where to put a file. Gives its client, its id, the answer, and the name in the store."""
    identity = new_device("py-stored")
    device = client(identity)
    info = within("storage info", lambda: device.get_storage_info_for_blob(name))
    stored = f"{runner.info()['store']['prefix']}/{info['containerName']}/{info['blobName']}"
    return device, identity["deviceId"], info, stored


def finish(device, info):
    within("notify", lambda: device.notify_blob_upload_status(info["correlationId"], True, 201, "created"))


@everywhere("blob_upload")
def small_file():
    """A file of one request, with a name that wants quoting; it is the only thing that the store has of the device."""
    device, device_id, info, stored = begun("folder/a b+c.bin")
    transfer("PUT", info, b"content of the file")
    finish(device, info)
    equal(transfer("GET", info), b"content of the file", "the file")
    equal(in_store(device_id), {stored: b"content of the file"}, "the store")


@everywhere("large_blob_upload")
def large_file():
    """A file that the hub hands on in parts; whole, and a range of it across two of them."""
    device, device_id, info, stored = begun("large.bin")
    transfer("PUT", info, LARGE)
    finish(device, info)
    assert transfer("GET", info) == LARGE, "the file came back changed"
    first, last = (5 << 20) - 10, (5 << 20) + 9
    part = transfer("GET", info, headers={"x-ms-range": f"bytes={first}-{last}"})
    equal(part, LARGE[first : last + 1], "a range")
    assert in_store(device_id) == {stored: LARGE}, "the store has something else"


@everywhere("blocks")
def blocks():
    """Blocks in another order than their list, one of them larger than a part, one not in the list. No block stays."""
    device, device_id, info, stored = begun("blocks.bin")
    sent = {"b": LARGE[: 6 << 20], "a": b"first", "c": b"last", "x": b"not wanted"}
    ids = {name: base64.b64encode(f"block-{name}".encode()).decode() for name in sent}
    for name, content in sent.items():
        transfer("PUT", info, content, {"comp": "block", "blockid": ids[name]})
    equal(len(in_store(device_id)), len(sent), "blocks that wait")
    listed = "".join(f"<Latest>{ids[name]}</Latest>" for name in "abc")
    body = f'<?xml version="1.0" encoding="utf-8"?><BlockList>{listed}</BlockList>'.encode()
    transfer("PUT", info, body, {"comp": "blocklist"})
    finish(device, info)
    wanted = sent["a"] + sent["b"] + sent["c"]
    assert transfer("GET", info) == wanted, "the file came back changed"
    assert in_store(device_id) == {stored: wanted}, "the store has something else"


@everywhere("check")
def store_check():
    """The command tries each operation, and leaves nothing."""
    place = runner.info()["store"]["backups"]
    steps = json.loads(runner.fleetline(arguments=["store", "check", f"{place}-checked/here", "--json"]))
    equal([step["ok"] for step in steps], [True] * 8, "the results")
    equal(in_store("here"), {}, "the store")


@case("stored.minio.long_name", "backup-s3")
def long_name():
    """MinIO refuses a segment of more than 255 bytes, and each of these characters takes 9 bytes in a key."""
    if missing := runner.info()["store"].get("missing"):
        skip(missing)
    device, _, info, _ = begun("温" * 40 + ".csv")
    transfer("PUT", info, b"block", {"comp": "block", "blockid": "AAAA"})
    transfer("PUT", info, b"<BlockList><Latest>AAAA</Latest></BlockList>", {"comp": "blocklist"})
    finish(device, info)
    equal(transfer("GET", info), b"block", "the file")


@everywhere("backup")
def backup():
    """A backup of the hub there, and one of what came since: listed, whole, and restored into a new folder."""
    place = runner.info()["store"]["backups"]

    def command(*arguments):
        return runner.fleetline(arguments=arguments)

    for turn in (1, 2):
        new_device("py-backup")
        command("backup", "create", place)
        equal(len(command("backup", "list", place).splitlines()), turn, "backups")
    assert "whole:" in command("backup", "verify", place)
    with tempfile.TemporaryDirectory() as folder:
        command("restore", place, "--data", f"{folder}/restored")
        assert os.path.exists(f"{folder}/restored/node.json"), os.listdir(f"{folder}/restored")


main()
