//! Converts a device list in CSV to the format `devices.txt`. Each row keeps its line number, so the hub's messages fit the CSV file.
//!
//! Invariant: a row changes only the values that its cells have. The hub merges them, so a concurrent change stays.

use std::fs::File;
use std::io::{BufWriter, Read, Seek, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;

use fleetline_iothub::model::ImportMode;
use serde_json::{Value, json};

use super::columns::{self, Field, Mapping, THUMBPRINTS};
use super::preview::Preview;
use crate::CliError;
use crate::csv_table::{self, Row};
use crate::user_files::{in_file, unreadable};

/// How much of a file is examined to find its format.
const START_BYTES: usize = 4096;
/// How Excel's and LibreOffice's own files begin.
const WORKBOOKS: [&[u8]; 2] = [b"PK\x03\x04", b"\xd0\xcf\x11\xe0"];

/// Whether a file isn't JSON. A file is JSON if one of its first lines begins an object, or if it is blank.
pub(super) fn is_csv(file: &File) -> std::io::Result<bool> {
    let mut start = [0; START_BYTES];
    let length = file.read_at(&mut start, 0)?;
    // This also skips byte order marks, and the zeros of UTF-16.
    let visible = |line: &[u8]| line.iter().copied().filter(u8::is_ascii_graphic).collect::<Vec<u8>>();
    let lines: Vec<Vec<u8>> = start[..length].split(|byte| *byte == b'\n').map(visible).collect();
    Ok(lines.iter().any(|line| !line.is_empty()) && !lines.iter().any(|line| begins_object(line)))
}

/// A GUID in braces is a cell. The examined part of a file can end inside it.
fn begins_object(line: &[u8]) -> bool {
    let Some(rest) = line.strip_prefix(b"{") else { return false };
    let length = rest.iter().take_while(|byte| byte.is_ascii_hexdigit() || **byte == b'-').count();
    length == 0 || rest.get(length).is_some_and(|byte| *byte != b'}')
}

/// Returns a temporary file that has no name. Rows that can't be converted become errors in `preview`.
pub(super) fn convert(
    path: &Path,
    mut file: File,
    mappings: &[Mapping],
    preview: &mut Preview,
) -> Result<File, CliError> {
    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes).map_err(|error| unreadable(path, error))?;
    if WORKBOOKS.iter().any(|start| bytes.starts_with(start)) {
        return Err(in_file(path, "this is a workbook or an archive: save the list as CSV"));
    }
    let text = fleetline_saved::text(&bytes).map_err(|error| in_file(path, error))?;
    let table = columns::read_table(&text, mappings).map_err(|cause| in_file(path, cause))?;
    let fields = columns::fields(&table, mappings, |note| preview.note_line(table.header_line as u64, note))
        .map_err(|cause| in_file(path, format!("line {}: {cause}", table.header_line)))?;
    let mut converted = tempfile::tempfile()?;
    let mut out = BufWriter::new(&converted);
    let mut current_line = 1;
    let has_credentials = table.rows.iter().any(|(_, row)| {
        matches!(row, Row::Cells(cells) if device(&fields, cells).is_ok_and(|device| device.get("authentication").is_some()))
    });
    for (line, row) in &table.rows {
        let device = match row {
            Row::Cells(cells) if has_credentials => device(&fields, cells).and_then(require_credential),
            Row::Cells(cells) => device(&fields, cells),
            Row::Broken(cause) => Err((*cause).to_owned()),
            Row::Skipped(note) => {
                preview.note_line(*line as u64, (*note).to_owned());
                continue;
            }
        };
        match device.and_then(merging) {
            Ok(device) => {
                write!(out, "{}{device}", "\n".repeat(line - current_line))?;
                current_line = *line;
            }
            Err(cause) => preview.refuse_line(*line as u64, &cause),
        }
    }
    out.flush()?;
    drop(out);
    converted.rewind()?;
    Ok(converted)
}

/// A row as a line of `devices.txt`. An empty cell is an omitted field.
fn device(fields: &[Option<Field>], cells: &[String]) -> Result<Value, String> {
    let mut device = json!({});
    for (field, cell) in fields.iter().zip(cells) {
        let cell = csv_table::without_formula(cell.trim());
        if let Some(field) = field.as_ref().filter(|_| !cell.is_empty()) {
            // OpenSSL prints thumbprints with colons.
            let is_thumbprint = field.path[0] == "authentication" && field.path[1] == THUMBPRINTS;
            let value =
                if is_thumbprint { cell.replace([':', ' '], "").into() } else { field.value(cell)? };
            *field.path.iter().fold(&mut device, |object, name| &mut object[name.as_str()]) = value;
        }
    }
    let id = device["id"].as_str().ok_or("the device ID is empty")?;
    if csv_table::is_rounded_number(id) {
        return Err(format!("a spreadsheet has rounded the device ID to {id}: format that column as text"));
    }
    if let Some(authentication) = device.get_mut("authentication")
        && authentication.get(THUMBPRINTS).is_some()
        && authentication.get("type").is_none()
    {
        if authentication.get("symmetricKey").is_some() {
            return Err("the row has both a key and a thumbprint: ignore one column with --column 'HEADER='"
                .to_owned());
        }
        authentication["type"] = "selfSigned".into();
    }
    Ok(device)
}

/// In a list with credentials, a row without one must not become a device with a random key. It can only change an existing device.
fn require_credential(mut device: Value) -> Result<Value, String> {
    let authentication = &device["authentication"];
    let mode = device["importMode"].as_str().unwrap_or("create").to_ascii_lowercase();
    if !mode.starts_with("create")
        || authentication["type"].is_string()
        || authentication["symmetricKey"]["primaryKey"].is_string()
    {
        return Ok(device);
    }
    let has_only_id = device.as_object().is_some_and(|fields| fields.len() == 1);
    if has_only_id || device["importMode"].is_string() {
        return Err(format!(
            "{} has no primary key or thumbprint in a list with credentials: add one, remove the row if it is a footer, or set \
             its importMode to update if the device exists",
            device["id"]
        ));
    }
    device["importMode"] = "update".into();
    Ok(device)
}

/// Chooses the mode that merges the row. Azure's modes replace all tags, all desired properties, and both thumbprints.
fn merging(mut device: Value) -> Result<Value, String> {
    let mode = device["importMode"].as_str().map_or(Ok(ImportMode::CreateOrUpdate), str::parse)?;
    let has = |name: &str| device.get(name).is_some();
    let needs_merge = has("tags") || has("properties") || device["authentication"].get(THUMBPRINTS).is_some();
    let merging = match mode {
        ImportMode::CreateOrUpdate if needs_merge => ImportMode::CreateOrMerge,
        ImportMode::Update if needs_merge => ImportMode::Merge,
        ImportMode::UpdateTwin
            if ["authentication", "status", "statusReason", "modelId"].into_iter().any(has) =>
        {
            return Err("the mode updateTwin changes only tags and desired properties: use the mode update"
                .to_owned());
        }
        _ => return Ok(device),
    };
    device["importMode"] = merging.as_str().into();
    Ok(device)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The converted lines and the notes, or the error.
    fn converted(bytes: &[u8]) -> Result<(Vec<Value>, Vec<String>), String> {
        mapped(bytes, &[])
    }

    fn mapped(bytes: &[u8], columns: &[&str]) -> Result<(Vec<Value>, Vec<String>), String> {
        let mappings = columns.iter().map(|text| Mapping::parse(text)).collect::<Result<Vec<_>, _>>()?;
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(bytes).unwrap();
        file.rewind().unwrap();
        assert!(is_csv(&file).unwrap());
        let (path, mut preview) = (Path::new("list.csv"), Preview::default());
        let file = convert(path, file, &mappings, &mut preview).map_err(|error| error.to_string())?;
        let error = preview.require_valid(path).unwrap_err().to_string();
        if error.contains("invalid lines") {
            return Err(error);
        }
        let text = std::io::read_to_string(file).unwrap();
        Ok((
            text.lines().map(|line| serde_json::from_str(line).unwrap_or_default()).collect(),
            preview.describe(),
        ))
    }

    #[test]
    fn spellings_of_a_list_give_the_same_devices() {
        let plain = "deviceId,primaryKey,thumbprint,tags.Site\n007,a2V5,,01\n008,,AB:CD,\n";
        let expected = [
            json!({"id": "007", "importMode": "createOrMerge", "authentication": {"symmetricKey": {"primaryKey": "a2V5"}}, "tags": {"Site": "01"}}),
            json!({"id": "008", "importMode": "createOrMerge", "authentication": {"type": "selfSigned", THUMBPRINTS: {"primaryThumbprint": "ABCD"}}}),
        ];
        let texts = [
            plain.to_owned(),
            format!("\u{feff}{}", plain.replace(',', ";").replace('\n', "\r\n")),
            format!("Batch 7, delivered in May\n\n{}", plain.replace(',', "\t")),
            plain.replace(',', " | ").replace('\n', "\r"),
            plain.replace("deviceId,primaryKey", "\"DEVICE ID\",Primary_Key").replace("007", "=\"007\""),
            format!("{plain},,,\n"),
            format!("ID,4711\n{plain}"),
            plain.replace("a2V5", " \"a2V5\"").replace(",01", ",  \"01\" "),
        ];
        let utf16 = format!("\u{feff}{plain}").encode_utf16().flat_map(u16::to_le_bytes).collect();
        for bytes in texts.map(String::into_bytes).into_iter().chain([utf16]) {
            let (mut lines, _) = converted(&bytes).unwrap();
            lines.retain(|line| !line.is_null());
            assert_eq!(lines, expected, "{}", String::from_utf8_lossy(&bytes));
        }
    }

    #[test]
    fn cells_are_merged_at_any_depth_and_keep_their_text() {
        let text = "id,tags.place.city,tags.fw,desired.limits.low:number,properties.desired.eco:boolean,importMode\n\
                    a,Lyon,1.10,-18.5,TRUE\nb,,007,,,update\nc,,1,,,create\n";
        let desired = json!({"limits": {"low": -18.5}, "eco": true});
        let expected = [
            json!({"id": "a", "importMode": "createOrMerge", "tags": {"place": {"city": "Lyon"}, "fw": "1.10"},
                "properties": {"desired": desired}}),
            json!({"id": "b", "importMode": "merge", "tags": {"fw": "007"}}),
            json!({"id": "c", "importMode": "create", "tags": {"fw": "1"}}),
        ];
        assert_eq!(converted(text.as_bytes()).unwrap().0[1..], expected);
    }

    #[test]
    fn a_manufacturers_headers_are_mapped() {
        let text = b"ID;Serial No.;Symmetric Key;State;Lot\n1;007;a2V5;Texas;01\n";
        let columns = ["id=", "serial no.=deviceId", "Symmetric Key=primaryKey", "State=", "Lot=tags.lot"];
        let (lines, notes) = mapped(text, &columns).unwrap();
        let keys = json!({"symmetricKey": {"primaryKey": "a2V5"}});
        let expected = json!({"id": "007", "importMode": "createOrMerge", "authentication": keys, "tags": {"lot": "01"}});
        assert_eq!((&lines[1], notes.len()), (&expected, 0));
        for (columns, expected) in [
            (&["Serial=deviceId"][..], "no line has the column \"Serial\""),
            (&["Batch=tags.a"], "--column names \"Batch\", but the columns are"),
            (&["deviceId=Serial No."], "\"Serial No.\" is not a field"),
            (&["Lot=tags.a", "lot=tags.b"], "twice"),
            (&["Serial No.=deviceId"], "ignore it with --column 'ID='"),
            (&["ID=", "Symmetric Key=", "State="], "no column has the device ID"),
        ] {
            let error = mapped(text, columns).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn braces_and_quotes_in_cells() {
        let text = "uuid,id,tags.a,tags.b\n{12AB-34},a, \"x, \"\"y\"\", \"\"\",7\"\n{56},b, \"1,2\"\n";
        let (lines, _) = converted(text.as_bytes()).unwrap();
        assert_eq!(lines[1]["tags"], json!({"a": "x, \"y\", \"", "b": "7\""}));
        assert_eq!(lines[2], json!({"id": "b", "importMode": "createOrMerge", "tags": {"a": "1,2"}}));
        assert!(
            ["{", "{}", r#"{"id":1}"#, "{id:1}", "{a:1}"].iter().all(|line| begins_object(line.as_bytes()))
        );
    }

    #[test]
    fn a_row_can_say_that_it_needs_no_credential() {
        let text = "id,key,authenticationType,importMode\na,a2V5\nb,,sas\nc,,,Delete\n";
        assert_eq!(converted(text.as_bytes()).unwrap().0.len(), 4);
    }

    #[test]
    fn a_row_without_a_credential_only_updates() {
        let text = "id,key,secondaryKey,status,importMode\na,a2V5\nb,,a2V5\nc,,,disabled\nd,,,,Update\n";
        let modes: Value = converted(text.as_bytes()).unwrap().0[1..]
            .iter()
            .map(|line| line["importMode"].clone())
            .collect();
        assert_eq!(modes, json!([null, "update", "update", "Update"]));
    }

    #[test]
    fn rows_keep_their_line_numbers() {
        let (lines, notes) = converted(b"Title\nid,remark\n\na,\"two\nlines\"\nid,remark\nb\n").unwrap();
        assert_eq!(Value::from(lines), json!([null, null, null, {"id": "a"}, null, null, {"id": "b"}]));
        let expected = [
            "note: the line is skipped, because it comes before the names of the columns (line 1)",
            "note: the line is skipped, because it repeats the names of the columns (line 6)",
            "note: the unknown column \"remark\" is ignored; --column 'remark=tags.NAME' would import it (line 2)",
        ];
        assert_eq!(notes, expected);
    }

    #[test]
    fn a_bad_row_is_named_by_its_line() {
        for (text, expected) in [
            ("id,key\na,b\n\n,b\n", "line 4: the device ID is empty"),
            ("id,key,qty\na,b,1\nTotal,,1\n", "line 3: \"Total\" has no primary key"),
            ("id,secondaryKey,importMode\na,b,create\n", "line 2: \"a\" has no primary key"),
            ("id,key\na,b,c\n", "line 2: the row has more cells"),
            ("id,remark\na,\"open\nb,x\n", "line 2: a quote is not closed"),
            ("id;key\n8,67543E+14;\n", "line 2: a spreadsheet has rounded"),
            ("id,key,thumbprint\na,b,c\n", "line 2: the row has both"),
            ("\nID,Device ID\n1,a\n", "line 2: the columns \"ID\" and \"Device ID\""),
            ("id,Symmetric Key\na,b\n", "line 1: the column \"Symmetric Key\" is unknown"),
            ("id,key\n8.67543e+14,\n", "line 2: a spreadsheet has rounded"),
            ("id,authenticationType,Symmetric Key\na,sas,b\n", "--column 'Symmetric Key=FIELD'"),
            ("id,key,Key 2\na,b,c\n", "the column \"Key 2\" is unknown"),
            ("id,Active\na,no\n", "the column \"Active\" is unknown"),
            ("id,Zustand\na,Disabled\n", "the column \"Zustand\" is unknown"),
            ("id,\na,AAECAwQFBgcICQoLDA0ODw==\n", "column 2 has no name"),
            ("id,tag.site\na,b\n", "the twin's columns are"),
            ("id,tags.a,tags.a.b\na,b,c\n", "set the same field"),
            ("id;desired.t:number\na;1.000\n", "line 2: properties.desired.t is \"1.000\", whose dot"),
            ("id;desired.t:number\na;1,5\n", "line 2: properties.desired.t must be a number"),
            ("id,status,importMode\na,disabled,updateTwin\n", "line 2: the mode updateTwin"),
            ("PK\u{3}\u{4}", "save the list as CSV"),
            ("serial,key\na,b\n", "a column named deviceId"),
        ] {
            let error = converted(text.as_bytes()).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }
}
