"""Tests of `released.py` and `released_manual.py`: the list of differences, the shared installation, and names."""

import json
import shutil
import tempfile
import unittest
from pathlib import Path

import released
import released_manual
from harness import installation
from released import FAILED, PASSED, SKIPPED, Difference, Outcome

SCRIPT = """
test_pins="a==1"
all_pins="$test_pins b==1"
all_pins+=" c==1"
node_pins="d@1"
job python_packages venv "$test_pins"
job python_packages venv "$all_pins"
job node_packages node "$node_pins" --ignore-scripts
"""


def statuses(*outcomes: Outcome, is_chosen: bool = True) -> list[tuple[str, str]]:
    listed = {"go.old": Difference(fails_with="found 2", upgrade_step="Counts")}
    return [(one.status, one.name) for one in released.compare(list(outcomes), listed, lambda _: is_chosen)]


class Differences(unittest.TestCase):
    def test_only_the_listed_failure_is_accepted(self) -> None:
        found = statuses(Outcome(FAILED, "go.old", "x: found 2"), Outcome(FAILED, "a", "found 2"), Outcome(PASSED, "b"))
        self.assertEqual(found, [(SKIPPED, "go.old"), (FAILED, "a"), (PASSED, "b")])

    def test_a_listed_case_must_fail_as_listed(self) -> None:
        for outcome in (Outcome(PASSED, "go.old"), Outcome(FAILED, "go.old", "connection refused")):
            self.assertEqual(statuses(outcome), [(FAILED, "go.old")])

    def test_a_listed_case_must_exist(self) -> None:
        self.assertEqual(statuses(Outcome(PASSED, "b")), [(PASSED, "b"), (FAILED, "go.old")])

    def test_a_listed_case_may_be_left_out_or_skipped(self) -> None:
        self.assertEqual(statuses(is_chosen=False), [])
        for name in ("go.old", "go.*"):
            self.assertEqual(statuses(Outcome(SKIPPED, name, "no Go")), [(SKIPPED, name)])

    def test_each_difference_has_an_upgrade_step(self) -> None:
        unreleased = (released.ROOT / "CHANGELOG.md").read_text(encoding="utf-8").split("\n## ")[1]
        for name, difference in released.differences().items():
            self.assertIn(f"\n#### {difference.upgrade_step}\n", unreleased, name)
            self.assertTrue(difference.fails_with, name)


class Names(unittest.TestCase):
    REFERENCE = """## fleetline
| [`hub`](#fleetline-hub) | Manages `--nothing`. |
### fleetline hub top
| `-y, --yes` | Confirms. Unlike `--force`, it asks. |
| `--output FORMAT` | The format.<br>`table`<br>`json`: One line.<br>Default: `table` |
| `STEP` | The step.<br>`finish`: Ends it. |
"""

    def test_a_reference_has_commands_flags_and_values(self) -> None:
        top = ["", " -y", " --yes", " --output", " --output table", " --output json", " finish"]
        expected = {"fleetline", *(f"fleetline hub top{rest}" for rest in top)}
        self.assertEqual(released_manual.commands(self.REFERENCE), expected)

    def test_a_manual_has_variables_and_make_targets(self) -> None:
        page = "Set `FLEETLINE_A=1` or FLEETLINE_B_C, not `FLEETLINE_*`. Run `make run`, and make sure.\nmake test\n"
        expected = {"FLEETLINE_A", "FLEETLINE_B_C", "make run", "make test"}
        self.assertEqual(released_manual.variables_and_targets(page), expected)


class Sharing(unittest.TestCase):
    def setUp(self) -> None:
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.write("today/interop/venv/.pins", "c==1 b==1 a==1 new==1")
        self.write("today/interop/venv/lib/a.py", "a")
        self.write("today/interop/node/.pins", "d@2")
        self.write("today/interop/java/.made_of", "today")
        self.write("today/interop/java/classes/A.class", "today")
        self.write("today/interop/logs/case.log", "today")
        self.write("today/workers/python/version", "today")
        self.share()

    def write(self, path: str, text: str) -> None:
        (self.folder / path).parent.mkdir(parents=True, exist_ok=True)
        (self.folder / path).write_text(text, encoding="utf-8")

    def read(self, path: str) -> str:
        return (self.folder / path).read_text(encoding="utf-8")

    def share(self) -> None:
        installation.share(self.folder / "today", self.folder / "old", installation.wanted_pins(SCRIPT, False))

    def test_the_pins_depend_on_the_tier(self) -> None:
        self.assertEqual(installation.wanted_pins(SCRIPT, False), {"venv": "a==1 b==1 c==1", "node": "d@1"})
        self.assertEqual(installation.wanted_pins(SCRIPT, True)["venv"], "a==1")

    def test_the_next_release_has_readable_pins(self) -> None:
        script = (released.HERE / "setup.sh").read_text(encoding="utf-8")
        self.assertIn("azure-iot-device==", installation.wanted_pins(script, True)["venv"])

    def test_packages_are_shared_only_with_all_pins(self) -> None:
        self.assertEqual({path.name for path in (self.folder / "old/interop").iterdir()}, {"venv", "java"})
        self.assertEqual(self.read("old/interop/venv/lib/a.py"), "a")
        self.assertEqual(self.read("old/interop/venv/.pins"), "c==1 b==1 a==1 new==1")

    def test_a_search_finds_the_files_of_apps_and_debian_packages(self) -> None:
        self.write("today/interop/apps/go/handler.so", "today")
        self.write("today/interop/swupdate/usr/lib/lua.so", "today")
        self.share()
        self.assertEqual({path.name for path in self.folder.glob("old/**/*.so")}, {"handler.so", "lua.so"})

    def test_a_rebuild_leaves_todays_files(self) -> None:
        (self.folder / "old/interop/java/classes").unlink()
        self.write("old/interop/java/classes/A.class", "old")
        self.write("old/interop/java/.made_of", "old")
        shutil.rmtree(self.folder / "old/interop/venv")
        installation.use_todays_workers(self.folder / "today", self.folder / "old")
        self.share()
        for path in ("interop/java/classes/A.class", "interop/java/.made_of", "workers/python/version"):
            self.assertEqual(self.read(f"today/{path}"), "today")
        self.assertEqual(self.read("today/interop/venv/.pins"), "c==1 b==1 a==1 new==1")

    def test_the_next_run_renews_shared_folders_and_keeps_the_others(self) -> None:
        self.write("old/interop/node/.pins", "d@1")
        self.write("today/interop/java/.made_of", "tomorrow")
        self.write("today/interop/venv/.pins", "a==2 b==1 c==1")
        self.share()
        self.assertEqual(self.read("old/interop/node/.pins"), "d@1")
        self.assertEqual(self.read("old/interop/java/.made_of"), "tomorrow")
        self.assertFalse((self.folder / "old/interop/venv").exists())

    def test_todays_durations_fill_the_gaps_in_a_releases_durations(self) -> None:
        self.write("today/interop/seconds.json", '{"long": 600, "short": 1}')
        self.write("old/interop/seconds.json", '{"short": 2}')
        installation.share_durations(self.folder / "today", self.folder / "old")
        self.assertEqual(json.loads(self.read("old/interop/seconds.json")), {"long": 600, "short": 2})


if __name__ == "__main__":
    unittest.main()
