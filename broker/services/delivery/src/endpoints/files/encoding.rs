//! The formats of files. JSON lines and Avro have the records of Azure IoT Hub's storage endpoints.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::io;
use std::sync::LazyLock;

use apache_avro::types::Value;
use apache_avro::{Codec, DeflateSettings, Schema, Writer};
use fleetline_routes::Output;
use fleetline_routes::setting::{Encoding, Files};
use fleetline_types::utc::format_time;
use serde::Serialize;

use super::parquet_file::ParquetFile;
use crate::endpoints::json::{Body, SystemProperties};

static NULLABLE_BODY_SCHEMA: LazyLock<Result<Schema, String>> =
    LazyLock::new(|| avro_schema(r#"["null", "bytes"]"#));
static REQUIRED_BODY_SCHEMA: LazyLock<Result<Schema, String>> = LazyLock::new(|| avro_schema(r#""bytes""#));

fn avro_schema(body_type: &str) -> Result<Schema, String> {
    let schema = r#"{"type": "record", "name": "Message", "namespace": "Microsoft.Azure.Devices", "fields": [
        {"name": "EnqueuedTimeUtc", "type": "string"},
        {"name": "Properties", "type": {"type": "map", "values": "string"}},
        {"name": "SystemProperties", "type": {"type": "map", "values": "string"}},
        {"name": "Body", "type": BODY_TYPE}]}"#;
    Schema::parse_str(&schema.replace("BODY_TYPE", body_type)).map_err(|error| error.to_string())
}

/// Encodes one file, piece by piece. The file is the concatenation of the returned bytes.
pub(super) trait Encoder: Send {
    /// Adds messages, and returns the bytes that are ready.
    fn append(&mut self, outputs: &[Output]) -> io::Result<Vec<u8>>;

    /// Returns the rest of the file. Call it once.
    fn finish(&mut self) -> io::Result<Vec<u8>>;
}

/// The encoder of a new file. `selected` has the names that the endpoint's routes select.
pub(super) fn encoder(setting: &Files, selected: Vec<String>) -> io::Result<Box<dyn Encoder>> {
    Ok(match setting.encoding {
        Encoding::Json => Box::new(JsonLines),
        Encoding::Avro => Box::new(AvroFile::new(Codec::Null, setting)?),
        Encoding::AvroDeflate => {
            Box::new(AvroFile::new(Codec::Deflate(DeflateSettings::default()), setting)?)
        }
        Encoding::Parquet if setting.typed_columns_only => Box::new(ParquetFile::new(Vec::new(), setting)?),
        Encoding::Parquet => Box::new(ParquetFile::new(selected, setting)?),
    })
}

struct JsonLines;

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct JsonLine<'a> {
    enqueued_time_utc: String,
    properties: BTreeMap<Cow<'a, str>, Cow<'a, str>>,
    system_properties: SystemProperties<'a>,
    #[serde(skip_serializing_if = "Option::is_none")]
    body_encoding: Option<&'static str>,
    body: Body<'a>,
}

impl Encoder for JsonLines {
    fn append(&mut self, outputs: &[Output]) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        for output in outputs {
            let body = Body::of(output);
            let line = JsonLine {
                enqueued_time_utc: format_time(output.message.enqueued.0),
                properties: output.text_properties(),
                system_properties: SystemProperties(output),
                body_encoding: body.encoding(),
                body,
            };
            let start = bytes.len();
            serde_json::to_writer(&mut bytes, &line)?;
            // The body is copied as it is. In valid JSON, a line break can only be white space.
            for byte in bytes[start..].iter_mut().filter(|byte| matches!(**byte, b'\n' | b'\r')) {
                *byte = b' ';
            }
            bytes.push(b'\n');
        }
        Ok(bytes)
    }

    fn finish(&mut self) -> io::Result<Vec<u8>> {
        Ok(Vec::new())
    }
}

struct AvroFile {
    writer: Writer<'static, Vec<u8>>,
    is_body_nullable: bool,
}

impl AvroFile {
    fn new(codec: Codec, setting: &Files) -> io::Result<AvroFile> {
        let is_body_nullable = !setting.required_body;
        let schema = if is_body_nullable { &NULLABLE_BODY_SCHEMA } else { &REQUIRED_BODY_SCHEMA };
        let schema = schema.as_ref().map_err(|error| io::Error::other(error.clone()))?;
        let writer = Writer::with_codec(schema, Vec::new(), codec).map_err(avro_error)?;
        Ok(AvroFile { writer, is_body_nullable })
    }
}

impl Encoder for AvroFile {
    fn append(&mut self, outputs: &[Output]) -> io::Result<Vec<u8>> {
        for output in outputs {
            let properties = output.text_properties().into_iter();
            let properties =
                properties.map(|(name, value)| (name.into_owned(), Value::String(value.into_owned())));
            let system =
                output.system().into_iter().map(|(name, value)| (name.to_owned(), Value::String(value)));
            let body = Value::Bytes(output.body().to_vec());
            let record = Value::Record(vec![
                ("EnqueuedTimeUtc".to_owned(), Value::String(format_time(output.message.enqueued.0))),
                ("Properties".to_owned(), Value::Map(properties.collect())),
                ("SystemProperties".to_owned(), Value::Map(system.collect())),
                (
                    "Body".to_owned(),
                    if self.is_body_nullable { Value::Union(1, Box::new(body)) } else { body },
                ),
            ]);
            self.writer.unvalidated_append_value_ref(&record).map_err(avro_error)?;
        }
        Ok(std::mem::take(self.writer.get_mut()))
    }

    fn finish(&mut self) -> io::Result<Vec<u8>> {
        self.writer.flush().map_err(avro_error)?;
        Ok(std::mem::take(self.writer.get_mut()))
    }
}

fn avro_error(error: apache_avro::Error) -> io::Error {
    io::Error::other(error.to_string())
}
