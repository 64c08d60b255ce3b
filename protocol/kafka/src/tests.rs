//! Tests through the public interface. The fuzz targets also compare every version of every message with a second codec.

mod batches;
mod frames;

use bytes::Bytes;

/// The bytes that hexadecimal digits stand for. Spaces are ignored.
fn hex(text: &str) -> Bytes {
    let digits: Vec<u32> = text.chars().filter_map(|digit| digit.to_digit(16)).collect();
    digits.chunks(2).map(|pair| (pair[0] * 16 + pair[1]) as u8).collect()
}
