"""Tests of the scripts that run the tests: `files`, `supervise.py` and `run-tests.py`. Needs rustc and git."""

import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

import results

HERE = Path(__file__).resolve().parent
# These runs must not add to the summary of the run that started them.
ENV = {name: value for name, value in os.environ.items() if name != results.VARIABLE and not name.startswith("GIT_")}
RUST_TESTS = """
#[test] fn a_passes() { println!("only shown on request"); }
#[test] fn b_fails() { panic!("the reason"); }
#[test] #[ignore = "needs a moon"] fn c_ignored() {}
#[test] fn d_returns() { eprintln!("skipped: needs a sun"); }
#[test] #[should_panic] fn e_panics() { panic!(); }
#[test] fn hangs() { loop { std::thread::park(); } }
"""


class InFolder(unittest.TestCase):
    """Each test has a temporary folder with a copy of the scripts."""

    def setUp(self) -> None:
        self.root = Path(self.enterContext(tempfile.TemporaryDirectory())).resolve() / "project"
        shutil.copytree(HERE, self.root / ".ci", ignore=shutil.ignore_patterns("scripts"))

    def write(self, path: str, text: str = "") -> Path:
        file = self.root / path
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text, encoding="utf-8")
        return file

    def call(self, *command: str | Path, **variables: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(command, cwd=self.root, env=ENV | variables, capture_output=True, text=True)


class Files(InFolder):
    def test_ignored_files_and_data_folders_are_left_out(self) -> None:
        self.write(".gitignore", (HERE.parent / ".gitignore").read_text(encoding="utf-8"))
        ignored = ["target/a.py", "fleetline-data/a.py", "src/fleetline-data/a.py", "src/node_modules/a.js"]
        for path in ["src/a b.py", "src/ü.py", *ignored, "n1/node.json", "n1/client/hub.json", "n1/a.py"]:
            self.write(path)
        # As a source archive, as an archive inside another repository, and as a repository.
        for repository in (None, self.root.parent, self.root):
            if repository:
                self.assertEqual(self.call("git", "init", repository).returncode, 0)
            listed = [path for path in self.call(".ci/files").stdout.splitlines() if not path.startswith(".")]
            self.assertEqual(listed, ["src/a b.py", "src/ü.py"], repository)
            self.assertEqual(self.call(".ci/files", "src").stdout, "a b.py\nü.py\n", repository)


class Supervise(InFolder):
    # An orphan in a session of its own prints its id.
    ORPHAN = "(setsid sleep 1000 >/dev/null 2>&1 & echo $!)"

    def test_options_of_a_hub_are_removed(self) -> None:
        script = 'echo "$FLEETLINE_DATA,$OTEL_SERVICE_NAME,$FLEETLINE_OLD_BIN"'
        variables = {"FLEETLINE_DATA": "a", "OTEL_SERVICE_NAME": "b", "FLEETLINE_OLD_BIN": "c"}
        done = self.call(".ci/supervise.py", "sh", "-c", script, **variables)
        self.assertEqual((done.returncode, done.stdout), (0, ",,c\n0 passed, 0 failed, 0 skipped\n"))

    def test_a_failure_leaves_nothing_running(self) -> None:
        done = self.call(".ci/supervise.py", "sh", "-c", f"{self.ORPHAN}; exit 3")
        pid, *_, last = done.stdout.splitlines()
        self.assertEqual((done.returncode, last), (3, "0 passed, 1 failed, 0 skipped"))
        self.assertFalse(Path("/proc", pid).exists())

    def test_an_interruption_leaves_nothing_running(self) -> None:
        command = [HERE / "supervise.py", "sh", "-c", f"{self.ORPHAN}; sleep 1000"]
        with subprocess.Popen(command, env=ENV, stdout=subprocess.PIPE, text=True) as process:
            assert process.stdout
            pid = process.stdout.readline().strip()
            self.assertTrue(Path("/proc", pid, "stat").exists())
            process.terminate()
            self.assertIn("(interrupted)", process.stdout.read())
        self.assertEqual(process.returncode, 128 + signal.SIGTERM)
        self.assertFalse(Path("/proc", pid).exists())


class RunTests(InFolder):
    def test_each_outcome_is_named(self) -> None:
        program = self.root / "sample"
        built = self.call("rustc", "--test", self.write("sample.rs", RUST_TESTS), "-o", program)
        self.assertEqual(built.returncode, 0, built.stderr)
        # A stand-in for cargo names that program.
        artifact = {
            "reason": "compiler-artifact",
            "profile": {"test": True},
            "executable": str(program),
            "manifest_path": str(self.write("package/Cargo.toml")),
            "target": {"kind": ["lib"], "name": "sample"},
        }
        self.write("bin/cargo", f"#!/bin/sh\necho '{json.dumps(artifact)}'\n").chmod(0o755)
        variables = {"PATH": f"{self.root / 'bin'}:{ENV['PATH']}", "PROPTEST_RNG_SEED": "7"}

        def run(*arguments: str) -> tuple[int, str]:
            done = self.call(sys.executable, ".ci/run-tests.py", *arguments, **variables)
            return done.returncode, done.stdout.replace("package lib sample: ", "")

        code, output = run("--filter", "_")
        self.assertEqual((code, output.splitlines()[-1]), (1, "2 passed, 1 failed, 2 skipped"), output)
        for text in ("c_ignored (needs a moon)", "d_returns (needs a sun)", "failed: b_fails", "the reason", "SEED=7"):
            self.assertIn(text, output)
        self.assertNotIn("only shown on request", output)
        code, output = run("--filter", "hangs", "--limit", "1")
        self.assertEqual(code, 1)
        self.assertTrue(output.endswith("failed: hangs (hangs: stopped after 1 s)\n0 passed, 1 failed, 0 skipped\n"))
        self.assertEqual(run("--filter", "a_passes")[0], 0)
        self.assertEqual(run("--filter", "no such test")[0], 1)


if __name__ == "__main__":
    unittest.main()
