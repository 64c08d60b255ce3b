#!/usr/bin/env bash
# Builds fleetline with profile-guided optimization: an instrumented build, training with benchmarks, and the final build.
#
#   packaging/pgo.sh BINARY COMMAND...      COMMAND is a cargo command with --target that builds BINARY for this machine
#
# portable.sh calls this script. README.md lists its variables. Relative paths start at the project's root.
# Both builds use the same command, because a profile names functions by symbols that depend on the target and cargo's profile.
set -euo pipefail
cd "$(dirname "$0")/.."
fail() { echo "pgo.sh: $*" >&2; exit 1; }
step() { printf '== %s  %s\n' "$(date +%T)" "$1" >&2; }
if [ $# -lt 2 ]; then fail "usage: packaging/pgo.sh BINARY COMMAND..."; fi
binary=$1
cargo=("${@:2}")
if [ -n "${RUSTFLAGS+set}${CARGO_ENCODED_RUSTFLAGS+set}" ]; then
  fail "unset RUSTFLAGS and CARGO_ENCODED_RUSTFLAGS: they would replace the flags of these builds"
fi

# Arguments of fleetline-bench. The compiler treats code that these cases never run as rarely used.
TRAINING=(
  'core --only append-100B-r3,append-1KiB-r1,read-'
  'mqtt --only qos1-100B,connect-tls'
  'mqtt --only quiet-plain'
  'topics --only fanout-1x1000-qos0$,fanout-1x1000-qos1$,pairs-1000-qos0$,pairs-1000-qos1'
  'amqp --only ingest-x1000-tls,read-x8-tls'
  'live --only broadcast-1000$,device-to-browser-bridge'
  'fleet --devices 10000'
  'routes --only ingest-unmatched,ingest-to-stream,backlog-webhook'
  'workflows --only chain-3-r1,condition-false --records 100000'
)

# The format of raw profiles changes between major versions of LLVM.
llvm=$(rustc -vV | sed -n 's/^LLVM version: \([0-9]*\).*/\1/p')
find_profdata() {
  profdata=${LLVM_PROFDATA:-$(command -v "$(rustc --print target-libdir)/../bin/llvm-profdata" ||
    command -v "llvm-profdata-$llvm" || echo llvm-profdata)}
  [[ $("$profdata" --version 2>&1) = *"LLVM version $llvm."* ]]
}
if ! find_profdata && [ -z "${LLVM_PROFDATA:-}" ] && command -v rustup >/dev/null; then
  step "installing llvm-tools"
  rustup component add llvm-tools >&2 || fail "rustup can't add llvm-tools: set LLVM_PROFDATA to an llvm-profdata from LLVM $llvm"
fi
if ! find_profdata; then
  fail "$profdata is missing, or is not from LLVM $llvm: run 'rustup component add llvm-tools', or set LLVM_PROFDATA"
fi

# The training opens thousands of connections.
ulimit -Sn "$(ulimit -Hn)"

builds=$(realpath --canonicalize-missing "${CARGO_TARGET_DIR:-target}")
if [ -z "${PGO_BENCH:-}" ]; then
  step "the load generator"
  cargo build --locked --release --package fleetline-load
fi
work=$builds/pgo
rm -rf "${work:?}/bin" "$work/raw"
mkdir -p "$work/bin" "$work/raw"
# The load generator starts the fleetline in its own directory.
cp "${PGO_BENCH:-$builds/release/fleetline-bench}" "$work/bin/fleetline-bench"

# rustc asks for the profiler's runtime with `-u SYMBOL`, and Zig mistakes that symbol for a file.
cat >"$work/linker" <<'END'
#!/usr/bin/env bash
linker=CARGO_TARGET_${HOSTTYPE^^}_UNKNOWN_LINUX_GNU_LINKER
arguments=()
while [ $# -gt 0 ]; do
  # A very long command line comes in a file, with one argument on each line.
  if [[ $1 = @* ]]; then sed -i '/^-u$/{N;s/^-u\n/-Wl,-u,/}' "${1#@}"; fi
  if [ "$1" = -u ]; then shift; arguments+=("-Wl,-u,$1"); else arguments+=("$1"); fi
  shift
done
exec "${!linker:-cc}" "${arguments[@]}"
END
chmod +x "$work/linker"

# Runs the command with these flags for rustc. Cargo appends them to those of .cargo/config.toml.
# Value profiles are off, because a process writes them only at its exit, and llvm-profdata rejects a file that lacks them.
build() { "${cargo[@]}" --config "build.rustflags=[$(printf "'%s'," -Cllvm-args=-disable-vp "$@")]"; }

step "the instrumented build"
# After a failure, no instrumented program must be left where the result is expected.
trap 'rm -f "$binary"' EXIT
# On Linux, %c below needs relocatable counters.
build -Cprofile-generate -Cllvm-args=-runtime-counter-relocation "-Clinker=$work/linker"
mv "$binary" "$work/bin/fleetline"

for cases in "${TRAINING[@]}"; do
  step "training: $cases"
  read -ra arguments <<<"$cases"
  # Benchmarks kill their nodes. With %c the counters live in a mapped file, so they survive. With %m all nodes share that file.
  LLVM_PROFILE_FILE="$work/raw/${arguments[0]}-%m%c.profraw" \
    "$work/bin/fleetline-bench" "${arguments[@]}" --peers 0 --seconds "${PGO_SECONDS:-3}" --common-rate 0 >&2 ||
    fail "the training failed: fleetline-bench $cases"
  summary=$("$profdata" show "$work/raw/${arguments[0]}"-*.profraw) || fail "no readable profile from: $cases"
  grep -q '^Maximum function count: [1-9]' <<<"$summary" || fail "an empty profile from: $cases"
done

step "merging the profiles"
# Cargo rebuilds every crate when this file changes. With a new name for each profile, it would also keep every earlier build.
profile=$work/merged.profdata
"$profdata" merge --output "$profile" "$work"/raw/*.profraw
rm -rf "${work:?}/bin" "$work/raw"

step "the final build, with $profile"
build "-Cprofile-use=$profile"
trap - EXIT
