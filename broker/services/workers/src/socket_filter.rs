//! A seccomp filter for workers that have port rules.
//!
//! Landlock checks only `connect` on a plain TCP socket. This filter refuses the other ways to open a TCP connection:
//! Multipath TCP and SMC, which fall back to TCP, TCP Fast Open, and io_uring, whose operations seccomp can't see.

use std::collections::BTreeMap;
use std::sync::Once;

use seccompiler::{
    BackendError, BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition, SeccompFilter,
    SeccompRule,
};

const AF_SMC: u64 = 43;
const IPPROTO_SMC: u64 = 256;
/// On x86-64, the calls of the x32 ABI have the same architecture, and numbers with this bit.
const X32: i64 = 0x4000_0000;
const X32_SENDMSG: i64 = X32 | 518;
const X32_SENDMMSG: i64 = X32 | 538;

/// Restricts this thread and its future children. Warns once if the system doesn't allow that.
pub(crate) fn apply() {
    static WARNED: Once = Once::new();
    let applied =
        program().map_err(seccompiler::Error::from).and_then(|program| seccompiler::apply_filter(&program));
    if let Err(error) = applied {
        WARNED.call_once(|| {
            tracing::warn!(%error, "seccomp is unavailable, so native code of function apps can reach blocked ports");
        });
    }
}

fn rule(argument: u8, operator: SeccompCmpOp, value: u64) -> Result<SeccompRule, BackendError> {
    SeccompRule::new(vec![SeccompCondition::new(argument, SeccompCmpArgLen::Dword, operator, value)?])
}

fn program() -> Result<BpfProgram, BackendError> {
    let flag = libc::MSG_FASTOPEN as u64;
    let fast_open = |argument| rule(argument, SeccompCmpOp::MaskedEq(flag), flag);
    let protocols = vec![
        rule(0, SeccompCmpOp::Eq, AF_SMC)?,
        rule(2, SeccompCmpOp::Eq, IPPROTO_SMC)?,
        rule(2, SeccompCmpOp::Eq, libc::IPPROTO_MPTCP as u64)?,
    ];
    let mut refused = BTreeMap::new();
    for (number, x32_number, rules) in [
        (libc::SYS_socket, X32 | libc::SYS_socket, protocols),
        (libc::SYS_sendto, X32 | libc::SYS_sendto, vec![fast_open(3)?]),
        (libc::SYS_sendmsg, X32_SENDMSG, vec![fast_open(2)?]),
        (libc::SYS_sendmmsg, X32_SENDMMSG, vec![fast_open(3)?]),
        (libc::SYS_io_uring_setup, X32 | libc::SYS_io_uring_setup, Vec::new()),
    ] {
        refused.extend([(number, rules.clone()), (x32_number, rules)]);
    }
    // Libraries fall back to plain TCP after this error.
    let refusal = SeccompAction::Errno(libc::EPROTONOSUPPORT.cast_unsigned());
    SeccompFilter::new(refused, SeccompAction::Allow, refusal, std::env::consts::ARCH.try_into()?)?.try_into()
}
