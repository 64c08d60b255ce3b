//! Builds a batch from records.
//!
//! Used by producers: the client crate and gateways. A record is written once, into a reused buffer that grows to the
//! size of a batch. `finish` copies the records after the header and the device table. Nothing is allocated per
//! record or per device.
//!
//! Invariants: every reader accepts the records that `push` accepts, and a refused record leaves no trace. `len` is
//! exactly the length that the batch would have if it were finished now without compression.
//!
//! Not here: when to finish, and numbering (producer, epoch, sequence are given to `finish`).

use bytes::Bytes;
use fleetline_codec::{Writer, varint_len, zigzag};
use fleetline_types::TimestampMs;

use crate::device_table::{DeviceTable, Found};
use crate::header::{BatchHeader, Compression, HEADER_BYTES, Producer};
use crate::limits::{
    BATCH_BYTES_DEFAULT, BATCH_BYTES_MAX, DEVICE_ID_BYTES_MAX, EXPANSION_MAX, LONG_KEY_BYTES_MAX,
    PROPERTIES_MAX, PROPERTY_BYTES_MAX, RECORDS_MAX,
};
use crate::{PushError, RecordView};

/// A record as it is put into a batch.
#[derive(Clone, Copy, Debug, Default)]
pub struct RecordRef<'a> {
    /// The device (or any other key) that it is of.
    pub device: &'a [u8],
    /// When it was made.
    pub time: TimestampMs,
    /// Which endpoints its routes chose, one bit each.
    pub endpoints: u64,
    /// System properties by number.
    pub system: &'a [(u8, &'a [u8])],
    /// Application properties by name.
    pub properties: &'a [(&'a [u8], &'a [u8])],
    /// The payload.
    pub body: &'a [u8],
}

impl RecordRef<'_> {
    /// The record as a standalone view, for callers that forward it immediately. `None` if no batch would accept it.
    pub fn alone(&self) -> Option<RecordView> {
        check(self, LONG_KEY_BYTES_MAX).ok()?;
        let content = 2 + fields_len(self);
        let at = self.device.len();
        let mut raw = Vec::with_capacity(at + varint_len(content as u64) + content);
        raw.extend_from_slice(self.device);
        write_record(&mut raw, self, 0, 0, content);
        RecordView::alone(raw.into(), at, self.time)
    }
}

/// Collects records into one buffer. Reusable: `finish` leaves it empty.
#[derive(Debug)]
pub struct BatchBuilder {
    bytes_max: usize,
    takes_large_record: bool,
    key_bytes_max: usize,
    fence: u32,
    records: Vec<u8>,
    count: u32,
    /// The time of the first record; others store the difference.
    base_time: TimestampMs,
    devices: DeviceTable,
    /// The device of the last record: a run of one device looks nothing up.
    last_device: u32,
}

impl Default for BatchBuilder {
    fn default() -> Self {
        BatchBuilder::new(BATCH_BYTES_DEFAULT)
    }
}

impl BatchBuilder {
    /// A builder for batches of up to `bytes_max` uncompressed bytes, header included (cut to what
    /// anybody accepts).
    pub fn new(bytes_max: usize) -> BatchBuilder {
        BatchBuilder {
            bytes_max: bytes_max.min(BATCH_BYTES_MAX),
            takes_large_record: false,
            key_bytes_max: DEVICE_ID_BYTES_MAX,
            fence: 0,
            records: Vec::new(),
            count: 0,
            base_time: TimestampMs(0),
            devices: DeviceTable::new(),
            last_device: 0,
        }
    }

    /// The same builder, but a record that is larger than the builder's limit is accepted too, as the last record of its batch. Only
    /// such a batch exceeds the limit, and it has at most [`BATCH_BYTES_MAX`] bytes.
    pub fn with_large_records(self) -> BatchBuilder {
        BatchBuilder { takes_large_record: true, ..self }
    }

    /// The same with keys of up to [`LONG_KEY_BYTES_MAX`] bytes, for a partition of MQTT topics.
    pub fn with_long_keys(self) -> BatchBuilder {
        BatchBuilder { key_bytes_max: LONG_KEY_BYTES_MAX, ..self }
    }

    /// The number of the last fence that the batch's maker has applied; kept for the
    /// batches that follow. 0, where it begins, is for makers that fences don't concern.
    pub fn set_fence(&mut self, fence: u32) {
        self.fence = fence;
    }

    /// Records so far.
    pub fn count(&self) -> u32 {
        self.count
    }

    /// Whether there are none.
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Bytes that the batch has when it is finished now, uncompressed.
    pub fn len(&self) -> usize {
        let devices = varint_len(u64::from(self.devices.count())) + self.devices.stored().len();
        HEADER_BYTES + devices + self.records.len()
    }

    /// Adds a record.
    ///
    /// # Errors
    /// When it doesn't fit, or no reader would take it. The batch is as before.
    pub fn push(&mut self, record: &RecordRef<'_>) -> Result<(), PushError> {
        check(record, self.key_bytes_max)?;
        let fields = fields_len(record);
        let bytes_max = match check_alone(record, fields, self.bytes_max) {
            Ok(()) => self.bytes_max,
            Err(error) if !self.takes_large_record => return Err(error),
            Err(_) => {
                check_alone(record, fields, BATCH_BYTES_MAX)?;
                if self.len() > self.bytes_max {
                    return Err(PushError::Full);
                }
                BATCH_BYTES_MAX
            }
        };
        let base_time = if self.count == 0 { record.time } else { self.base_time };
        let delta = zigzag(record.time.0.wrapping_sub(base_time.0) as i64);
        let found = if self.devices.is(self.last_device, record.device) {
            Found::Known(self.last_device)
        } else {
            self.devices.find(record.device)
        };
        let (device, table_grows) = match found {
            Found::Known(index) => (index, 0),
            Found::Unknown(_) => (self.devices.count(), prefixed_len(record.device)),
        };
        let content = varint_len(u64::from(device)) + varint_len(delta) + fields;
        // The device count in front of the table may take one byte more.
        let grows = varint_len(content as u64) + content + table_grows + 1;
        if self.count == RECORDS_MAX || self.len() + grows > bytes_max {
            return Err(PushError::Full);
        }
        self.base_time = base_time;
        self.last_device = match found {
            Found::Known(index) => index,
            Found::Unknown(slot) => self.devices.add(slot, record.device),
        };
        write_record(&mut self.records, record, device, delta, content);
        self.count += 1;
        Ok(())
    }

    /// Why [`BatchBuilder::push`] has refused a record, for a producer whose records must all be in one batch.
    pub fn describe(&self, error: PushError) -> String {
        match error {
            PushError::Full if self.count == RECORDS_MAX => {
                format!("a batch can have at most {RECORDS_MAX} records: send smaller batches")
            }
            PushError::Full => {
                format!(
                    "a batch can have at most {} bytes in its stored form: send smaller batches",
                    self.bytes_max
                )
            }
            error => error.to_string(),
        }
    }

    /// Ends the batch; `None` when it has no records. The builder is empty then.
    pub fn finish(&mut self, producer: Producer, compression: Compression) -> Option<Bytes> {
        if self.count == 0 {
            return None;
        }
        let raw_len = self.len() - HEADER_BYTES;
        let mut batch = Vec::with_capacity(HEADER_BYTES + raw_len);
        batch.resize(HEADER_BYTES, 0);
        let devices = u64::from(self.devices.count());
        Writer::new(&mut batch).varint(devices).bytes(self.devices.stored()).bytes(&self.records);
        let mut stored_as = Compression::None;
        if compression == Compression::Lz4 {
            let packed = lz4_flex::block::compress(&batch[HEADER_BYTES..]);
            // Not worth it below a tenth, and readers refuse what expands beyond the limit.
            if packed.len() + raw_len / 10 < raw_len && packed.len() * EXPANSION_MAX >= raw_len {
                // A new buffer: the batch is kept for long, and shall not hold the larger one.
                batch = Vec::with_capacity(HEADER_BYTES + packed.len());
                batch.resize(HEADER_BYTES, 0);
                batch.extend_from_slice(&packed);
                stored_as = Compression::Lz4;
            }
        }
        let mut header =
            BatchHeader::new(stored_as, batch.len(), self.count, producer, self.base_time, raw_len);
        header.fence = self.fence;
        header.seal(&mut batch);
        self.clear();
        Some(batch.into())
    }

    /// Forgets everything.
    pub fn clear(&mut self) {
        self.records.clear();
        self.devices.clear();
        self.count = 0;
    }
}

/// Checks that an empty batch of up to `bytes_max` bytes would take the record.
fn check_alone(record: &RecordRef<'_>, fields: usize, bytes_max: usize) -> Result<(), PushError> {
    let content = 2 + fields;
    let bytes = varint_len(content as u64) + content + prefixed_len(record.device);
    // Behind the header: the device count, and the byte that `push` keeps free for it to grow.
    let limit = bytes_max.saturating_sub(HEADER_BYTES + 2);
    if bytes > limit { Err(PushError::TooLarge { bytes, limit }) } else { Ok(()) }
}

/// Refuses records that the reader would refuse, because they would spoil the batch for all other senders.
fn check(record: &RecordRef<'_>, key_bytes_max: usize) -> Result<(), PushError> {
    let most = |what, found: usize, limit: usize| {
        if found > limit { Err(PushError::OverLimit { what, found, limit }) } else { Ok(()) }
    };
    most("bytes of the device id", record.device.len(), key_bytes_max)?;
    most("system properties", record.system.len(), PROPERTIES_MAX)?;
    for (_, value) in record.system {
        most("bytes of a system property", value.len(), PROPERTY_BYTES_MAX)?;
    }
    most("properties", record.properties.len(), PROPERTIES_MAX)?;
    for (name, value) in record.properties {
        most("bytes of a property", name.len().max(value.len()), PROPERTY_BYTES_MAX)?;
    }
    Ok(())
}

fn prefixed_len(bytes: &[u8]) -> usize {
    varint_len(bytes.len() as u64) + bytes.len()
}

/// Bytes of a record's fields behind its time, which don't depend on the batch it is in.
fn fields_len(record: &RecordRef<'_>) -> usize {
    let system: usize = record.system.iter().map(|(_, value)| 1 + prefixed_len(value)).sum();
    let properties: usize =
        record.properties.iter().map(|(name, value)| prefixed_len(name) + prefixed_len(value)).sum();
    varint_len(record.endpoints)
        + varint_len(record.system.len() as u64)
        + system
        + varint_len(record.properties.len() as u64)
        + properties
        + prefixed_len(record.body)
}

fn write_record(out: &mut Vec<u8>, record: &RecordRef<'_>, device: u32, delta: u64, content: usize) {
    let mut writer = Writer::new(out);
    writer.varint(content as u64).varint(u64::from(device)).varint(delta).varint(record.endpoints);
    writer.varint(record.system.len() as u64);
    for (id, value) in record.system {
        writer.u8(*id).prefixed(value);
    }
    writer.varint(record.properties.len() as u64);
    for (name, value) in record.properties {
        writer.prefixed(name).prefixed(value);
    }
    writer.prefixed(record.body);
}
