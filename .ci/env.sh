# The environment of development builds. `.ci/cargo` uses it. For plain cargo, run `. .ci/env.sh` in the project's root.
#
# It links the RocksDB that .ci/rocksdb.sh keeps for all clones. Without that library, the crate compiles its own.
if rocksdb=$(.ci/rocksdb.sh --where 2>/dev/null); then
  export ROCKSDB_LIB_DIR=$rocksdb
  if [ -e "$rocksdb/librocksdb.a" ]; then export ROCKSDB_STATIC=1; else unset ROCKSDB_STATIC; fi
fi
unset rocksdb
# Huge pages make the compiler a few percent faster. Its allocator reads this variable.
export MALLOC_CONF=${MALLOC_CONF:-thp:always,metadata_thp:always}
# Without forced inlining, LZ4 and Zstandard compile several times faster.
export CFLAGS=${CFLAGS:--DLZ4_FORCE_INLINE=static -DZSTD_NO_INLINE}
