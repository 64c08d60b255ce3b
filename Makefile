# Two commands do everything: `make run` shows Fleetline working, and `make test` tests it. Both install the system
# packages that they need and say so. All development builds go through .ci/cargo, so they share their crates.

SHELL := /usr/bin/env bash
.SHELLFLAGS := -euo pipefail -c
WHAT ?= core
SECONDS ?= 5
PEERS ?= 1
SEED ?= 1
MINUTES ?= 10
TARGET ?= all
FROM ?= 0.5.0
PROGRAMS = fleetline fleetline-load
DEBUG = "$${CARGO_TARGET_DIR:-target}/debug"

.PHONY: help run test test-all test-release setup binary test-tools fmt lint loom sim mutation-tests chaos fuzz interop \
  optimized trial bench deny package upgrade

help: ## Shows this list.
	@grep -hE '^[a-z-]+:.*##' $(MAKEFILE_LIST) | sed -E 's/^([a-z-]+):[^#]*## /  make \1\t/' | expand -t 24

setup: ## Installs the build tools and RocksDB, if they are missing.
	@.ci/setup.sh
	@.ci/rocksdb.sh >/dev/null

# These targets need WebAssembly functions in the binary.
binary test-tools chaos interop lint: export WASM = 1

binary: setup
	@.ci/cargo build -p fleetline -p fleetline-checker --bins

test-tools: binary
	@.ci/cargo build -p fleetline-jepsen -p fleetline-fuzz --bins

optimized: ## Builds the node and the load generator with the release profile, into target/release.
	@.ci/setup.sh
	@rocksdb=$$(.ci/rocksdb.sh --static); \
	  ROCKSDB_LIB_DIR=$$rocksdb ROCKSDB_STATIC=1 cargo build --quiet --release $(addprefix -p ,$(PROGRAMS)) $(CARGO_OPTIONS) >&2

# These two crates depend on every service, and take the longest. All other crates are shared with `make optimized`.
trial: CARGO_OPTIONS = $(foreach crate,fleetline-node fleetline,$(foreach option,incremental=true codegen-units=256, \
  --config profile.release.package.$(crate).$(option)))
trial: optimized ## Like `make optimized`, but rebuilds faster after a change to a service. For load trials, not for benchmarks.

run: setup ## Runs the demo: real flights as devices, two functions, and a live page. Ctrl-C stops it. WASM=1 adds WebAssembly.
	@.ci/setup.sh node:nodejs npm:npm
	@mkdir -p target; examples/flights/prepare.sh >target/prepare.log 2>&1 & prepared=$$!; \
	  echo "building fleetline (minutes the first time); meanwhile the dependencies of its functions are fetched"; \
	  .ci/cargo build -p fleetline --bins; \
	  wait $$prepared || { cat target/prepare.log >&2; exit 1; }
	@$(DEBUG)/fleetline demo

test: setup ## Runs the quick tests. With PART, runs the quick and slower tests of one subject: PART=core|devices|amqp|realtime|functions|sim|interop|dotnet|style
	@.ci/test $(if $(filter all,$(PART)),test all,$(or $(PART),test))

test-all: setup ## Runs the CI suite: `make test`, the slower tests, clients in all languages, the linters and the type checkers.
	@.ci/test test all

test-release: setup ## Adds the slowest tests. With PART, runs only these: PART=rust|crates|clients|console|memory|chaos|upgrades|packages|released|released-slow|planted-bugs
	@.ci/test $(if $(PART),$(addprefix release:,$(PART)),test all release)

deny: ## Checks licenses, bans, sources and advisories of all dependencies.
	@.ci/deny

loom: setup ## Checks the thread interleavings of hand-written synchronization with loom.
	@.ci/run-tests.py -p fleetline-log -p fleetline-state loom

sim: setup ## Simulates a cluster from a seed: make sim SEED=7
	@.ci/cargo build --quiet -p fleetline-sim --bin fleetline-sim
	@$(DEBUG)/fleetline-sim --seed $(SEED) $(ARGS)

mutation-tests: setup ## Injects known bugs one at a time, and checks that the simulation detects each.
	@.ci/cargo build --quiet -p fleetline-sim --bin fleetline-zoo
	@$(DEBUG)/fleetline-zoo $(ARGS)

chaos: test-tools ## Runs real nodes under injected faults, and writes a report: make chaos MINUTES=10
	@.ci/setup.sh ip:iproute2 nft:nftables mkfs.ext4:e2fsprogs perl:perl faketime:faketime || echo "some faults can't run: the report lists them" >&2
	@$(DEBUG)/fleetline-jepsen run --minutes $(MINUTES) $(ARGS)

fuzz: test-tools ## Fuzzes decoders, disk formats and sessions, and runs the property tests with a new seed: make fuzz TARGET=all SECONDS=60
	@$(DEBUG)/fleetline-fuzz run $(TARGET) --seconds $(SECONDS)
	@export PROPTEST_RNG_SEED=$${PROPTEST_RNG_SEED:-$$(od -An -N6 -tu8 /dev/urandom | tr -d ' ')}; \
	  WASM=1 .ci/supervise.py .ci/run-tests.py --only protocol --only storage --only broker

interop: binary ## Runs all cases of the public SDKs and clients (Python, Node, Java, Go, .NET, mosquitto) against real nodes.
	@jepsen/interop/setup.sh
	@.ci/supervise.py jepsen/interop/run.py --no-setup

bench: optimized ## Runs benchmarks: make bench WHAT=core|mqtt|quic|topics|live|amqp|fair|operations|fleet|routes|health|kafka|workflows|scale|catch-up|cores|working SECONDS=5 PEERS=1; JSON lines on standard output.
	@target/release/fleetline-bench $(WHAT) --seconds $(SECONDS) --peers $(PEERS) $(ARGS)

package: ## Builds and tests binaries for x86-64 and ARM64, Debian packages and a container image in target/package. BINARY=… uses an existing binary. PGO=1 adds profile-guided optimization.
	@packaging/package.sh "$(BINARY)"

upgrade: setup ## Upgrades three nodes of an earlier release under load, with its real binary: make upgrade FROM=0.5.0
	@.ci/supervise.py packaging/upgrade.sh "$(FROM)"

fmt: ## Formats the source.
	@cargo fmt --all

# With --all-targets, each target that has no tests would be checked a second time, as a benchmark.
lint: setup ## Lints the Rust source.
	@.ci/cargo clippy --workspace --lib --bins --tests --examples -- -D warnings
