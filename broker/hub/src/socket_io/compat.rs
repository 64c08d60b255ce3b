//! The functions of release 0.3.0 that take no memory pool, for programs that were written against them.

use std::task::{Context, Poll};

use tokio::io::AsyncRead;

use super::{Wire, poll_within, trim_within};
use crate::memory_pool::compat::POOL;
use crate::memory_pool::input::InputShare;

pub fn poll_into<IO: AsyncRead + Unpin>(
    io: &mut IO,
    input: &mut Vec<u8>,
    cx: &mut Context<'_>,
) -> Poll<std::io::Result<usize>> {
    poll_within(&mut InputShare::default(), io, input, cx)
}

pub fn trim(input: &mut Vec<u8>) {
    trim_within(&POOL, input);
}

impl<IO> Wire<IO> {
    #[doc(hidden)]
    pub fn new(io: IO) -> Wire<IO> {
        Wire::within(POOL.clone(), io)
    }
}
