# The environment of development builds. `.ci/cargo` uses it. For plain cargo, run `. .ci/env.sh` in the project's root.
#
# It links the RocksDB that .ci/rocksdb.sh keeps for all clones. Without that library, the crate compiles its own.
export ROCKSDB_LIB_DIR=$HOME/.cache/fleetline/rocksdb-11.8.1/link
