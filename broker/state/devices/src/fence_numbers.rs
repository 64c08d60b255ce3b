//! Fence numbers: the wrapping `u32` counter that batches carry.
//!
//! 0 means that the batch is not from a gateway. 1 means that the gateway has seen no fence. Fences are numbered from
//! 2 to [`u32::MAX`] and then wrap to 2. Comparison uses serial number arithmetic, which is correct unless a gateway
//! is two billion fences behind. Used by apply, by reads of the fence list, and by gateways.

/// The count of numbers that no fence uses.
const RESERVED: u32 = 2;

/// The next fence number.
pub(crate) fn next(number: u32) -> u32 {
    number.max(1).checked_add(1).unwrap_or(RESERVED)
}

/// The number of fences after `known`, up to `last`. Returns 0 if `known` is the later number.
pub fn missed(known: u32, last: u32) -> u32 {
    let steps = if known <= last { last - known } else { last.wrapping_sub(known).wrapping_sub(RESERVED) };
    if steps > u32::MAX / 2 { 0 } else { steps }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Distances are correct where the numbers wrap around.
    #[test]
    fn missed_fences_are_counted_across_the_wraparound() {
        let mut number = u32::MAX - 3;
        let mut numbers = vec![number];
        for _ in 0..6 {
            number = next(number);
            numbers.push(number);
        }
        assert_eq!(numbers[3..], [u32::MAX, 2, 3, 4]);
        for (index, known) in numbers.iter().enumerate() {
            for (later, last) in numbers.iter().enumerate() {
                assert_eq!(missed(*known, *last), later.saturating_sub(index) as u32, "{known} {last}");
            }
        }
        assert_eq!((next(0), next(1), missed(1, 4), missed(0, 0), missed(1, 0)), (2, 2, 3, 0, 0));
    }
}
