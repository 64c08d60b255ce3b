//! The hash with which Azure Event Hubs maps a partition key to a partition. The buffered producers of its SDKs compute
//! the same hash, so the result must never change.

/// The index of the partition of `key` among `partitions`. Zero partitions count as one.
pub fn azure_partition(key: &str, partitions: u32) -> u32 {
    u32::from(azure_hash(key).unsigned_abs()) % partitions.max(1)
}

/// The two results of lookup3, combined and cut to 16 bits.
fn azure_hash(key: &str) -> i16 {
    let (first, second) = lookup3(key.as_bytes());
    (first ^ second) as i16
}

/// Bob Jenkins' `hashlittle2` with both seeds 0.
fn lookup3(bytes: &[u8]) -> (u32, u32) {
    let mut state = [0xdead_beef_u32.wrapping_add(bytes.len() as u32); 3];
    let mut blocks = bytes.chunks(12).peekable();
    while let Some(block) = blocks.next() {
        for (at, byte) in block.iter().enumerate() {
            state[at / 4] = state[at / 4].wrapping_add(u32::from(*byte) << (at % 4 * 8));
        }
        if blocks.peek().is_some() {
            for (step, bits) in [4, 6, 8, 16, 19, 4].into_iter().enumerate() {
                let this = step % 3;
                let next = (step + 1) % 3;
                let previous = (step + 2) % 3;
                state[this] = state[this].wrapping_sub(state[previous]) ^ state[previous].rotate_left(bits);
                state[previous] = state[previous].wrapping_add(state[next]);
            }
        } else {
            for (step, bits) in [14, 11, 25, 16, 4, 14, 24].into_iter().enumerate() {
                let this = (step + 2) % 3;
                let previous = (step + 1) % 3;
                state[this] = (state[this] ^ state[previous]).wrapping_sub(state[previous].rotate_left(bits));
            }
        }
    }
    (state[2], state[1])
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The values that the algorithm's author publishes.
    #[test]
    fn lookup3_has_the_published_values() {
        assert_eq!(lookup3(b""), (0xdead_beef, 0xdead_beef));
        assert_eq!(lookup3(b"Four score and seven years ago"), (0x1777_0551, 0xce72_26e6));
    }

    /// The values that Azure.Messaging.EventHubs 5.12.2 computes.
    #[test]
    fn the_hash_is_that_of_the_sdks() {
        assert_eq!((azure_hash("7"), azure_hash("131")), (-15263, 30562));
    }
}
