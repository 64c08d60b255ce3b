"""Reads the code blocks of a page of the manual, and runs them as a reader would. Used by the cases `manual.*`.

A case must use every block of its page or section, so a new block fails the case until it is tested. A block that
installs or builds something is exempt if the line `<!-- not run by the tests: REASON -->` precedes it.
"""

import contextlib
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import textwrap
from collections.abc import Iterator
from pathlib import Path

from kit import runner, skip, until

ROOT = Path(__file__).resolve().parents[3]
sys.path.insert(0, str(ROOT / "jepsen/interop"))

from harness import namespace  # noqa: E402

BLOCK = re.compile(r"(<!-- not run by the tests: [^\n]+ -->\s*)?^( *)```(\w+)\n(.*?)^\2```$", re.DOTALL | re.MULTILINE)
# Blocks in other languages are diagrams, or belong to other tests.
LANGUAGES = {"sh", "python", "java", "js", "html", "text"}
# Parts of sample output that differ between runs: text cut off by an ellipsis, IDs, sizes, and numbers.
VARIABLE = re.compile(r"[^\s=]*…|\b(?=[a-f-]*\d)[0-9a-f-]{16,}\b|\d+[MG]iB|\d+")
# The user and group `nobody`.
NOBODY = 65534
# Opens the page at argv[1], and prints its first list item. It first submits argv[2], if any, in its form.
BROWSER = """
const { opened, withBrowser } = require('./kit_browser');
withBrowser(async (browser) => {
  const page = await opened(browser, process.argv[1]);
  if (process.argv[2]) {
    await page.locator('input').fill(process.argv[2]);
    await page.locator('button').click();
  }
  console.log(await page.locator('li').first().textContent());
});
"""


def section(text: str, anchor: str) -> str:
    """The text from the second-level heading with this anchor to the next heading of that level."""
    for part in text.split("\n## ")[1:]:
        if re.sub(r"[^\w -]", "", part.split("\n")[0].lower()).replace(" ", "-") == anchor:
            return part
    raise AssertionError(f"the page has no section {anchor}")


class Page:
    """The blocks of a page that a case has not used yet. A path that ends with an anchor selects that section."""

    def __init__(self, path: str) -> None:
        self.path = path
        file, _, anchor = path.partition("#")
        text = (ROOT / file).read_text()
        self.text = section(text, anchor) if anchor else text
        blocks = BLOCK.findall(self.text)
        self.unused = [
            textwrap.dedent(code) for is_exempt, _, language, code in blocks if language in LANGUAGES and not is_exempt
        ]

    def __getitem__(self, part: str) -> str:
        """Takes the first unused block that contains `part`."""
        block = next((block for block in self.unused if part in block), None)
        assert block is not None, f"{self.path} has no further block with {part!r}"
        self.unused.remove(block)
        for package in re.findall(r"(?:# pip|// npm) install (\S+)", block):
            assert package in (ROOT / "jepsen/interop/setup.sh").read_text(), f"the tests don't install {package}"
        return block


def shows(output: str, sample: str, exact: bool = False) -> bool:
    """Whether each line of a sample is in the output. Spacing may differ, and so may numbers unless `exact` is set."""
    lines = [" ".join(line.split()) for line in output.splitlines()]
    for wanted in filter(None, (" ".join(line.split()) for line in sample.splitlines())):
        pattern = re.escape(wanted) if exact else r"\S+".join(map(re.escape, VARIABLE.split(wanted)))
        if wanted != "…" and not any(re.fullmatch(pattern, line) for line in lines):
            return False
    return True


def first_list_item(address: str, form_input: str = "") -> str:
    """The text of a page's first list item, as soon as a browser shows one."""
    command = ["node", "--eval", BROWSER, "--", address, form_input]
    return subprocess.check_output(command, cwd=ROOT / "jepsen/interop/browser", text=True)


class Terminal:
    """A shell that keeps its variables and background jobs from one block to the next."""

    def __init__(self, name: str, user: int | None = None) -> None:
        self.log, self.script = Path(f".{name}.log"), Path(f".{name}.sh").absolute()
        self.start = 0
        with self.log.open("w") as log:
            self.shell = subprocess.Popen(
                ["bash"],
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=log,
                text=True,
                start_new_session=True,
                user=user,
                group=user,
                extra_groups=None if user is None else [],
                env=None if user is None else os.environ | {"HOME": os.getcwd()},
            )
        # The shell itself survives Ctrl-C, as an interactive shell does.
        self._send("""set -o pipefail; trap : INT; trap 'echo "[failed: $BASH_COMMAND]"' ERR""")

    def _send(self, line: str) -> None:
        assert self.shell.stdin
        print(line, file=self.shell.stdin, flush=True)

    def output(self) -> str:
        """What the terminal has shown since the last block was pasted."""
        return self.log.read_text()[self.start :]

    def paste(self, block: str) -> None:
        """Starts a block without waiting for it."""
        self.start = len(self.log.read_text())
        self.script.write_text(block)
        self._send(f"source {shlex.quote(str(self.script))} </dev/null; echo '[done]'")

    def run(self, block: str) -> str:
        """Runs a block to its end, and returns its output. Every command must succeed."""
        self.paste(block)
        until(f"the end of {block!r}", lambda: "[done]" in self._checked_output())
        return self.output()

    def expect(self, sample: str, exact: bool = False) -> None:
        """Waits until the output of the last block matches a sample from the page."""
        until(f"output like {sample!r}", lambda: shows(self._checked_output(), sample, exact))

    def _checked_output(self) -> str:
        output = self.output()
        assert "[failed: " not in output, output[-400:]
        return output

    def interrupt(self) -> None:
        """Presses Ctrl-C, and waits for the prompt."""
        os.killpg(self.shell.pid, signal.SIGINT)
        until("the command ends after Ctrl-C", lambda: "[done]" in self.output())

    def close(self) -> None:
        os.killpg(self.shell.pid, signal.SIGKILL)
        self.shell.wait()
        print(f"--- {self.log}\n{self.log.read_text()}")


def needs(shell: Terminal, command: str) -> None:
    """Skips the case if the user can't run a program, for example because it lies in root's home directory."""
    if "unusable" in shell.run(f"{command} || echo unusable"):
        skip(f"a user without root can't run `{command}`")


def start_node(terminal: Terminal, block: str) -> None:
    """Starts a node, and waits as a reader does while opening the next terminal."""
    terminal.paste(block)
    probe = ["curl", "--silent", "--fail", "--output", "/dev/null", "http://127.0.0.1:4480/readyz"]
    until("the node is ready", lambda: subprocess.run(probe, check=False).returncode == 0)


@contextlib.contextmanager
def open_terminals(count: int, without_root: bool = False) -> Iterator[list[Terminal]]:
    """Provides terminals, in an empty directory and in a network where the default ports are free."""
    binary = runner.info()["binary"]
    if not namespace.enter():
        skip("the manual uses the default ports, which needs a network namespace")
    # The runner ignores SIGINT, and child processes would inherit that.
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    directory = Path(tempfile.mkdtemp(prefix="manual-", dir=ROOT / "target/interop"))
    directory.chmod(0o755)
    os.chdir(directory)
    Path(".bin").mkdir()
    Path(".bin/fleetline").symlink_to(binary)
    os.environ["PATH"] = os.pathsep.join([str(directory / ".bin"), os.path.dirname(sys.executable), os.environ["PATH"]])
    for name in ("NODE_EXTRA_CA_CERTS", "REQUESTS_CA_BUNDLE", "SSL_CERT_FILE"):
        os.environ.pop(name, None)

    user = NOBODY if without_root and os.geteuid() == 0 else None
    if user is not None:
        os.chown(directory, user, user)
        os.umask(0o022)
        if subprocess.run(["test", "-w", directory], user=user, group=user, extra_groups=[], check=False).returncode:
            shutil.rmtree(directory)
            skip(f"only root can reach {ROOT}")

    opened = [Terminal(f"terminal-{number}", user) for number in range(count)]
    try:
        yield opened
    finally:
        for terminal in opened:
            terminal.close()
        shutil.rmtree(directory, ignore_errors=True)


@contextlib.contextmanager
def reading(path: str, terminals: int, without_root: bool = False) -> Iterator[tuple[Page, list[Terminal]]]:
    """Provides a page and terminals. The case must use every block of the page."""
    with open_terminals(terminals, without_root) as opened:
        page = Page(path)
        yield page, opened
        assert not page.unused, f"{path} has blocks that no test runs: {page.unused}"
