"""Tests `packaging/release.sh` and `publish.sh` in a temporary copy. Stubs replace package.sh, gh, skopeo and helm."""

import hashlib
import os
import shutil
import subprocess
import tarfile
import tempfile
import tomllib
import unittest
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
IMAGE = "registry.example/owner/hub"
PACKAGES = ["fleetline-1.2.3-x86_64.tar.gz", "fleetline-1.2.3.oci.tar", "fleetline_1.2.3_amd64.deb"]
FILES = sorted([*PACKAGES, "fleetline-1.2.3.tgz", "SHA256SUMS"])
NOTES = "### Added\n\n- [A page](docs/a.md#part) and [a site](https://example.org/b).\n"
SOURCES = {
    "Cargo.toml": '[workspace.package]\nversion = "1.2.3"\n\n[workspace.dependencies.other]\nversion = "9.9.9"\n',
    "CHANGELOG.md": f"# Changelog\n\n## 1.2.3\n\n{NOTES}\n## 1.2.2\n\n- Older.\n",
    "packaging/chart/Chart.yaml": "name: fleetline\nversion: 1.2.3\nappVersion: 1.2.3\n",
    "packaging/releases/1.2.2/digests.txt": "",
}
# Each stub adds its call to the file `calls`, and fails if FAIL names it.
STUBS = {
    "packaging/package.sh": f"""
        mkdir -p target/package/fleetline-1.2.3.oci
        for name in {" ".join(PACKAGES)} SHA256SUMS; do echo $name >target/package/$name; done""",
    "bin/helm": """
        if [ "$1" = package ]; then tar -czf "$4/fleetline-1.2.3.tgz" -C "$2" --transform 's/^[.]/fleetline/' .; fi""",
    "bin/skopeo": "",
    "bin/gh": 'if [ "$2" = view ] && [ -z "$EXISTS" ]; then echo "${ANSWER:-release not found}" >&2; exit 1; fi',
}


class Release(unittest.TestCase):
    def setUp(self):
        self.root = Path(self.enterContext(tempfile.TemporaryDirectory())).resolve()
        copied = ("packaging/release.sh", "packaging/publish.sh", "packaging/chart/values.yaml")
        files = SOURCES | {path: (ROOT / path).read_text() for path in copied}
        start = f"#!{shutil.which('bash')} -e\n"
        files["fleetline"] = start + "echo fleetline 1.2.3\n"
        for path, text in STUBS.items():
            files[path] = start + f'echo "${{0##*/}} $*" >>calls\n[ "$FAIL" != "${{0##*/}}" ]\n{text}\n'
        for path, text in files.items():
            (self.root / path).parent.mkdir(parents=True, exist_ok=True)
            (self.root / path).write_text(text)
            (self.root / path).chmod(0o755)
        self.dist = self.root / "target/dist"

    def call(self, command, error=None):
        """Runs a command, which must fail with `error` if that is given. Returns the calls of the stubs."""
        (self.root / "calls").write_text("")
        env = {"PATH": f"{self.root}/bin:{self.root}/packaging:{os.environ['PATH']}", "IMAGE": IMAGE.title()}
        run = subprocess.run(["bash", "-c", command], cwd=self.root, env=env, capture_output=True, text=True)
        self.assertEqual(run.returncode == 0, error is None, run.stderr)
        self.assertIn(error or "", run.stderr)
        return (self.root / "calls").read_text().splitlines()

    def edit(self, path, old, new):
        text = (self.root / path).read_text()
        self.assertIn(old, text)
        (self.root / path).write_text(text.replace(old, new))

    def test_the_checksums_cover_all_files(self):
        calls = self.call("release.sh v1.2.3 fleetline")
        self.assertEqual(calls[0], f"package.sh {self.root}/fleetline")
        files = self.dist / "files"
        self.assertEqual(sorted(os.listdir(files)), FILES)
        sums = [f"{hashlib.sha256((files / name).read_bytes()).hexdigest()}  {name}" for name in FILES[1:]]
        self.assertCountEqual((files / "SHA256SUMS").read_text().splitlines(), sums)

    def test_the_chart_differs_from_its_source_only_in_the_image(self):
        self.call("release.sh v1.2.3")
        with tarfile.open(self.dist / "files/fleetline-1.2.3.tgz") as chart:
            values = chart.extractfile("fleetline/values.yaml")
            assert values
            packaged = values.read().decode().splitlines()
        source = (self.root / "packaging/chart/values.yaml").read_text().splitlines()
        changed = [new for old, new in zip(source, packaged, strict=True) if new != old]
        self.assertEqual(changed, [f"  repository: {IMAGE}"])

    def test_the_notes_are_the_first_section_of_the_changelog(self):
        self.call("release.sh v1.2.3")
        self.assertEqual((self.dist / "notes.md").read_text(), NOTES)
        self.call("SOURCE_URL=https://git.example/hub release.sh v1.2.3")
        linked = NOTES.replace("(docs/", "(https://git.example/hub/blob/v1.2.3/docs/")
        self.assertEqual((self.dist / "notes.md").read_text(), linked)

    def test_bad_arguments_are_refused_before_the_build(self):
        for command, error in [
            ("release.sh", "usage"),
            ("release.sh --help", "usage"),
            ("release.sh 1.2.3", "form vX.Y.Z"),
            ("release.sh v1.2.3-rc1", "form vX.Y.Z"),
            ("release.sh v1.2.4", "Cargo.toml is '1.2.3'"),
            ("release.sh v1.2.3 missing", "missing"),
            ("IMAGE= release.sh v1.2.3", "IMAGE must be"),
            (f"IMAGE={IMAGE}:latest release.sh v1.2.3", "without a tag"),
        ]:
            with self.subTest(command):
                self.assertEqual(self.call(command, error), [])

    def test_inconsistent_sources_are_refused_before_the_build(self):
        for path, old, new, error in [
            ("packaging/chart/Chart.yaml", "version: 1.2.3", "version: 1.2.2", "chart's version is '1.2.2'"),
            ("packaging/chart/Chart.yaml", "appVersion: 1.2.3", "appVersion: 1.2.2", "appVersion is '1.2.2'"),
            ("packaging/chart/values.yaml", "  repository:", "  name:", "no image.repository"),
            ("CHANGELOG.md", "## 1.2.3", "## Unreleased\n\n## 1.2.3", "CHANGELOG.md is 'Unreleased'"),
            ("CHANGELOG.md", NOTES, "", "is empty"),
            ("fleetline", "1.2.3", "1.2.2", "binary's version is '1.2.2'"),
        ]:
            with self.subTest(error):
                self.setUp()
                self.edit(path, old, new)
                self.assertEqual(self.call("release.sh v1.2.3 fleetline", error), [])

    def test_a_recorded_release_is_refused(self):
        (self.root / "packaging/releases/1.2.3").mkdir()
        self.assertEqual(self.call("release.sh v1.2.3", "already recorded"), [])

    def test_a_failed_build_leaves_no_release(self):
        for tool in ("package.sh", "helm"):
            self.call("release.sh v1.2.3")
            self.call(f"FAIL={tool} release.sh v1.2.3", "")
            self.assertEqual(os.listdir(self.root / "target"), ["package"])

    def test_a_trial_accepts_unreleased_changes_and_cannot_be_published(self):
        self.edit("CHANGELOG.md", "## 1.2.3", "## Unreleased")
        self.call("IMAGE= release.sh --trial")
        self.assertEqual(sorted(os.listdir(self.root / "target/dist-trial/files")), FILES)
        self.assertEqual(self.call("publish.sh v1.2.3", "has no release"), [])

    def test_the_image_and_the_chart_are_pushed_before_the_release_is_created(self):
        self.call("release.sh v1.2.3")
        files = "target/dist/files"
        expected = [
            "gh release view v1.2.3",
            f"skopeo copy oci-archive:{files}/fleetline-1.2.3.oci.tar docker://{IMAGE}:1.2.3",
            f"helm push {files}/fleetline-1.2.3.tgz oci://{IMAGE}/charts",
            "gh release create v1.2.3 --verify-tag --title Fleetline 1.2.3 --notes-file target/dist/notes.md "
            + " ".join(f"{files}/{name}" for name in FILES),
        ]
        self.assertEqual(self.call("publish.sh v1.2.3"), expected)
        self.assertEqual(self.call("FAIL=skopeo publish.sh v1.2.3", ""), expected[:2])
        self.assertEqual(self.call("FAIL=helm publish.sh v1.2.3", ""), expected[:3])

    def test_a_refused_release_pushes_nothing(self):
        self.call("release.sh v1.2.3")
        for command, error in [
            ("publish.sh v1.2.4", "has no release"),
            ("publish.sh 1.2.3", "has no release"),
            ("IMAGE=registry.example/owner publish.sh v1.2.3", "another image"),
            ("EXISTS=1 publish.sh v1.2.3", "already exists"),
            ("ANSWER='HTTP 502' publish.sh v1.2.3", "HTTP 502"),
            (f"echo >>target/dist/files/{PACKAGES[0]}; publish.sh v1.2.3", "checksums"),
        ]:
            with self.subTest(command):
                self.assertLessEqual(set(self.call(command, error)), {"gh release view v1.2.3"})


class Workspace(unittest.TestCase):
    def test_published_crates_require_each_other_at_the_workspace_version(self):
        """Cargo itself accepts a requirement that is behind by a patch version."""
        workspace = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]
        local = [entry for entry in workspace["dependencies"].values() if isinstance(entry, dict) and "path" in entry]
        self.assertEqual({entry["version"] for entry in local if "version" in entry}, {workspace["package"]["version"]})


if __name__ == "__main__":
    unittest.main()
