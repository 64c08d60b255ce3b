"""The shell in which compose.py runs Docker and the manual's commands.

It works on a copy of the Compose files, without the caller's FLEETLINE_* and COMPOSE_* variables. The manual's commands
delete volumes by name, so the shell refuses to open while Docker has a container or volume with such a name.
"""

import os
import re
import shutil
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
MANUAL = "docs/deploy/docker.md"
TIMEOUT_S = 600
# The names of the containers, networks and volumes that the manual creates.
NAMES = re.compile(r"hub|(packaging|fleetline-(cluster|dev|demo|example))[-_].*")
LISTINGS = {"container": "--all --format {{.Names}}", "network": "--format {{.Name}}", "volume": "--quiet"}


class Shell:
    def __init__(self, directory: Path, variables: dict[str, str]) -> None:
        self.checkout = directory
        self.directory = directory
        inherited = {name: text for name, text in os.environ.items() if not name.startswith(("FLEETLINE_", "COMPOSE_"))}
        self._initial_env = inherited | variables
        self.env = dict(self._initial_env)

    def reopen(self) -> None:
        """Continues in a new shell, which has neither the directory nor the variables of this shell."""
        self.directory = self.checkout
        self.env = dict(self._initial_env)

    def attempt(self, script: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            ["bash", "-euo", "pipefail", "-c", script],
            cwd=self.directory,
            env=self.env,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=TIMEOUT_S,
        )

    def run(self, script: str) -> str:
        """Returns the output of a script that must succeed."""
        result = self.attempt(script)
        assert result.returncode == 0, f"{script}\n{result.stdout}{result.stderr}"
        return result.stdout.strip()

    def block(self, heading: str, number: int = 0, page: str = MANUAL) -> str:
        """A shell block below a heading of the manual, with the images under test."""
        section = (ROOT / page).read_text().split(f"# {heading}\n")[1].split("\n#")[0]
        script = re.findall(r"```sh\n(.*?)```", section, re.DOTALL)[number]
        script = re.sub(r"fleetline:\d[\d.]+", "$SMALL_IMAGE", script)
        if os.geteuid() == 0:
            script = script.replace("sudo ", "")
        return script.replace("fleetline:full", "$FLEETLINE_FULL_IMAGE")

    def paste(self, heading: str, number: int = 0, page: str = MANUAL) -> str:
        """Runs a block of the manual, and stays in the directory that it changes to."""
        script = self.block(heading, number, page)
        output = self.run(script)
        for directory in re.findall(r"^cd (\S+)$", script, re.MULTILINE):
            self.directory /= directory
        return output

    def existing(self, kind: str) -> list[str]:
        return [name for name in self.run(f"docker {kind} ls {LISTINGS[kind]}").split() if NAMES.fullmatch(name)]


@contextmanager
def open_shell(variables: dict[str, str]) -> Iterator[Shell]:
    """Yields a shell. Afterwards prints the containers' logs if there was an error, and removes what was created."""
    # The manual gives a directory to the containers' user, so only root can remove it.
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as temporary:
        shell = Shell(Path(temporary), variables)
        if taken := [f"{kind} {name}" for kind in LISTINGS for name in shell.existing(kind)]:
            raise SystemExit(f"this test would delete your {', '.join(taken)}: use another Docker daemon")
        shutil.copytree(ROOT / "examples/compose", shell.directory / "examples/compose")
        (shell.directory / "packaging").mkdir()
        for file in ROOT.glob("packaging/compose*.yaml"):
            shutil.copy(file, shell.directory / "packaging")
        copied = set(shell.checkout.rglob("*"))
        # The image under test replaces the default of the Compose files.
        shell.run("echo FLEETLINE_IMAGE=$SMALL_IMAGE > packaging/.env")
        try:
            yield shell
            expect_ignored(shell, set(shell.checkout.rglob("*")) - copied)
        except Exception:
            for name in shell.existing("container"):
                print(f"-- log of {name}\n{shell.attempt(f'docker logs --tail 20 {name} 2>&1').stdout}")
            raise
        finally:
            for kind in LISTINGS:
                flags = "--force --volumes" if kind == "container" else ""
                if names := shell.existing(kind):
                    shell.run(f"docker {kind} rm {flags} {' '.join(names)}")


def expect_ignored(shell: Shell, written: set[Path]) -> None:
    """The manual writes keys and backups into the checkout, so git must ignore them."""
    paths = {str(path.relative_to(shell.checkout)) for path in written}
    ignored = subprocess.run(["git", "check-ignore", *paths], cwd=ROOT, stdout=subprocess.PIPE, text=True).stdout
    assert not (visible := paths - set(ignored.splitlines())), f"git doesn't ignore {sorted(visible)}"


def wait_until(what: str, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        assert time.monotonic() < deadline, f"gave up waiting until {what}"
        time.sleep(1)
