//! Encodes messages as a Parquet file with zstd. Only one row group is in memory at a time.
//!
//! Each selected name is also a column. A file's schema is fixed before its values are known, and only a string holds every
//! value unchanged (P43). So a column has another type only if the endpoint declares it.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use fleetline_routes::setting::{ColumnType, Files};
use fleetline_routes::{JsonText, Output};
use fleetline_values::time::TimeReader;
use parquet::basic::{Compression, LogicalType, Repetition, TimeUnit, Type as PhysicalType, ZstdLevel};
use parquet::data_type::{BoolType, ByteArray, ByteArrayType, DataType, DoubleType, Int64Type};
use parquet::errors::ParquetError;
use parquet::file::properties::WriterProperties;
use parquet::file::writer::{SerializedFileWriter, SerializedRowGroupWriter};
use parquet::schema::parser::parse_message_type;
use parquet::schema::types::Type;

use super::encoding::Encoder;
use super::typed_value::{TypedValue, typed_value};
use crate::endpoints::conversion::time_reader;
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

/// The column of a selected name in a row group.
#[derive(Default)]
struct SelectedColumn {
    name: String,
    column_type: ColumnType,
    /// The values that aren't null are in the one of these four lists that fits the type.
    texts: Vec<ByteArray>,
    booleans: Vec<bool>,
    integers: Vec<i64>,
    doubles: Vec<f64>,
    /// For each row, 1 if it has a value, and otherwise 0.
    levels: Vec<i16>,
}

impl SelectedColumn {
    /// Adds the value of a selected object, and returns the memory that it takes.
    fn push(
        &mut self,
        selected: Option<&JsonText>,
        times: &TimeReader,
        output: &Output,
    ) -> io::Result<usize> {
        let value =
            typed_value(selected, &self.name, self.column_type, times, output).map_err(io::Error::other)?;
        self.levels.push(i16::from(value.is_some()));
        let mut bytes = size_of::<i16>() + size_of::<i64>();
        match value {
            Some(TypedValue::Text(text)) => {
                bytes += size_of::<ByteArray>() + text.len();
                self.texts.push(ByteArray::from(text.into_owned().into_bytes()));
            }
            Some(TypedValue::Boolean(boolean)) => self.booleans.push(boolean),
            Some(TypedValue::Integer(integer)) => self.integers.push(integer),
            Some(TypedValue::Double(double)) => self.doubles.push(double),
            None => {}
        }
        Ok(bytes)
    }

    fn write(&self, group: &mut SerializedRowGroupWriter<'_, Vec<u8>>) -> Result<(), ParquetError> {
        let levels = Some(&self.levels[..]);
        match self.column_type {
            ColumnType::String | ColumnType::Json => {
                write_column::<ByteArrayType>(group, &self.texts, levels)
            }
            ColumnType::Boolean => write_column::<BoolType>(group, &self.booleans, levels),
            ColumnType::Int64 | ColumnType::Timestamp => {
                write_column::<Int64Type>(group, &self.integers, levels)
            }
            ColumnType::Double => write_column::<DoubleType>(group, &self.doubles, levels),
        }
    }
}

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
    selected: Vec<SelectedColumn>,
    bytes: usize,
}

impl Columns {
    fn new(selected: impl Iterator<Item = (String, ColumnType)>) -> Columns {
        let selected = selected
            .map(|(name, column_type)| SelectedColumn { name, column_type, ..SelectedColumn::default() })
            .collect();
        Columns { selected, ..Columns::default() }
    }

    fn push(&mut self, output: &Output, times: &TimeReader) -> io::Result<()> {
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
        let object = output.selected.as_ref().and_then(JsonText::parse);
        for column in &mut self.selected {
            self.bytes += column.push(object.as_ref(), times, output)?;
        }
        Ok(())
    }
}

/// The encoder of a Parquet file.
pub(super) struct ParquetFile {
    /// It counts its offsets itself, so the bytes that it has written can be taken out.
    writer: SerializedFileWriter<Vec<u8>>,
    columns: Columns,
    times: TimeReader,
}

impl ParquetFile {
    /// A column with a declared type exists even if no route selects it now, so that the schema stays the same.
    pub(super) fn new(selected: Vec<String>, setting: &Files) -> io::Result<ParquetFile> {
        let types = &setting.column_types;
        let times = time_reader(&setting.time_zone, setting.date_order).map_err(io::Error::other)?;
        let unselected: Vec<String> = types.keys().filter(|name| !selected.contains(name)).cloned().collect();
        let with_type = |name: String| {
            let column_type = types.get(&name).copied().unwrap_or_default();
            (name, column_type)
        };
        let selected: Vec<_> = selected.into_iter().chain(unselected).map(with_type).collect();
        let schema = Arc::new(schema(&selected)?);
        let properties = WriterProperties::builder().set_compression(Compression::ZSTD(ZstdLevel::default()));
        let writer = SerializedFileWriter::new(Vec::new(), schema, Arc::new(properties.build()))?;
        Ok(ParquetFile { writer, columns: Columns::new(selected.into_iter()), times })
    }

    fn write_row_group(&mut self) -> Result<(), ParquetError> {
        let empty = Columns::new(
            self.columns.selected.iter().map(|column| (column.name.clone(), column.column_type)),
        );
        let columns = std::mem::replace(&mut self.columns, empty);
        let mut group = self.writer.next_row_group()?;
        write_column::<Int64Type>(&mut group, &columns.enqueued, None)?;
        write_column::<ByteArrayType>(&mut group, &columns.device, None)?;
        write_column::<ByteArrayType>(&mut group, &columns.module, None)?;
        write_column::<Int64Type>(&mut group, &columns.partition, None)?;
        write_column::<Int64Type>(&mut group, &columns.offset, None)?;
        write_column::<ByteArrayType>(&mut group, &columns.properties, None)?;
        write_column::<ByteArrayType>(&mut group, &columns.system, None)?;
        write_column::<ByteArrayType>(&mut group, &columns.body, None)?;
        for column in &columns.selected {
            column.write(&mut group)?;
        }
        group.close().map(drop)
    }
}

impl Encoder for ParquetFile {
    fn append(&mut self, outputs: &[Output]) -> io::Result<Vec<u8>> {
        for output in outputs {
            self.columns.push(output, &self.times)?;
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

/// The fixed columns and the selected columns. A selected name that is taken, in any case, gets the prefix `selected_`.
fn schema(selected: &[(String, ColumnType)]) -> Result<Type, ParquetError> {
    let fixed = parse_message_type(SCHEMA)?;
    let mut fields = fixed.get_fields().to_vec();
    let mut taken: BTreeSet<String> = fields.iter().map(|field| field.name().to_owned()).collect();
    for (name, column_type) in selected {
        let mut name = name.clone();
        while !taken.insert(name.to_lowercase()) {
            name.insert_str(0, "selected_");
        }
        let (physical, logical) = match column_type {
            ColumnType::String => (PhysicalType::BYTE_ARRAY, Some(LogicalType::String)),
            ColumnType::Json => (PhysicalType::BYTE_ARRAY, Some(LogicalType::Json)),
            ColumnType::Boolean => (PhysicalType::BOOLEAN, None),
            ColumnType::Int64 => (PhysicalType::INT64, None),
            ColumnType::Double => (PhysicalType::DOUBLE, None),
            ColumnType::Timestamp => {
                (PhysicalType::INT64, Some(LogicalType::timestamp(true, TimeUnit::MICROS)))
            }
        };
        let field = Type::primitive_type_builder(&name, physical)
            .with_repetition(Repetition::OPTIONAL)
            .with_logical_type(logical);
        fields.push(Arc::new(field.build()?));
    }
    Type::group_type_builder(fixed.name()).with_fields(fields).build()
}

fn write_column<T: DataType>(
    group: &mut SerializedRowGroupWriter<'_, Vec<u8>>,
    values: &[T::T],
    levels: Option<&[i16]>,
) -> Result<(), ParquetError> {
    let missing = || ParquetError::General("the schema has too few columns".to_owned());
    let mut column = group.next_column()?.ok_or_else(missing)?;
    column.typed::<T>().write_batch(values, levels, None)?;
    column.close()
}
