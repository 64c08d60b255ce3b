#!/usr/bin/env bash
# Prepares GitHub's Ubuntu runner for .ci/run and packaging/release.sh, which install their Debian packages themselves.
set -euo pipefail
cd "$(dirname "$0")/.."
if [ "${RUNNER_ENVIRONMENT:-}" != github-hosted ]; then
  echo "prepare-runner: this script deletes software and changes kernel settings, so it runs only on a GitHub-hosted runner" >&2
  exit 1
fi

# GitHub promises only 14 GB of free disk space, and the build needs more.
sudo rm -rf /usr/local/lib/android /usr/local/.ghcup /usr/share/swift /opt/hostedtoolcache/CodeQL
df -h .

# The tests create network namespaces as an ordinary user, which Ubuntu restricts by default.
sudo sysctl --write kernel.apparmor_restrict_unprivileged_userns=0

# The runner's own Rust follows the stable channel, where each release adds lints.
rust=$(sed -n 's/^rust-version = "\(.*\)"$/\1/p' Cargo.toml)
rustup toolchain install "$rust" --profile minimal --component clippy,rustfmt --no-self-update
rustup default "$rust"

# .ci/conda-forge.sh installs the prebuilt RocksDB with the runner's conda.
echo "$CONDA/condabin" >>"$GITHUB_PATH"
