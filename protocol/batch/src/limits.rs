//! The limits of a batch, with their reasons.

/// The default maximum bytes of a stored batch. It is large enough to amortize per-batch costs, and small enough to
/// keep a reader's credit fine-grained.
pub const BATCH_BYTES_DEFAULT: usize = 1 << 20;
/// The maximum bytes of any batch, both as stored and uncompressed.
pub const BATCH_BYTES_MAX: usize = 4 << 20;
/// Records in a batch at the most; bounds what a header can make a reader expect.
pub const RECORDS_MAX: u32 = 1 << 17;
/// Bytes of a device id at the most (128 characters of ASCII at the public SDKs, with room).
pub const DEVICE_ID_BYTES_MAX: usize = 512;
/// Bytes of a key in a partition of MQTT topics, from feature level 4. Readers of release 0.3.0 refuse a batch with a key above
/// [`DEVICE_ID_BYTES_MAX`], so no other partition has such keys.
pub const LONG_KEY_BYTES_MAX: usize = 8 << 10;
/// Properties of a kind that a record carries at the most.
pub const PROPERTIES_MAX: usize = 256;
/// Bytes of a property's name or value at the most.
pub const PROPERTY_BYTES_MAX: usize = 64 << 10;
/// An uncompressed batch is at most so many times larger than what is stored.
pub const EXPANSION_MAX: usize = 255;
