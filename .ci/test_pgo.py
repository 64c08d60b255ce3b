"""Tests which binary `packaging/portable.sh` and `pgo.sh` build. Stubs replace the compilers and the load generator."""

import os
import shutil
import signal
import subprocess
import tempfile
import unittest
from pathlib import Path

PACKAGING = Path(__file__).resolve().parent.parent / "packaging"
# FAIL names the step that fails. A binary's text says how it was built.
STUBS = {
    ".ci/rocksdb.sh": "echo rocksdb",
    "bin/uname": "echo x86_64",
    "bin/python3": 'mkdir -p "$3/bin"; ln -sf /bin/true "$3/bin/pip"',
    "bin/rustc": 'if [ "$1" = -vV ]; then echo "LLVM version: 999.0"; else echo "$PWD/bin"; fi',
    "bin/rustup": 'if [ "$*" = "component add llvm-tools" ]; then [ "$FAIL" != rustup ]; cp llvm-profdata bin; fi',
    "llvm-profdata": """
        case $1 in
          --version) echo "LLVM version 999.0" ;;
          show) echo "Maximum function count: 1" ;;
          merge) touch "$3" ;;
        esac""",
    "bin/cargo": """
        if [ "$1" = build ]; then exit; fi
        case $* in *profile-generate*) kind=instrumented ;; *profile-use*) kind=pgo ;; *) kind=plain ;; esac
        folder=target/${8%%.*}/${4/dev/debug}
        mkdir -p "$folder"
        echo $kind $CARGO_PROFILE_RELEASE_LTO >"$folder/fleetline"
        if [ "$FAIL" = "terminate-$kind" ]; then kill -TERM $$; fi
        [ "$FAIL" != $kind ]""",
    "target/release/fleetline-bench": """
        echo a report
        if [ "$FAIL" = interrupt ]; then trap 'exit 1' INT; kill -INT 0; fi
        [ "$(ulimit -Sn)" = "$(ulimit -Hn)" ]
        [ "$FAIL" != training ]""",
}
FAILURES = ["RUSTFLAGS=-g", "LLVM_PROFDATA=missing", "FAIL=rustup", "FAIL=instrumented", "FAIL=training", "FAIL=pgo"]


class Portable(unittest.TestCase):
    def check(self, variables: str, binary: str | None, architecture: str = "x86_64") -> None:
        """Runs a build in a temporary copy. If `binary` is None, the build must fail and leave no binary."""
        with self.subTest(variables, architecture=architecture), tempfile.TemporaryDirectory() as folder:
            root = Path(folder)
            scripts = {f"packaging/{name}": (PACKAGING / name).read_text() for name in ("portable.sh", "pgo.sh")}
            scripts |= {path: f"#!{shutil.which('bash')} -e\n{text}\n" for path, text in STUBS.items()}
            for path, text in scripts.items():
                (root / path).parent.mkdir(parents=True, exist_ok=True)
                (root / path).write_text(text)
                (root / path).chmod(0o755)
            run = subprocess.run(
                ["bash", "-c", f"ulimit -Sn 256; {variables} exec packaging/portable.sh {architecture}"],
                cwd=root,
                env={"PATH": f"{root}/bin:{os.environ['PATH']}", "HOME": folder},
                capture_output=True,
                text=True,
                # The interrupt must reach only this build, even if the test's parent ignores that signal.
                start_new_session=True,
                preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),
            )
            self.assertEqual(run.returncode == 0, binary is not None, run.stderr)
            if binary is None:
                self.assertEqual((run.stdout, list(root.glob("target/*-gnu/*/fleetline"))), ("", []))
            else:
                self.assertEqual((root / run.stdout.strip()).read_text().strip(), binary)

    def test_the_default_is_a_plain_build(self) -> None:
        self.check("", "plain")
        self.check("PROFILE=dev", "plain")
        self.check("", "plain", architecture="aarch64")

    def test_variables_override_the_default(self) -> None:
        self.check("PGO=0", "plain")
        self.check("LTO=0", "plain")
        self.check("LTO=1", "plain thin")
        self.check("PGO=0 LTO=1", "plain thin")
        self.check("PGO=1", "pgo thin")
        self.check("PGO=1 LTO=0", "pgo")
        self.check("PGO=1", "plain thin", architecture="aarch64")
        self.check("PGO=1 PROFILE=dev", None)

    def test_a_failure_of_pgo_leaves_no_binary(self) -> None:
        for failure in FAILURES:
            self.check(f"PGO=1 {failure}", None)

    def test_an_interrupt_stops_the_build(self) -> None:
        self.check("PGO=1 FAIL=interrupt", None)
        self.check("PGO=1 FAIL=terminate-instrumented", None)


if __name__ == "__main__":
    unittest.main()
