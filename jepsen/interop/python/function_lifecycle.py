"""Without root, from `functions new` to a signed-in browser. Then two bad versions and a rollback.

The app is the unchanged template. A message counts as processed when the template's page shows it.
"""

import contextlib
import json
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

from kit import case, equal, main, until
from kit_manual import ROOT, Terminal, needs, open_terminals
from kit_oidc import Provider

WORKERS = (ROOT / "target/workers").resolve()
# The messages of each step.
MESSAGES = int(os.environ.get("INTEROP_LIFECYCLE_MESSAGES", "20"))
FUNCTION = "function:thermo.telemetry"
# Opens the page at argv[1]. Prints the user once it is connected, then each text of its list until the input ends.
# At the end it writes the page's state and problems to standard error, which is the case's log.
BROWSER = """
const { once } = require('node:events');
const { opened, withBrowser } = require('./kit_browser');
withBrowser(async (browser) => {
  const page = await opened(browser, process.argv[1]);
  await page.exposeFunction('report', (text) => console.log(text));
  await page.evaluate(() => {
    const added = (changes) => changes.flatMap((change) => [...change.addedNodes]);
    const texts = (changes) => added(changes).filter((node) => node instanceof Text);
    new MutationObserver((changes) => texts(changes).forEach((text) => report(text.data)))
      .observe(document.getElementById('devices'), { childList: true, subtree: true });
  });
  try {
    await page.getByText('Connected', { exact: true }).waitFor();
    console.log(await page.evaluate(async () => (await (await fetch('/.auth/me')).json())[0].user_id));
    await once(process.stdin.resume(), 'end');
  } finally {
    console.error(`--- ${page.url()}\\n${await page.locator('body').innerText()}`);
    console.error('problems:', [...new Set(page.problems)]);
  }
});
"""


class Template(NamedTuple):
    """A template, and how to break it."""

    language: str
    # A command that fails if the user can't run the language's worker.
    runtime: str
    source: str
    missing_import: str
    # The start of a statement in the function `telemetry`, and a statement to put before it.
    statement: str
    throw: str


PYTHON = Template(
    language="python",
    runtime=f"{WORKERS}/python/bin/python --version",
    source="function_app.py",
    missing_import="import not_installed\n",
    statement='logging.info("%s sent',
    throw='raise RuntimeError("no such boiler"); ',
)
NODE = Template(
    language="javascript",
    runtime=f"node --version && ls {WORKERS}/node",
    source="src/functions/app.js",
    missing_import="require('not_installed');\n",
    statement="context.log(`${deviceId} sent",
    throw="throw new Error('no such boiler'); ",
)


class Browser:
    """The template's page, which stays open."""

    def __init__(self, process: subprocess.Popen[bytes], log: Path) -> None:
        self.process, self.log = process, log

    def lines(self) -> list[str]:
        assert self.process.poll() is None, "the browser has ended"
        return self.log.read_text().split("\n")[:-1]

    def numbers(self, device: str) -> set[int]:
        """The numbers of a device's messages that the page has shown."""
        items = (line.partition(": ") for line in self.lines())
        return {json.loads(body)["number"] for sender, _, body in items if sender == device}

    def expect_all(self, device: str) -> None:
        until(f"the page shows all messages of {device}", lambda: self.numbers(device) == set(range(MESSAGES)))


@contextlib.contextmanager
def open_page(address: str) -> Iterator[Browser]:
    log = Path(".browser.log")
    command, folder = ["node", "--eval", BROWSER, address], ROOT / "jepsen/interop/browser"
    with log.open("w") as out, subprocess.Popen(command, cwd=folder, stdin=subprocess.PIPE, stdout=out) as process:
        try:
            yield Browser(process, log)
        finally:
            print(f"--- {log}\n{log.read_text()}")


def step(title: str) -> None:
    print(f"== {title}", flush=True)


def output_of(shell: Terminal, command: str) -> str:
    return shell.run(command).partition("[done]")[0].strip()


def send(shell: Terminal, device: str) -> None:
    shell.run(f"fleetline device create {device}\nfleetline device simulate {device} --every 10 --count {MESSAGES}")


def dead_letters(shell: Terminal) -> list[dict[str, Any]]:
    return json.loads(output_of(shell, f"fleetline dead-letter list {FUNCTION} --json --max {MESSAGES * 10}"))


def try_locally(local: Terminal, shell: Terminal) -> None:
    local.paste("cd thermo && fleetline functions start")
    local.expect("09:30:02 information page: http://localhost:7071/api/page")
    until("the page is served", lambda: "<h1>" in shell.run("curl --silent http://localhost:7071/api/page"))
    shell.run("""fleetline functions invoke thermo telemetry --device boiler-7 --data '{"temperature": 21.5}'""")
    until("the function's log line", lambda: "boiler-7 sent" in local.output())
    local.interrupt()


def deploy_with_sign_in(shell: Terminal) -> str:
    """Returns the address of the page."""
    shell.run(f"fleetline hub settings set oidc issuer={Provider().issuer}")
    rule = "thermo.clientId=thermo thermo.clientSecret=secret thermo.allow=staff"
    shell.run(f"fleetline hub settings set app-sign-in {rule}")
    assert "deployed as version 1" in shell.run("fleetline functions deploy")
    key = output_of(shell, "fleetline functions keys thermo --new browser --function negotiate")
    # Not even the master key replaces a session.
    assert "needs a user" in shell.run("! fleetline functions invoke thermo negotiate --method POST")
    return f"https://thermo.localhost:9443/api/page?code={key}"


def survive_bad_versions(template: Template, shell: Terminal, browser: Browser) -> None:
    source = Path("thermo", template.source)
    working = source.read_text()

    step("a version that can't load is refused")
    source.write_text(template.missing_import + working)
    assert "not_installed" in shell.run("! fleetline functions deploy")
    assert "thermo, version 1" in shell.run("fleetline functions status thermo")
    send(shell, "after-refusal")
    browser.expect_all("after-refusal")
    equal(dead_letters(shell), [], "the dead letters of the working version")

    step("a version that throws leaves its messages waiting")
    equal(working.count(template.statement), 1, "the places for the exception in the template")
    source.write_text(working.replace(template.statement, template.throw + template.statement))
    assert "deployed as version 2" in shell.run("fleetline functions deploy")
    assert template.source in shell.run("! fleetline functions invoke thermo telemetry --data 1"), "no stack trace"
    send(shell, "failing")

    # The previous version may finish a batch, so messages are sent until one waits.
    def is_waiting() -> bool:
        shell.run("fleetline device simulate failing --every 10 --count 1")
        return "no such boiler" in output_of(shell, "fleetline cluster health || true")

    until("health names the exception", is_waiting)

    step("a rollback processes them")
    assert "thermo is at version 1" in shell.run("fleetline functions rollback thermo")
    browser.expect_all("failing")
    send(shell, "after-rollback")
    browser.expect_all("after-rollback")
    equal(dead_letters(shell), [], "the dead letters after the rollback")


def lifecycle(template: Template) -> None:
    os.environ.update(FLEETLINE_WORKERS=str(WORKERS), FLEETLINE_PARTITIONS="2")
    with open_terminals(3, without_root=True) as (hub, local, shell):
        needs(shell, f"fleetline --version && {template.runtime}")
        assert output_of(shell, "id -u") != "0", "the commands run as root"
        hub.paste("fleetline serve --data hub --https-listen 127.0.0.1:9443")
        shell.run("fleetline ready --wait 10min --context hub/client")

        step("the new app runs locally")
        shell.run(f"fleetline functions new thermo --language {template.language} && cd thermo")
        try_locally(local, shell)

        step("a signed-in browser shows telemetry")
        shell.run("export FLEETLINE_CONTEXT=../hub/client")
        with open_page(deploy_with_sign_in(shell)) as browser:
            equal(until("the page is connected", browser.lines), ["anna"], "the browser's user")
            send(shell, "first")
            browser.expect_all("first")
            survive_bad_versions(template, shell, browser)


@case("functions.lifecycle.python")
def python_lifecycle() -> None:
    lifecycle(PYTHON)


@case("functions.lifecycle.node")
def node_lifecycle() -> None:
    lifecycle(NODE)


main()
