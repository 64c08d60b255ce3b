"""Tests of the scripts that run the tests: `files`, `supervise.py`, `run-tests.py` and `tiers.py`.

Needs rustc and git.
"""

import json
import os
import re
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
#[test] fn f_exits() { std::process::exit(0); }
#[test] fn g_aborts() { std::process::abort(); }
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


class WithPackage(InFolder):
    """The project has one package, and a stand-in for cargo names its test program."""

    RULES = """
        [packages]
        test = ["package"]
        [tests]
        all = ["package b_*", "package [fg]_*"]
        release = ["package hangs"]
        [ignored]
        "package c_ignored" = "the moon"
        [by-hand]
    """

    def setUp(self) -> None:
        super().setUp()
        program = self.root / "sample"
        built = self.call("rustc", "--test", self.write("sample.rs", RUST_TESTS), "-o", program)
        self.assertEqual(built.returncode, 0, built.stderr)
        manifest = str(self.write("package/Cargo.toml"))
        # The answer to `cargo metadata` and to `cargo test` in one object.
        answer = {
            "packages": [{"name": "sample", "manifest_path": manifest, "targets": [{"test": True}]}],
            "reason": "compiler-artifact",
            "profile": {"test": True},
            "executable": str(program),
            "manifest_path": manifest,
        }
        for path in ("bin/cargo", ".ci/cargo"):
            self.write(path, f"#!/bin/sh\necho '{json.dumps(answer)}'\n").chmod(0o755)
        self.write(".ci/tiers.toml", self.RULES)
        self.write(".ci/test", "python3 .ci/test_*.py")

    def script(self, *command: str) -> tuple[int, str]:
        variables = {
            "PATH": f"{self.root / 'bin'}:{ENV['PATH']}",
            "PROPTEST_RNG_SEED": "7",
            "CARGO_TARGET_DIR": str(self.root / "target"),
        }
        done = self.call(sys.executable, *command, **variables)
        return done.returncode, done.stderr + done.stdout

    def run_tests(self, *arguments: str) -> tuple[int, str]:
        return self.script(".ci/run-tests.py", *arguments)


class RunTests(WithPackage):
    def test_each_outcome_is_named(self) -> None:
        code, output = self.run_tests("--limit", "3")
        self.assertEqual((code, output.splitlines()[-1]), (1, "2 passed, 4 failed, 2 skipped"), output)
        for text in (
            "skipped: package c_ignored (needs a moon)",
            "skipped: package d_returns (needs a sun)",
            "failed: package b_fails\n",
            "failed: package f_exits (its program ended without a result)",
            "failed: package g_aborts (its program ended with -6)",
            "failed: package hangs (hangs: stopped after 3 s)",
            "the reason",
            "SEED=7",
        ):
            self.assertIn(text, output)
        self.assertNotIn("only shown on request", output)
        times = json.loads((self.root / "target/test-times.json").read_text(encoding="utf-8"))
        self.assertGreaterEqual(times["package hangs"][0], 3)

    def test_selections(self) -> None:
        for arguments, expected in (
            (["a_passes"], (0, "1 passed, 0 failed, 0 skipped")),
            (["--ignored"], (0, "1 passed, 0 failed, 0 skipped")),
            (["--tier", "test"], (0, "2 passed, 0 failed, 1 skipped")),
            (["--tier", "all"], (1, "0 passed, 3 failed, 0 skipped")),
            (["no such test"], (1, "0 passed, 1 failed, 0 skipped")),
            (["-p", "other"], (1, "0 passed, 1 failed, 0 skipped")),
        ):
            code, output = self.run_tests(*arguments)
            self.assertEqual((code, output.splitlines()[-1]), expected, output)


class Tiers(WithPackage):
    def test_an_unused_rule_and_a_test_that_never_runs_fail(self) -> None:
        self.write(".ci/tiers.toml", self.RULES.replace("package c_ignored", "package renamed"))
        code, output = self.run_tests("--tier", "test")
        self.assertEqual(code, 1)
        self.assertIn('the rule "package renamed" matches no test', output)
        self.assertIn("package c_ignored is ignored", output)

    def test_the_longest_rule_applies(self) -> None:
        rules = 'all = ["package [b-z]*"]\nrelease = ["package e_panics"]\ntest = ["package *"]'
        self.write(".ci/tiers.toml", re.sub(r"(?s)all = .*hangs..", rules, self.RULES))
        for tier in ("test", "release"):
            code, output = self.run_tests("--tier", tier)
            self.assertEqual((code, output.splitlines()[-1]), (0, "1 passed, 0 failed, 0 skipped"), output)

    def test_a_package_without_a_tier_fails(self) -> None:
        self.assertEqual(self.script(".ci/tiers.py"), (0, ""))
        for rule, fault in (
            ("test = []", "package must be in [packages] exactly once"),
            ('test = ["package"]\nall = ["package"]', "package must be in [packages] exactly once"),
            ('test = ["package", "gone"]', "gone is not a package with tests"),
            ('never = ["package"]', '"never" is not a tier'),
        ):
            self.write(".ci/tiers.toml", self.RULES.replace('test = ["package"]', rule))
            self.assertEqual(self.script(".ci/tiers.py"), (1, f".ci/tiers.toml: {fault}\n"))

    def test_a_script_that_no_tier_runs_fails(self) -> None:
        self.write("packaging/prove/new.sh")
        self.write("packaging/all.sh", "# packaging/prove/new.sh")
        self.write(".ci/test", "python3 .ci/test_*.py; packaging/all.sh")
        self.assertEqual(self.script(".ci/tiers.py"), (1, ".ci/tiers.toml: no tier runs packaging/prove/new.sh\n"))
        self.write("packaging/all.sh", "packaging/prove/new.sh")
        self.assertEqual(self.script(".ci/tiers.py"), (0, ""))


if __name__ == "__main__":
    unittest.main()
