#!/usr/bin/env python3
"""Runs the images, all Compose files and the commands of docs/deploy/docker.md under a real Docker daemon.

It fails if an acknowledged message is lost. Waiting times depend on the machine, so they are only printed.
packaging/README.md lists the Python packages that it needs.
"""

import argparse
import json
import os
import subprocess
import time
from contextlib import closing

from app_clients import CA_FILE, dashboard_reading, http, send_with_sdk
from azure.eventhub import EventData, EventHubProducerClient
from compose_clients import Fleet, expect_quic, https_status, stored_messages
from compose_shell import ROOT, Shell, open_shell, wait_until
from paho.mqtt import publish

PLAIN = "docker exec hub fleetline"
HUB = "docker compose exec -T hub fleetline"
NODE_1 = "docker compose exec -T node-1 fleetline"
DEV_DEVICE = "HostName=localhost;DeviceId=device1;SharedAccessKey=FleetlineDevelopmentKeyNotForProduction0"
EMULATOR = (
    "Endpoint=sb://localhost;SharedAccessKeyName=RootManageSharedAccessKey;SharedAccessKey=SAS_KEY_VALUE;"
    "UseDevelopmentEmulator=true;"
)


def images(shell: Shell) -> None:
    """`docker run`, health checks, a volume that moves between the images, and other user ids."""

    def start(arguments: str) -> None:
        shell.run(f"docker run --detach --name hub --read-only --tmpfs /tmp --cap-drop ALL {arguments}")
        status = "docker inspect --format '{{.State.Health.Status}}' hub"
        wait_until("the health check has a result", lambda: shell.run(status) != "starting")
        assert shell.run(status) == "healthy"

    shell.paste("Start a hub")
    send_with_sdk(shell.directory, "first")
    shell.paste("Start a hub", 1)

    volume = "--volume hub:/var/lib/fleetline"
    start(f"{volume} --publish 9093:9093 $FLEETLINE_FULL_IMAGE")
    assert stored_messages(shell, PLAIN) == {"first"}
    shell.paste("Start a hub", 1)

    shell.run(shell.block("Volumes and user ids").replace("10001:0", "100:101"))
    refused = shell.attempt(f"docker run --rm --name hub {volume} $FLEETLINE_FULL_IMAGE")
    assert refused.returncode != 0 and "10001" in refused.stderr and "chown" in refused.stderr, refused
    shell.paste("Volumes and user ids")
    start(f"{volume} $SMALL_IMAGE")
    assert "thermostat-7" in shell.run(f"{PLAIN} device list")

    for image in ["$SMALL_IMAGE", "$FLEETLINE_FULL_IMAGE"]:
        shell.run("docker rm --force --volumes hub")
        anonymous = "--env FLEETLINE_MQTT_OPEN_NETWORKS=0.0.0.0/0 --publish 127.0.0.1:1883:1883"
        start(f"--user 1000650000:0 --volume /backups {anonymous} {image} serve --partitions 2")
        shell.run(f"{PLAIN} backup create /backups")
        publish.single("test", "anonymous", qos=1, hostname="127.0.0.1")


def single(shell: Shell) -> None:
    """compose.yaml: restarts, a backup, and restores from the volume and from a copy of the backup."""
    shell.paste("Set up Compose")
    shell.paste("One node with Compose")
    send_with_sdk(shell.directory, "first")
    for port in [8883, 4433]:
        expect_quic(port)
    with closing(Fleet(shell, HUB, [8883])) as fleet:
        with fleet.through("a restore without a backup is refused"):
            assert shell.attempt(shell.block("Restore one node")).returncode != 0
        with fleet.through("down and up"):
            shell.run("docker compose down; docker compose up --wait")
        with fleet.through("kill"):
            shell.run("docker compose kill; docker compose up --wait")
        back_up_and_restore(shell, fleet, "one node", lost_volumes="")
    shell.run("docker compose down --volumes")
    shell.paste("Keep backups on the host")
    shell.paste("Restore one node")
    assert "first" in stored_messages(shell, HUB)


def named(shell: Shell) -> None:
    """A container's own commands work if its advertised name leads to the host, or doesn't resolve."""

    def expect_commands_work(cli: str) -> None:
        assert "HostName=hub.example;" in shell.run(f"{cli} connection-string --device thermostat-7")
        shell.run(f"{cli} backup create /backups && {cli} cluster health")

    options = "--env FLEETLINE_ADVERTISE=hub.example --add-host hub.example:host-gateway"
    shell.run(shell.block("Start a hub").replace("docker run", f"docker run {options}"))
    expect_commands_work(PLAIN)
    shell.paste("Start a hub", 1)

    shell.paste("Set up Compose")
    shell.run("echo FLEETLINE_ADVERTISE=hub.example >> .env")
    shell.paste("One node with Compose")
    expect_commands_work(HUB)


def functions(shell: Shell) -> None:
    """compose.yaml: a Python app is deployed from outside, and still runs after an upgrade in a new shell."""
    page = "/apps/dashboard/api/index.html"
    new_image = shell.run("docker image inspect --format {{.Id}} $FLEETLINE_FULL_IMAGE")
    shell.run("docker tag $PREVIOUS_FULL_IMAGE $FLEETLINE_FULL_IMAGE")
    shell.paste("Set up Compose")
    shell.paste("Set up Compose", 1)
    shell.paste("One node with Compose")
    send_with_sdk(shell.directory, "first")
    shell.run("mkdir ../target && docker compose cp hub:/usr/bin/fleetline ../target")
    shell.env["PATH"] = f"{shell.checkout}/target:{shell.env['PATH']}"
    shell.paste("Deploy a function app")
    assert https_status(shell, page) == 200

    shell.reopen()
    shell.run(f"docker tag {new_image} $FLEETLINE_FULL_IMAGE")  # As if the user had built the image again.
    shell.paste("Upgrade one node")
    assert shell.run("docker inspect --format {{.Image}} $(docker compose ps --quiet)") == new_image
    wait_until("the app runs again", lambda: https_status(shell, page) == 200)
    assert "first" in stored_messages(shell, HUB)


def settings(shell: Shell) -> None:
    """The commands of earlier manuals still work from the checkout's root, and also read `.env`."""
    for file in ["packaging/compose.yaml", "packaging/compose.cluster.yaml", "packaging/compose.dev.yaml"]:
        for compose in [f"COMPOSE_FILE={file} docker compose", f"docker compose --file {file}"]:
            shell.run("echo FLEETLINE_IMAGE=chosen > packaging/.env")
            assert set(shell.run(f"{compose} config --images").split()) == {"chosen"}, compose
            shell.run(": > packaging/.env")


def cluster(shell: Shell) -> None:
    """compose.cluster.yaml: restarts, a lost volume, a backup, and a restore without the cluster key."""

    def is_replicated() -> bool:
        status = json.loads(shell.attempt(f"{NODE_1} cluster status --json").stdout or '{"nodes": []}')
        alive = [node["alive"] for node in status["nodes"]]
        return alive == [True] * 3 and all(len(partition["voters"]) == 3 for partition in status["partitions"])

    shell.paste("Set up Compose")
    shell.paste("Three nodes with Compose")
    send_with_sdk(shell.directory, "first")
    for port in [8883, 8884, 8885, 4433, 4434, 4435]:
        expect_quic(port)
    assert "localhost:8444/" in shell.run("docker compose exec -T node-2 fleetline console")
    assert "thermostat-7" in shell.run("docker compose exec -T node-3 fleetline device list --https hub:443")
    wait_until("all partitions have three voters", is_replicated)
    with closing(Fleet(shell, NODE_1, [8883, 8884, 8885])) as fleet:
        with fleet.through("rolling restart"):
            shell.reopen()
            shell.paste("Set up Compose")
            before = set(shell.run("docker compose ps --quiet").split())
            shell.paste("Restart or upgrade three nodes")
            assert len(set(shell.run("docker compose ps --quiet").split()) - before) == 3
        with fleet.through("node-1 is killed"):
            shell.run("docker compose kill node-1")
        with fleet.through("node-1 returns without its volume"):
            shell.run("docker compose rm --force node-1; docker volume rm fleetline-cluster_data-1")
            shell.run("docker compose up --wait")
            wait_until("the node is replaced", is_replicated)
        with fleet.through("all nodes are killed"):
            shell.run("docker compose kill; docker compose up --wait")
        back_up_and_restore(shell, fleet, "three nodes", lost_volumes="fleetline-cluster_keys")
        wait_until("the restored partitions have three voters", is_replicated)


def back_up_and_restore(shell: Shell, fleet: Fleet, setup: str, lost_volumes: str) -> None:
    """The restored hub must have the messages from before the backup, and all that it acknowledges itself."""
    backed_up = fleet.acknowledged()
    with fleet.through("backup"):
        shell.paste(f"Back up {setup}")
    shell.run(f"{fleet.cli} device create after-the-backup")
    fleet.expect_stored(fleet.acknowledged())
    with fleet.through("restore"):
        shell.run("docker compose down")
        stopped = time.monotonic()
        if lost_volumes:
            shell.run(f"docker volume rm {lost_volumes}")
        shell.paste(f"Restore {setup}")
    assert "after-the-backup" not in shell.run(f"{fleet.cli} device list")
    fleet.expect_stored(backed_up | fleet.acknowledged(stopped) | {"first"})


def upgrade(shell: Shell) -> None:
    """compose.yaml takes over the volume of release 0.2.0. Needs --old-image."""
    # The service and volume of that release's Compose file. Its image listens on loopback by default.
    hub = {
        "image": shell.env["OLD_IMAGE"],
        "environment": {"FLEETLINE_LISTEN": "0.0.0.0:4433"},
        "ports": ["8883:8883"],
        "volumes": ["data:/var/lib/fleetline"],
    }
    shell.paste("Set up Compose")
    old_file = shell.directory / "old.yaml"
    old_file.write_text(json.dumps({"services": {"hub": hub}, "volumes": {"data": {}}}))
    shell.env["COMPOSE_FILE"] = old_file.name
    shell.run("docker compose up --detach")
    wait_until("the old release answers", lambda: shell.attempt(f"{HUB} device list").returncode == 0)
    shell.run(f"docker compose cp hub:/var/lib/fleetline/client/{CA_FILE} .")
    with closing(Fleet(shell, HUB, [8883])) as fleet:
        with fleet.through("upgrade"):
            old_file.unlink()
            del shell.env["COMPOSE_FILE"]
            shell.paste("One node with Compose")
            shell.run(f"{HUB} cluster upgrade finish")
            shell.paste("Back up one node")
        fleet.expect_stored(fleet.acknowledged())


def dev(shell: Shell) -> None:
    """compose.dev.yaml: fixed keys, the emulator's connection string, anonymous MQTT and the shared CA."""
    shell.paste("Set up Compose")
    shell.paste("A development hub")
    shell.env["COMPOSE_FILE"] = "compose.dev.yaml"
    shell.run("docker compose cp hub:/certs/ca.pem .")
    assert shell.run("cat ca.pem") == shell.run(f"cat {CA_FILE}") == http("/ca.pem").strip()
    send_with_sdk(shell.directory, "first", DEV_DEVICE)
    publish.single("test", "anonymous", qos=1, hostname="127.0.0.1")
    with EventHubProducerClient.from_connection_string(EMULATOR, eventhub_name="eh1") as producer:
        producer.send_batch([EventData("emulated")])
    shell.run("docker compose down; docker compose up --wait")
    assert "first" in stored_messages(shell, HUB)
    assert "emulated" in shell.run(f"{HUB} stream consume --stream eh1 --max 1")


def example(shell: Shell) -> None:
    """examples/compose: readings reach the dashboard, also after a change of the hub file and after a restart."""
    shell.env["COMPOSE_FILE"] = "examples/compose/compose.yaml"
    shell.run("docker compose up --detach")
    assert "dashboard.js" in http("/apps/dashboard/api/index.html")
    assert "HubConnectionBuilder" in http("/apps/dashboard/api/dashboard.js")
    assert "HubConnectionBuilder" in http("/console/vendor/signalr/signalr.min.js")
    reading = dashboard_reading()
    assert (reading["device"], reading["limit"]) == ("thermostat-1", 24), reading
    assert ":8088/console/#token=" in shell.paste("Things to try", 0, "examples/compose/README.md")
    hub_file = shell.directory / "examples/compose/hub.yaml"
    hub_file.write_text(hub_file.read_text().replace('"24"', '"5"'))
    shell.paste("Things to try", 1, "examples/compose/README.md")
    wait_until("the function has the new limit", lambda: dashboard_reading()["limit"] == 5)
    shell.run("docker compose up --wait --force-recreate hub")
    assert dashboard_reading()["alarm"]


def demo(shell: Shell) -> None:
    """compose.demo.yaml: aircraft send their positions, and both function apps are deployed."""
    shell.paste("Set up Compose")
    assert ":8088/console/#token=" in shell.paste("The flight demo")
    shell.env["COMPOSE_FILE"] = "compose.demo.yaml"
    assert "signalr.min.js" in http("/console/")
    assert "altitude" in shell.run(f"{HUB} device monitor --max 1")
    wait_until("the apps are deployed", lambda: "deployed alarm" in shell.run("docker compose logs"))


def build(target: str, options: argparse.Namespace, previous: bool = False) -> str:
    """Builds a stage of the Containerfile with the binary of the small image or its predecessor. Returns the tag."""
    tag = f"fleetline:prove-{target}{'-previous' if previous else ''}"
    command = ["docker", "build", "--quiet", "--file", "packaging/Containerfile", "--target", target, "--tag", tag, "."]
    binary_image = options.previous_image if previous and options.previous_image else options.image
    # The revision makes the images differ even if they have the same binary.
    command += ["--build-arg", f"BINARY_IMAGE={binary_image}", "--build-arg", f"REVISION={tag}"]
    if options.base_image:
        command += ["--build-arg", f"BASE_IMAGE={options.base_image}"]
    subprocess.run(command, cwd=ROOT, env=os.environ | {"DOCKER_BUILDKIT": "1"}, stdout=subprocess.DEVNULL, check=True)
    return tag


def main() -> None:
    in_order = [images, single, named, functions, settings, cluster, upgrade, dev, example, demo]
    scenarios = {scenario.__name__: scenario for scenario in in_order}
    parser = argparse.ArgumentParser(
        description=__doc__,
        epilog="\n".join(f"{name:9} {scenario.__doc__}" for name, scenario in scenarios.items()),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--image", required=True, help="the small image, already loaded")
    parser.add_argument("--old-image", default="", help="the small image of release 0.2.0")
    parser.add_argument("--previous-image", help="`functions` upgrades from this image; default: --image")
    parser.add_argument("--base-image", help="replaces Debian as the base of the full image")
    parser.add_argument("--partitions", default="", help="partitions of the cluster; use fewer on a small machine")
    parser.add_argument("--only", nargs="+", choices=scenarios, default=list(scenarios), metavar="SCENARIO")
    options = parser.parse_args()

    variables = {
        "SMALL_IMAGE": options.image,
        "FLEETLINE_PARTITIONS": options.partitions,
        "OLD_IMAGE": options.old_image,
    }
    if {"images", "functions", "example"} & set(options.only):
        variables["FLEETLINE_FULL_IMAGE"] = build("hub", options)
    if "functions" in options.only:
        variables["PREVIOUS_FULL_IMAGE"] = build("hub", options, previous=True)
    if "demo" in options.only:
        variables["FLEETLINE_DEMO_IMAGE"] = build("demo", options)
    for name in options.only:
        print(f"== {time.strftime('%T')}  {name}", flush=True)
        if name == "upgrade" and not options.old_image:
            print("   skipped: needs --old-image")
            continue
        with open_shell(variables) as shell:
            scenarios[name](shell)
        print("   passed", flush=True)


if __name__ == "__main__":
    main()
