//! Parses and checks a piece of a `devices.txt`, and turns its lines into operations.
//!
//! Everything that doesn't depend on the hub's current devices is checked here, including the limits of twins. Line numbers
//! count from the start of the piece, and columns count characters from 1.

use std::borrow::Cow;
use std::collections::BTreeMap;

use bytes::Bytes;
use fleetline_devices::{
    AuthKind, Condition, DeviceCommand, DeviceKey, ImportDevice, Op, PatchTwin, PutDevice,
};
use fleetline_hub::devices::identities::{InvalidField, Mentions, key_of, partial_operation};
use fleetline_iothub::errors::ErrorCode;
use fleetline_iothub::limits::{IMPORT_PIECE_BYTES_MAX, IMPORT_PIECE_LINES_MAX};
use fleetline_iothub::model::{Authentication, AuthenticationType, ExportImportDevice, ImportMode};
use fleetline_query::shown;
use fleetline_twins::{DocumentLimits, INTEGER_MAX, TwinError, check_patch, parse_object};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use serde_json::{Map, Value};

use super::unknown_fields;

/// The fields of a line that changes only a twin.
const TWIN_FIELDS: [&str; 5] = ["id", "moduleId", "importMode", "tags", "properties"];
/// The hub creates these modules together with an IoT Edge device.
const SYSTEM_MODULES: [&str; 2] = ["$edgeAgent", "$edgeHub"];
/// The number of different notes. Only notes about unknown fields can reach it.
const NOTES_MAX: usize = 30;

/// A valid line.
#[derive(Debug)]
pub(super) struct Line {
    pub(super) number: u64,
    pub(super) key: DeviceKey,
    pub(super) mode: ImportMode,
    /// The operations, in the order in which they are applied. See [`Line::has_fallback`].
    pub(super) ops: Vec<Op>,
}

impl Line {
    /// Whether the last operation creates the identity. It succeeds only if the others have found no identity.
    pub(super) fn has_fallback(&self) -> bool {
        matches!(self.mode, ImportMode::CreateOrUpdateIfMatchETag | ImportMode::CreateOrMerge)
    }
}

/// Why a line is invalid, or why it wasn't applied. This is also a line of `importErrors.log`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Problem {
    pub(super) line: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) column: Option<usize>,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) device_id: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) module_id: String,
    pub(super) error_code: u32,
    pub(super) error_status: String,
}

/// How many lines a note applies to, and the first of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Occurrences {
    pub(super) count: u64,
    pub(super) line: u64,
}

/// The values that the import skips or changes in valid lines, by explanation.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Notes(pub(super) BTreeMap<String, Occurrences>);

impl Notes {
    pub(super) fn add(&mut self, text: &str, found: Occurrences) {
        if let Some(known) = self.0.get_mut(text) {
            known.count += found.count;
        } else if self.0.len() >= NOTES_MAX && text.starts_with("the unknown field") {
            self.add("further unknown fields are ignored", found);
        } else {
            self.0.insert(text.to_owned(), found);
        }
    }
}

/// A parsed piece.
#[derive(Debug, Default)]
pub(super) struct Piece {
    /// The number of lines, including blank and invalid lines.
    pub(super) line_count: u64,
    pub(super) lines: Vec<Line>,
    pub(super) invalid: Vec<Problem>,
    pub(super) notes: Notes,
}

/// Parses a piece. `new_key` draws the keys of identities that have none.
///
/// # Errors
/// The piece has too many lines, or is broken UTF-16.
pub(super) fn piece(
    bytes: &[u8],
    allows_short_keys: bool,
    new_key: &dyn Fn() -> String,
) -> Result<Piece, String> {
    let bytes = if fleetline_saved::lines::is_utf16(bytes) {
        Cow::Owned(fleetline_saved::text(bytes)?.into_bytes())
    } else {
        Cow::Borrowed(bytes)
    };
    let mut piece = Piece::default();
    for line in bytes.split_inclusive(|byte| *byte == b'\n') {
        piece.line_count += 1;
        if piece.line_count > IMPORT_PIECE_LINES_MAX as u64 {
            return Err(format!("send at most {IMPORT_PIECE_LINES_MAX} lines at a time"));
        }
        // Files that were joined have a byte order mark in the middle.
        let line = line.strip_prefix("\u{feff}".as_bytes()).unwrap_or(line).trim_ascii_end();
        if line.is_empty() {
            continue;
        }
        let mut parser =
            LineParser { number: piece.line_count, notes: &mut piece.notes, allows_short_keys, new_key };
        match parser.parse(line) {
            Ok(line) => piece.lines.push(line),
            Err(problem) => piece.invalid.push(problem),
        }
    }
    Ok(piece)
}

/// The fields that the import takes from a line beyond the fields of a bulk request.
#[derive(Default)]
struct Extras {
    reported: Bytes,
    desired_version: u64,
    reported_version: u64,
    model_id: String,
    managed_by: Option<String>,
}

struct LineParser<'a> {
    number: u64,
    notes: &'a mut Notes,
    allows_short_keys: bool,
    new_key: &'a dyn Fn() -> String,
}

impl LineParser<'_> {
    fn note(&mut self, text: &str) {
        self.notes.add(text, Occurrences { count: 1, line: self.number });
    }

    fn parse(&mut self, bytes: &[u8]) -> Result<Line, Problem> {
        let line = self.number;
        let problem = |offset: usize, code: ErrorCode, error_status: String| {
            // Continuation bytes of UTF-8 start no character.
            let before = bytes.iter().take(offset).filter(|byte| **byte & 0xc0 != 0x80).count();
            Problem {
                line,
                column: Some(before + 1),
                error_code: code.number(),
                error_status,
                ..Problem::default()
            }
        };
        let malformed =
            |offset, text: &str| problem(offset, ErrorCode::DeserializationError, text.to_owned());
        let text = std::str::from_utf8(bytes).map_err(|error| {
            malformed(error.valid_up_to(), "this character is not UTF-8: save the file as UTF-8")
        })?;
        let json_error =
            |error: serde_json::Error| malformed(error.column().saturating_sub(1), &explain(&error));
        if !text.trim_start().starts_with('{') {
            return Err(malformed(0, "each line must be one JSON object"));
        }
        if let Some(offset) = text.find("}\r{") {
            return Err(malformed(
                offset + 1,
                "a line ends with only a carriage return: save the file with LF or CRLF",
            ));
        }
        let fields: BTreeMap<String, &RawValue> = serde_json::from_str(text).map_err(json_error)?;
        let item: ExportImportDevice = serde_json::from_str(text).map_err(json_error)?;
        let mentions: Mentions = serde_json::from_str(text).map_err(json_error)?;
        let key = key_of(&item);
        let mode = item.import_mode.unwrap_or(ImportMode::CreateOrUpdate);
        match self.operations(item, mode, &mentions, &fields) {
            Ok(ops) => Ok(Line { number: line, key, mode, ops }),
            Err(invalid) => {
                let value = fields.get(invalid.field);
                let offset = value.map_or(0, |value| value.get().as_ptr().addr() - text.as_ptr().addr());
                let problem = problem(offset, invalid.code, invalid.text);
                Err(Problem { device_id: shown(&key.device), module_id: shown(&key.module), ..problem })
            }
        }
    }

    fn operations(
        &mut self,
        mut item: ExportImportDevice,
        mode: ImportMode,
        mentions: &Mentions,
        fields: &BTreeMap<String, &RawValue>,
    ) -> Result<Vec<Op>, InvalidField> {
        if !fields.contains_key("id") {
            return Err(InvalidField::new("id", "the field \"id\" with the device's ID is missing"));
        }
        for name in unknown_fields::ignorable(fields)? {
            self.note(&format!("the unknown field \"{}\" is ignored", shown(&name)));
        }
        let authentication = item.authentication.clone();
        let has_access_fields = item.status.is_some() || authentication.is_some();
        let (tags, properties) = (item.tags.take(), item.properties.take().unwrap_or_default());
        let mut op = partial_operation(item, mentions, self.new_key)?;
        if matches!(op, Op::DeleteDevice(_)) {
            return Ok(vec![op]);
        }
        let (tags, _) = self.twin_part("tags", tags.as_deref(), &DocumentLimits::TAGS)?;
        let (desired, desired_version) =
            self.twin_part("properties.desired", properties.desired.as_deref(), &DocumentLimits::DESIRED)?;
        let (reported, reported_version) =
            self.twin_part("properties.reported", properties.reported.as_deref(), &DocumentLimits::REPORTED)?;
        if let Op::PatchTwin(patch) = &mut op {
            (patch.tags, patch.desired) = (tags.clone(), desired.clone());
            if reported.len() > "{}".len() {
                self.note("reported properties are ignored in the modes that update only the twin");
            }
            if has_access_fields {
                self.note("status and authentication are ignored in the modes that update only the twin");
            }
        }
        let Op::PutDevice(put) = op else { return Ok(vec![op]) };
        authentication.as_ref().map(require_used).transpose()?;
        let changes_identity =
            !reported.is_empty() || fields.keys().any(|name| !TWIN_FIELDS.contains(&name.as_str()));
        let (model_id, managed_by) =
            (text_field(fields, "modelId")?.unwrap_or_default(), text_field(fields, "managedBy")?);
        let extras = Extras { reported, desired_version, reported_version, model_id, managed_by };
        let import = self.import(PutDevice { tags, desired, ..put }, mode, extras)?;
        Ok(operations_of(import, mode, changes_identity))
    }

    fn import(
        &mut self,
        mut put: PutDevice,
        mode: ImportMode,
        extras: Extras,
    ) -> Result<ImportDevice, InvalidField> {
        let Extras { reported, desired_version, reported_version, model_id, mut managed_by } = extras;
        // An import has its own flags, which replace those of the identity.
        let keeps_status = std::mem::take(&mut put.keeps_status);
        let keeps_auth = std::mem::take(&mut put.keeps_auth);
        let auth = &put.spec.auth;
        if keeps_auth {
            if !matches!(mode, ImportMode::Update | ImportMode::UpdateIfMatchETag | ImportMode::Merge) {
                self.note("there are no credentials: an existing identity keeps its own, and a new identity gets random keys");
            }
        } else if auth.kind == AuthKind::Sas as i32 && auth.primary_key.is_empty() {
            self.note("the primary key is missing: an identity that has a key keeps it, and any other gets a random key");
        } else if auth.kind == AuthKind::CertificateAuthority as i32 {
            self.note("a device with a CA-signed certificate needs its CA in the hub setting authorities");
        }
        if auth.short_keys().next().is_some() {
            put.allows_short_keys = self.allows_short_keys;
            self.note(if self.allows_short_keys {
                "a symmetric key is too short, and can be guessed"
            } else {
                "a symmetric key is too short: the line fails, unless the identity has that key already or you use \
                 --allow-short-keys (allowShortKeys)"
            });
        }
        if let Some(partial) = &mut put.partial {
            partial.keeps_managed_by = managed_by.is_none();
        }
        if SYSTEM_MODULES.contains(&put.key.module.as_str()) {
            // This default applies to a new module. An update keeps the module's value.
            managed_by.get_or_insert_with(|| "iotEdge".to_owned());
            if mode == ImportMode::Create {
                put.condition = Condition::any();
            }
        }
        put.spec.managed_by = managed_by.unwrap_or_default();
        let field = if put.spec.status_reason.is_empty() { "id" } else { "statusReason" };
        let import = ImportDevice {
            put,
            reported,
            desired_version,
            reported_version,
            model_id,
            keeps_status,
            keeps_auth,
        };
        let command = DeviceCommand::new(Op::ImportDevice(Box::new(import.clone())));
        command.check().map_err(|error| InvalidField::new(field, error))?;
        Ok(import)
    }

    /// The checked JSON text of a part without its metadata, and its `$version`. Both are empty if the line lacks the part.
    fn twin_part(
        &mut self,
        name: &'static str,
        part: Option<&RawValue>,
        limits: &DocumentLimits,
    ) -> Result<(Bytes, u64), InvalidField> {
        let Some(part) = part else { return Ok((Bytes::new(), 0)) };
        let field = name.split('.').next().unwrap_or(name);
        let invalid = |error: TwinError| InvalidField::new(field, format!("{name}: {error}"));
        let mut members: Map<String, Value> =
            parse_object(part.get().as_bytes(), IMPORT_PIECE_BYTES_MAX).map_err(invalid)?;
        if members.remove("$metadata").is_some() && name == "properties.desired" {
            self.note("ETags and the times in $metadata are not kept: the hub sets new values");
        }
        let version = members.remove("$version").and_then(|version| version.as_u64());
        check_patch(&members, limits).map_err(invalid)?;
        Ok((Value::Object(members).to_string().into(), version.unwrap_or(0).min(INTEGER_MAX.unsigned_abs())))
    }
}

/// The operations of a line that writes an identity. They travel in one log entry, so no other change comes between them.
fn operations_of(mut import: ImportDevice, mode: ImportMode, changes_identity: bool) -> Vec<Op> {
    let creation =
        matches!(mode, ImportMode::CreateOrUpdateIfMatchETag | ImportMode::CreateOrMerge).then(|| {
            let mut creation = Box::new(import.clone());
            creation.put.condition = Condition::absent();
            Op::ImportDevice(creation)
        });
    let mut patch = None;
    if matches!(mode, ImportMode::CreateOrMerge | ImportMode::Merge) {
        let put = &mut import.put;
        put.condition = Condition::any();
        let (tags, desired) = (std::mem::take(&mut put.tags), std::mem::take(&mut put.desired));
        patch = (!tags.is_empty() || !desired.is_empty()).then(|| {
            let key = put.key.clone();
            Op::PatchTwin(PatchTwin { key, tags, desired, replace: false, condition: Condition::any() })
        });
    }
    let update = (changes_identity || patch.is_none()).then(|| Op::ImportDevice(Box::new(import)));
    [update, patch, creation].into_iter().flatten().collect()
}

/// Fails if the type of authentication has no use for a given key or thumbprint.
fn require_used(authentication: &Authentication) -> Result<(), InvalidField> {
    let (keys, thumbprints) = (&authentication.symmetric_key, &authentication.x509_thumbprint);
    let kind = authentication.resolved_type();
    for (name, values, needed) in [
        ("key", [&keys.primary_key, &keys.secondary_key], AuthenticationType::Sas),
        (
            "thumbprint",
            [&thumbprints.primary_thumbprint, &thumbprints.secondary_thumbprint],
            AuthenticationType::SelfSigned,
        ),
    ] {
        if kind != needed && values.into_iter().flatten().any(|value| !value.trim().is_empty()) {
            let text = format!(
                "the authentication type {kind} uses no {name}: remove the {name}, or use the type {needed}"
            );
            return Err(InvalidField::new("authentication", text));
        }
    }
    Ok(())
}

fn text_field(
    fields: &BTreeMap<String, &RawValue>,
    name: &'static str,
) -> Result<Option<String>, InvalidField> {
    let Some(value) = fields.get(name) else { return Ok(None) };
    serde_json::from_str(value.get()).map_err(|_| InvalidField::new(name, format!("{name} must be a string")))
}

/// The parser's message without its position. A value that it quotes may be long, and is shortened.
fn explain(error: &serde_json::Error) -> String {
    if error.is_eof() {
        return "the line ends too early: each line must be one whole JSON object".to_owned();
    }
    let text = error.to_string();
    text.rsplit_once(" at line ").map_or(text.as_str(), |(text, _)| text).chars().take(200).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::testkit::KEY;

    fn parsed(bytes: &[u8]) -> Piece {
        piece(bytes, false, &|| "a2V5".to_owned()).unwrap()
    }

    #[test]
    fn an_invalid_line_has_its_line_and_column() {
        let long_reason = format!(r#"{{"id":"d","statusReason":"{}"}}"#, "x".repeat(129));
        for (line, column, text) in [
            (&br#"[{"id":"d"}]"#[..], 1, "one JSON object"),
            (br#"{"id":"d""#, 9, "ends too early"),
            (br#"{"id":"d"},"#, 11, "trailing characters"),
            (b"{\"id\":\"d\"}\r{\"id\":\"e\"}", 11, "only a carriage return"),
            (br#"{"deviceId":"d"}"#, 1, "\"id\" with the device's ID is missing"),
            (br#"{"id":"a b"}"#, 7, "device id contains ' '"),
            (br#"{"id":"d","moduleId":"a/b"}"#, 22, "module id contains '/'"),
            (br#"{"id":"d","id":"e"}"#, 14, "duplicate field"),
            (br#"{"id":"d","authentication":{"symmetricKey":{"primaryKey":"?"}}}"#, 28, "not Base64"),
            (
                r#"{"id":"d","statusReason":"é","tags":{"a.b":1}}"#.as_bytes(),
                37,
                "tags: the key a.b has a dot",
            ),
            (
                br#"{"id":"d","properties":{"reported":[]}}"#,
                24,
                "properties.reported: the document is an array",
            ),
            (br#"{"id":"d","importMode":"deleteIfMatchETag"}"#, 1, "needs an etag"),
            (b"{\"id\":\"d\xe9\"}", 9, "not UTF-8"),
            (long_reason.as_bytes(), 26, "status reason"),
            (br#"{"id":"d","authentication":{"primaryKey":"a2V5"}}"#, 28, "authentication.primaryKey"),
            (
                br#"{"id":"d","authentication":{"type":"none","symmetricKey":{"primaryKey":"a2V5"}}}"#,
                28,
                "uses no key",
            ),
        ] {
            let piece = parsed(&[b"{\"id\":\"good\"}\r\n\r\n", line].concat());
            let [problem] = &piece.invalid[..] else { panic!("{text}: {piece:?}") };
            assert_eq!((problem.line, problem.column), (3, Some(column)), "{problem:?}");
            assert!(problem.error_status.contains(text), "{problem:?}");
        }
    }

    #[test]
    fn encodings_and_line_ends_make_no_difference() {
        let plain = "{\"id\":\"a\",\"tags\":{\"city\":\"Köln\"}}\n{\"id\":\"b\"}";
        let ops = |bytes: &[u8]| parsed(bytes).lines.into_iter().map(|line| line.ops).collect::<Vec<_>>();
        let expected = ops(plain.as_bytes());
        assert_eq!(expected.len(), 2);
        let windows = format!("\u{feff}{}\r\n \r\n", plain.replace('\n', "\r\n\r\n"));
        assert_eq!(ops(windows.as_bytes()), expected);
        assert_eq!(ops(&windows.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<u8>>()), expected);
    }

    #[test]
    fn a_line_without_status_or_authentication_keeps_them() {
        let kept = |line: &str| match &parsed(line.as_bytes()).lines[0].ops[0] {
            Op::ImportDevice(import) => (import.keeps_status, import.keeps_auth),
            other => panic!("{other:?}"),
        };
        assert_eq!(kept(r#"{"id":"d","tags":{"k":1}}"#), (true, true));
        assert_eq!(kept(r#"{"id":"d","status":"enabled"}"#), (false, true));
        assert_eq!(kept(r#"{"id":"d","authentication":{"type":"sas"}}"#), (true, false));
    }

    #[test]
    fn a_missing_secondary_key_needs_no_note() {
        let line = json!({"id": "d", "authentication": {"symmetricKey": {"primaryKey": KEY}}});
        assert_eq!(parsed(line.to_string().as_bytes()).notes, Notes::default());
    }

    #[test]
    fn notes_are_counted_and_limited() {
        let text: String =
            (0..100).map(|number| format!("{{\"id\":\"d\",\"colour\":1,\"f{number}\":1}}\n")).collect();
        let notes = parsed(format!("\n{text}").as_bytes()).notes.0;
        assert_eq!(notes["the unknown field \"colour\" is ignored"], Occurrences { count: 100, line: 2 });
        assert_eq!(notes.len(), NOTES_MAX + 1);
        assert!(piece(&vec![b'\n'; IMPORT_PIECE_LINES_MAX + 1], false, &String::new).is_err());
    }
}
