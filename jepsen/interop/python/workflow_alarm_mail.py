"""Mails about alarms, through `aiosmtpd` on loopback."""

import json
import re

from kit import case, equal, expect, main, runner, until
from kit_connectors import MailServer, iot_hub
from kit_manual import ROOT
from kit_workflows import Json, chain, deploy, deployed, ended, runs, steps

FLOOD = 40


def recipe(devices: str, period: str) -> Json:
    """The manual's workflow, for the alarms of these devices."""
    manual = (ROOT / "docs/reference/workflow-language.md").read_text()
    section = manual.split("#### Send a flood of alarms as one mail")[1]
    definition: Json = json.loads(section.split("```json")[1].split("```")[0])
    definition["triggers"]["Alarms"]["inputs"]["parameters"].update(devices=devices, collectFor=period)
    return definition


def raise_alarm(device: str) -> str:
    """Returns the alarm's ID. The request is safe to repeat during a failover."""

    def attempt() -> str | None:
        response = runner.rest(method="POST", path="/hub/alarms", body={"deviceId": device, "name": "leak"})
        assert response["status"] < 300 or response["status"] >= 500, response
        return json.loads(response["body"])["id"] if response["status"] < 300 else None

    return str(until(f"the alarm of {device}", attempt))


@case("workflows.alarm_mail.flood", "cluster")
def flood() -> None:
    """The alarms of all partitions become one mail, although each node is killed and the first login is refused."""
    server = MailServer("starttls")
    devices = [runner.device(prefix="flooded")["deviceId"] for _ in range(FLOOD)]
    each = chain(iot_hub("alarm", devices="flooded*"))
    expired = {"smtp": {**server.connection, "password": "expired"}}
    with deployed({"all": recipe("flooded*", "PT1H"), "each": each}, connections=expired) as app:
        for node in range(3):
            runner.target(node=(node + 1) % 3)
            for device in devices[node::3]:
                raise_alarm(device)
            runner.kill(node=node)
            runner.start(node=node)

        def has_read_all() -> bool:
            response = runner.rest(method="GET", path=f"/workflows/$status?app={app}")
            status = json.loads(response["body"])
            if response["status"] != 200 or status["unavailable"]:
                return False
            return [(row["ended"], row["lag"]) for row in status["value"]] == [(0, 0), (FLOOD, 0)]

        until("all alarms are collected", has_read_all)
        deploy(app, {"all": recipe("flooded*", "PT1S")})
        run = until("the run", lambda: runs(f"{app}/all"))[0]["name"]
        attempts = until("a refused login", lambda: steps(run).get("Send_mail", {}).get("retryHistory"))
        assert "refuses the login" in attempts[0]["error"]["message"], attempts
        expect("PUT", f"/workflows/{app}/$connections/smtp", body=server.connection)
        ended(run)
        mail = server.mails.next("the mail")
        equal(mail["Subject"], f"New alarms: {FLOOD}", "the subject")
        listed = re.findall(r"<tr><td>(.*?)</td>", mail.get_body(["html"]).get_content())
        equal(sorted(listed), sorted(devices), "the listed devices")
        assert server.mails.empty() and len(runs(f"{app}/all")) == 1


@case("workflows.alarm_mail.failed")
def failed() -> None:
    """An alarm shows that its mail has failed, until the run is resubmitted with the right password."""
    server, device = MailServer("starttls"), runner.device(prefix="untold")["deviceId"]
    definition = recipe(device, "PT1S")
    definition["actions"]["Send_mail"]["inputs"]["retryPolicy"] = {"type": "none"}
    with deployed({"w": definition}, connections={"smtp": {**server.connection, "password": "expired"}}) as app:
        alarm = raise_alarm(device)

        def notes() -> list[tuple[str, str]]:
            found = (expect("GET", f"/hub/alarms/{alarm}") or {}).get("failedNotifications", [])
            return [(note["by"], note["error"]) for note in found]

        run = until("the run", lambda: runs(f"{app}/w"))[0]["name"]
        ended(run, "Failed")
        equal(notes(), [(f"workflow {app}/w", "the step Send_mail failed with MailRejected")], "the alarm's notes")
        expect("PUT", f"/workflows/{app}/$connections/smtp", body=server.connection)
        response = runner.rest(method="POST", path=f"/workflows/{app}/w/triggers/Alarms/histories/{run}/resubmit")
        ended(json.loads(response["body"])["runs"][0])
        equal((server.mails.next("the mail")["Subject"], notes()), ("New alarms: 1", []), "after the resubmission")
        expect("POST", f"/hub/alarms/{alarm}/clear")


main()
