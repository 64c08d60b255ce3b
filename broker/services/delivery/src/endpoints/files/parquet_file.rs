//! Encodes messages as a Parquet file with zstd. Only one row group is in memory at a time.

use std::io;
use std::sync::Arc;

use fleetline_routes::Output;
use parquet::basic::{Compression, ZstdLevel};
use parquet::data_type::{ByteArray, ByteArrayType, DataType, Int64Type};
use parquet::errors::ParquetError;
use parquet::file::properties::WriterProperties;
use parquet::file::writer::{SerializedFileWriter, SerializedRowGroupWriter};
use parquet::schema::parser::parse_message_type;

use super::encoding::Encoder;
use crate::endpoints::json::SystemProperties;

const SCHEMA: &str = "message fleetline {
    required int64 enqueued (TIMESTAMP(MILLIS, true));
    required binary device (STRING);
    required binary module (STRING);
    required int64 partition;
    required int64 offset;
    required binary properties (JSON);
    required binary system (JSON);
    required binary body;
}";
/// The memory of a row group before it is compressed.
const ROW_GROUP_BYTES: usize = 8 << 20;

/// The columns of a row group. Their values are copies, so they don't keep the log's batches in memory.
#[derive(Default)]
struct Columns {
    enqueued: Vec<i64>,
    device: Vec<ByteArray>,
    module: Vec<ByteArray>,
    partition: Vec<i64>,
    offset: Vec<i64>,
    properties: Vec<ByteArray>,
    system: Vec<ByteArray>,
    body: Vec<ByteArray>,
    bytes: usize,
}

impl Columns {
    fn push(&mut self, output: &Output) -> io::Result<()> {
        let message = &output.message;
        let key = || (String::from_utf8_lossy(message.key()).into_owned(), String::new());
        let (device, module) = message.sender().unwrap_or_else(key);
        self.enqueued.push(message.enqueued.0.cast_signed());
        self.partition.push(i64::from(message.partition.0));
        self.offset.push(message.offset.0.cast_signed());
        self.bytes += 3 * size_of::<i64>();
        for (column, value) in [
            (&mut self.device, device.into_bytes()),
            (&mut self.module, module.into_bytes()),
            (&mut self.properties, serde_json::to_vec(&output.text_properties())?),
            (&mut self.system, serde_json::to_vec(&SystemProperties(output))?),
            (&mut self.body, output.body().to_vec()),
        ] {
            self.bytes += size_of::<ByteArray>() + value.capacity();
            column.push(ByteArray::from(value));
        }
        Ok(())
    }
}

/// The encoder of a Parquet file.
pub(super) struct ParquetFile {
    /// It counts its offsets itself, so the bytes that it has written can be taken out.
    writer: SerializedFileWriter<Vec<u8>>,
    columns: Columns,
}

impl ParquetFile {
    pub(super) fn new() -> io::Result<ParquetFile> {
        let schema = Arc::new(parse_message_type(SCHEMA)?);
        let properties = WriterProperties::builder().set_compression(Compression::ZSTD(ZstdLevel::default()));
        let writer = SerializedFileWriter::new(Vec::new(), schema, Arc::new(properties.build()))?;
        Ok(ParquetFile { writer, columns: Columns::default() })
    }

    fn write_row_group(&mut self) -> Result<(), ParquetError> {
        let columns = std::mem::take(&mut self.columns);
        let mut group = self.writer.next_row_group()?;
        write_column::<Int64Type>(&mut group, &columns.enqueued)?;
        write_column::<ByteArrayType>(&mut group, &columns.device)?;
        write_column::<ByteArrayType>(&mut group, &columns.module)?;
        write_column::<Int64Type>(&mut group, &columns.partition)?;
        write_column::<Int64Type>(&mut group, &columns.offset)?;
        write_column::<ByteArrayType>(&mut group, &columns.properties)?;
        write_column::<ByteArrayType>(&mut group, &columns.system)?;
        write_column::<ByteArrayType>(&mut group, &columns.body)?;
        group.close().map(drop)
    }
}

impl Encoder for ParquetFile {
    fn append(&mut self, outputs: &[Output]) -> io::Result<Vec<u8>> {
        for output in outputs {
            self.columns.push(output)?;
            if self.columns.bytes >= ROW_GROUP_BYTES {
                self.write_row_group()?;
            }
        }
        Ok(std::mem::take(self.writer.inner_mut()))
    }

    fn finish(&mut self) -> io::Result<Vec<u8>> {
        if !self.columns.offset.is_empty() {
            self.write_row_group()?;
        }
        self.writer.finish()?;
        Ok(std::mem::take(self.writer.inner_mut()))
    }
}

fn write_column<T: DataType>(
    group: &mut SerializedRowGroupWriter<'_, Vec<u8>>,
    values: &[T::T],
) -> Result<(), ParquetError> {
    let missing = || ParquetError::General("the schema has too few columns".to_owned());
    let mut column = group.next_column()?.ok_or_else(missing)?;
    column.typed::<T>().write_batch(values, None, None)?;
    column.close()
}
