# Two commands do everything: `make run` shows Fleetline working, `make test` runs the test suite. Both install the
# system packages they need and say so. RocksDB is built once for a machine (.ci/rocksdb.sh).

SHELL := /usr/bin/env bash
.SHELLFLAGS := -euo pipefail -c
CARGO = . .ci/env.sh && cargo
WHAT ?= core
SECONDS ?= 5
PEERS ?= 1
SEED ?= 1
MINUTES ?= 10
TARGET ?= all
PART ?= all
FROM ?= 0.2.0

.PHONY: help run test setup binary test-tools fmt lint loom sim mutation-tests chaos fuzz interop bench deny package upgrade zoo provers
# Every build uses the features of the whole workspace, so each dependency is compiled only once.
WHOLE = --workspace --features fleetline-state/rocks

help: ## Shows this list.
	@grep -hE '^[a-z-]+:.*##' $(MAKEFILE_LIST) | sed -E 's/^([a-z-]+):[^#]*## /  make \1\t/' | expand -t 24

setup:
	@.ci/setup.sh
	@.ci/rocksdb.sh

binary: setup # Building the tests of fleetline and fleetline-checker also builds their binaries.
	@$(CARGO) test --quiet $(WHOLE) --test cli --test checker --no-run

test-tools: setup # Like `binary`, plus fleetline-jepsen and fleetline-fuzz.
	@$(CARGO) test --quiet $(WHOLE) --test cli --test checker --test short --no-run

run: setup ## Runs the demo: real flights as devices, two functions, and a live page at the printed address. Ctrl-C stops it.
	@mkdir -p target; examples/flights/prepare.sh >target/prepare.log 2>&1 & prepared=$$!; \
	  echo "building fleetline (minutes the first time); meanwhile the dependencies of its functions are fetched"; \
	  $(CARGO) test $(WHOLE) --test cli --no-run; \
	  wait $$prepared || { cat target/prepare.log >&2; exit 1; }
	@target/debug/fleetline demo

test: setup ## Runs the test suite, or one part: make test PART=core|devices|amqp|realtime|functions|sim|interop|dotnet|style
	@.ci/test $(PART)

deny: ## Checks licences, bans, sources and advisories of all dependencies (needs cargo-deny; FLEETLINE_DENY=1 installs it).
	@.ci/deny

loom: setup ## Checks the thread interleavings of hand-written synchronization with loom.
	@. .ci/env.sh && RUSTFLAGS="--cfg loom" CARGO_TARGET_DIR=target/loom \
	  .ci/run-tests.py --limit 3600 --filter queue -- -p fleetline-log --lib

sim: setup ## Simulates a cluster from a seed: make sim SEED=7
	@$(CARGO) run --quiet -p fleetline-sim --features zoo --bin fleetline-sim -- --seed $(SEED) $(ARGS)

mutation-tests: setup ## Injects known bugs one at a time, and checks that the simulation detects each.
	@$(CARGO) run --quiet -p fleetline-sim --features zoo --bin fleetline-zoo

chaos: test-tools ## Runs real nodes under injected faults, and writes a report: make chaos MINUTES=10
	@.ci/setup.sh ip:iproute2 nft:nftables mkfs.ext4:e2fsprogs perl:perl faketime:faketime || echo "some faults can't run: the report lists them" >&2
	@target/debug/fleetline-jepsen run --minutes $(MINUTES) $(ARGS)

fuzz: test-tools ## Fuzzes decoders, disk formats and sessions, and runs the property tests with a new seed: make fuzz TARGET=all SECONDS=60
	@target/debug/fleetline-fuzz run $(TARGET) --seconds $(SECONDS)
	@export PROPTEST_RNG_SEED=$${PROPTEST_RNG_SEED:-$$(od -An -N6 -tu8 /dev/urandom | tr -d ' ')}; \
	  . .ci/env.sh; .ci/supervise.py .ci/run-tests.py --only protocol --only storage --only broker -- $(WHOLE)

interop: binary ## Runs the public SDKs and clients (Python, Node, Java, Go, .NET, mosquitto) against real nodes, over TLS.
	@jepsen/interop/setup.sh
	@.ci/supervise.py jepsen/interop/run.py --no-setup

bench: setup ## Runs benchmarks: make bench WHAT=core|mqtt|topics|live|amqp|fair|operations|fleet|routes|kafka|workflows|scale SECONDS=5 PEERS=1; JSON lines on standard output.
	@. .ci/env.sh && cargo build --quiet --release -p fleetline -p fleetline-load >&2
	@target/release/fleetline-bench $(WHAT) --seconds $(SECONDS) --peers $(PEERS) $(ARGS)

package: setup ## Builds and tests binaries for x86-64 and ARM64, Debian packages and a container image in target/package. BINARY=… uses an existing binary. PGO=1 adds profile-guided optimization.
	@.ci/setup.sh jq:jq ip:iproute2 setpriv:util-linux
	@. .ci/env.sh && packaging/package.sh $(BINARY)

upgrade: setup ## Upgrades three nodes of an earlier release under load, with its real binary: make upgrade FROM=0.2.0
	@.ci/supervise.py packaging/upgrade.sh "$(FROM)"

# Former target names.
zoo: mutation-tests
provers: test-tools

fmt: ## Formats the source.
	@$(CARGO) fmt --all

lint: ## Lints the source.
	@$(CARGO) clippy --workspace --all-targets -- -D warnings
