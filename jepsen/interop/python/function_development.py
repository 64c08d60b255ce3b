"""The development loop of functions: `functions new`, `start`, `invoke` and `deploy --install`."""

import concurrent.futures
import http.client
import importlib.util
import json
import os
import platform
import shutil
import socket
import subprocess
import tarfile
import tempfile
import urllib.parse
import zipfile
from pathlib import Path
from typing import Any

from kit import WAIT_S, case, equal, main, runner, skip, until
from kit_manual import ROOT, first_list_item, needs, open_terminals, reading

WORKERS = (ROOT / "target/workers").resolve()
PYTHON = WORKERS / "python/bin/python"
PYTHON_FUNCTION = """
import only_here

@app.route(route="word", auth_level=func.AuthLevel.FUNCTION)
def word(req):
    return only_here.WORD
"""
NODE_FUNCTION = "app.http('word', { authLevel: 'function', handler: () => ({ body: require('only-here') }) });\n"


def get(path: str, port: int = 7071, **headers: str) -> tuple[int, str]:
    link = http.client.HTTPConnection("127.0.0.1", port, timeout=WAIT_S)
    try:
        link.request("GET", path, headers=headers)
        response = link.getresponse()
        return response.status, response.read().decode()
    except (OSError, http.client.HTTPException):
        return 0, ""
    finally:
        link.close()


def append(path: Path, text: str) -> None:
    with path.open("a") as file:
        file.write(text)


class Debugger:
    """A client of the Debug Adapter Protocol, as an editor has it."""

    def __init__(self, link: socket.socket) -> None:
        self.link, self.reader, self.count = link, link.makefile("rb"), 0

    def send(self, command: str, **arguments: Any) -> None:
        self.count += 1
        body = json.dumps({"seq": self.count, "type": "request", "command": command, "arguments": arguments}).encode()
        self.link.sendall(b"Content-Length: %d\r\n\r\n%s" % (len(body), body))

    def wait_for(self, name: str) -> dict[str, Any]:
        """The body of the next event, or of the next response, with this name."""
        while True:
            length = int(self.reader.readline().partition(b":")[2])
            self.reader.readline()
            message = json.loads(self.reader.read(length))
            if name in (message.get("event"), message.get("command")):
                return message.get("body", {})


def stop_at_last_line(source: Path) -> None:
    with socket.create_connection(("127.0.0.1", 5678), WAIT_S) as link, concurrent.futures.ThreadPoolExecutor() as pool:
        debugger = Debugger(link)
        debugger.send("initialize", adapterID="python")
        debugger.send("attach", justMyCode=False)
        debugger.wait_for("initialized")
        last_line = len(source.read_text().splitlines())
        debugger.send("setBreakpoints", source={"path": str(source.resolve())}, breakpoints=[{"line": last_line}])
        debugger.send("configurationDone")
        debugger.wait_for("configurationDone")
        response = pool.submit(get, "/api/word")
        stopped = debugger.wait_for("stopped")
        equal((stopped["reason"], response.done()), ("breakpoint", False), "the paused invocation")
        debugger.send("continue", threadId=stopped["threadId"])
        equal(response.result(), (200, "local"), "the response after the breakpoint")


def write_wheel(version: str, tag: str, word: str) -> None:
    Path("wheels").mkdir(exist_ok=True)
    with zipfile.ZipFile(f"wheels/only_here-{version}-py3-none-{tag}.whl", "w") as wheel:
        about = f"only_here-{version}.dist-info"
        wheel.writestr("only_here.py", f"WORD = {word!r}")
        wheel.writestr(f"{about}/METADATA", f"Metadata-Version: 2.1\nName: only-here\nVersion: {version}\n")
        wheel.writestr(f"{about}/WHEEL", f"Wheel-Version: 1.0\nRoot-Is-Purelib: false\nTag: py3-none-{tag}\n")
        wheel.writestr(f"{about}/RECORD", "")


@case("manual.function_development")
def python_loop() -> None:
    os.environ.update(FLEETLINE_WORKERS=str(WORKERS), FLEETLINE_PARTITIONS="1", PYTHON=str(PYTHON), PIP_NO_INDEX="1")
    section = "docs/apps/testing.md#develop-functions"
    with reading(section, terminals=3, without_root=True) as (page, (hub, node, shell)):
        needs(shell, f"fleetline --version && {PYTHON} --version")
        # This hub has the default ports, so the local node must choose others.
        hub.paste("fleetline serve --data hub/fleetline-data --https-listen 127.0.0.1:9443")
        shell.run("fleetline ready --wait 10min --context hub/fleetline-data/client")
        node.run(page["functions new"])
        shell.run(f"cd thermo && {PYTHON} -m venv --without-pip .venv")
        source, packages = Path("thermo/function_app.py"), next(Path("thermo").glob(".venv/lib/*/site-packages"))
        debugpy = importlib.util.find_spec("debugpy")
        assert debugpy and debugpy.origin, "setup.sh installs debugpy"
        shutil.copytree(Path(debugpy.origin).parent, packages / "debugpy")

        node.paste(page["functions start"])
        node.expect(page["runs from"])
        until("the page is served", lambda: get("/api/page")[0] == 200)
        assert first_list_item("http://localhost:7071/api/page").startswith("simulated-1: {")
        shell.paste(page["device simulate"])
        until("the second device's telemetry", lambda: "telemetry: boiler-7 sent {" in node.output())
        shell.interrupt()
        shell.run(page["functions invoke"])
        shell.expect(page["telemetry succeeded"])
        until("the timer's log line", lambda: "hourly: the timer has fired" in node.output())

        append(source, PYTHON_FUNCTION)
        until("the package is missed", lambda: "No module named 'only_here'" in node.output())
        (packages / "only_here.py").write_text("WORD = 'local'")
        until("the package is found", lambda: get("/api/word") == (200, "local"))
        for headers in ({"Host": "site.example:7071"}, {"Origin": "https://site.example"}, {"Via": "1.1 proxy"}):
            equal(get("/api/word", 7071, **headers)[0], 401, f"the status with {headers}")
        node.interrupt()

        node.paste("fleetline functions start --require-keys")
        until("the app answers", lambda: get("/api/word")[0] in (200, 401))
        key = shell.run("fleetline functions keys thermo").partition("_master")[2].split()[0]
        until("a key is accepted", lambda: get(f"/api/word?code={urllib.parse.quote(key)}") == (200, "local"))
        equal(get("/api/word")[0], 401, "the status of the running app without a key")
        assert "need no function key" not in node.output()
        node.interrupt()

        node.paste(page["--debug"])
        until("the debugged app answers", lambda: get("/api/word")[0] == 200)
        stop_at_last_line(source)
        node.interrupt()

        write_wheel("1.0", f"manylinux2014_{platform.machine()}", "deployed")
        write_wheel("2.0", "manylinux2014_s390x", "for another processor")
        Path("thermo/requirements.txt").write_text("only-here\nmissing; sys_platform == 'win32'\n")
        shell.run(f"export PIP_FIND_LINKS={Path('wheels').resolve()}")
        shell.run(page["--install"])
        assert "deployed" in shell.run("fleetline functions invoke thermo word --context ../hub/fleetline-data/client")
        assert not Path("thermo/.python_packages").exists()


def inspected_worker() -> str | None:
    """The ID of the process that Node's inspector offers."""
    status, body = get("/json/list", 9229)
    return next((target["id"] for target in json.loads(body)), None) if status == 200 else None


@case("functions.develop.node")
def node_loop() -> None:
    os.environ.update(FLEETLINE_PARTITIONS="1", npm_config_offline="true")
    with open_terminals(2, without_root=True) as (node, shell):
        needs(shell, f"fleetline --version && npm --version && ls {WORKERS}/node")
        node.run("fleetline functions new lamps --language javascript && cd lamps")
        # What the first start would download.
        installed = "fleetline-data/installed-workers"
        shell.run(f"cd lamps && mkdir -p {installed} && cp -r {WORKERS}/node* {installed}")
        node.paste("fleetline functions start --debug")
        first = until("the inspector listens before any call", inspected_worker)
        shell.run("""fleetline functions invoke lamps telemetry --device lamp-1 --data '{"on": true}'""")
        until("the log line", lambda: 'telemetry: lamp-1 sent {"on":true}' in node.output())
        assert "http://localhost:7071/client/" in shell.run(
            "curl --fail --silent --request POST http://localhost:7071/api/negotiate"
        )

        append(Path("lamps/src/functions/app.js"), NODE_FUNCTION)
        until("the new worker has the debugger's port", lambda: inspected_worker() not in (None, first))
        assert "500" in shell.run("! fleetline functions invoke lamps word")
        assert "from a directory" in shell.run("! fleetline functions deploy")

        Path("package").mkdir()
        Path("package/package.json").write_text('{"name": "only-here", "version": "1.0.0"}')
        Path("package/index.js").write_text("module.exports = 'installed';")
        with tarfile.open("lamps/only-here.tgz", "w:gz") as archive:
            archive.add("package")
        manifest = {
            "main": "src/functions/*.js",
            "scripts": {"prepare": "needs-a-development-package"},
            "dependencies": {"only-here": "file:only-here.tgz"},
        }
        Path("lamps/package.json").write_text(json.dumps(manifest))
        shell.run("fleetline functions deploy --install --app copy")
        assert "installed" in shell.run("fleetline functions invoke copy word")
        equal(get("/apps/copy/api/word")[0], 401, "the status of a deployed app without a key")
        assert not Path("lamps/node_modules").exists()
        node.interrupt()


def one_command(language: str, worker: str) -> None:
    """Runs the command that `functions new` prints. As root, its worker can't read the app's data directory."""
    os.environ.update(FLEETLINE_PARTITIONS="1", npm_config_offline="true", PIP_NO_INDEX="1")
    with open_terminals(1) as (shell,):
        command = shell.run(f"fleetline functions new thermo --language {language}").splitlines()[1]
        # What the first start would download.
        installed = "thermo/fleetline-data/installed-workers"
        shell.run(f"mkdir -p {installed} && cp -a {WORKERS}/{worker}* {installed}")
        shell.paste(command)
        shell.expect("09:30:02 information page: http://localhost:7071/api/page")
        until("the page is served", lambda: get("/api/page")[0] == 200)
        assert first_list_item("http://localhost:7071/api/page").startswith("simulated-1: {")
        shell.interrupt()


@case("functions.template.python")
def python_template() -> None:
    one_command("python", "python")


@case("functions.template.javascript")
def javascript_template() -> None:
    one_command("javascript", "node")


@case("functions.template.development_hub")
def development_hub() -> None:
    """`deploy` installs the worker of a development hub, and prints a URL whose page works."""
    with open_terminals(2) as (hub, shell):
        npm = Path("npm").absolute()
        npm.write_text(f'#!/bin/sh\ncp -a {WORKERS}/node/node_modules "$3"\n')
        npm.chmod(0o755)
        hub.paste("fleetline dev --https-listen 127.0.0.1:9443")
        shell.run("fleetline ready --wait 10min && fleetline functions new thermo --language javascript")
        address = "https://thermo.localhost:9443/api/page"
        assert f"\npage: {address}\n" in shell.run(f"NPM={npm} fleetline functions deploy thermo")
        key = shell.run("fleetline functions keys thermo --new browser").split()[0]
        shell.paste("fleetline device simulate device1")
        assert first_list_item(address, key).startswith("device1: {")
        shell.interrupt()
        hub.interrupt()


def compiled_template(language: str, build: list[str]) -> None:
    """Builds a template, deploys it, and invokes its functions."""
    if not shutil.which(build[0]):
        skip(f"{build[0]} is not installed")
    app = f"template-{language}"
    with tempfile.TemporaryDirectory() as parent:
        folder = os.path.join(parent, app)
        runner.functions(arguments=["new", folder, "--language", language])
        subprocess.run(build, cwd=folder, check=True)
        runner.functions(arguments=["deploy", folder])
    for function in ("telemetry", "hourly"):
        assert "succeeded" in runner.functions(arguments=["invoke", app, function, "--data", "21.5"])
    assert "Hello" in runner.functions(arguments=["invoke", app, "hello"])
    until("the log line", lambda: "test-device sent" in runner.functions(arguments=["logs", app]))
    runner.functions(arguments=["delete", app, "--yes"])


@case("functions.template.java", "tiers")
def java_template() -> None:
    compiled_template("java", ["mvn", "--quiet", "--batch-mode", "--offline", "package"])


@case("functions.template.go", "tiers")
def go_template() -> None:
    compiled_template("go", ["go", "build", "-buildvcs=false", "-o", "handler", "."])


main()
