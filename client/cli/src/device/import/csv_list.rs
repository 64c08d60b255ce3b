//! Converts a device list in CSV to the format `devices.txt`. Each row keeps its line number, so the hub's messages fit the CSV file.

use std::fs::File;
use std::io::{BufWriter, Read, Seek, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;

use serde_json::{Value, json};

use super::preview::Preview;
use crate::CliError;
use crate::csv_table::{self, Row, Table, column};
use crate::user_files::{in_file, unreadable};

/// How much of a file is examined to find its format.
const START_BYTES: usize = 4096;
const ID: &[&str] = &["id"];
const TYPE: &[&str] = &["authentication", "type"];
const THUMBPRINTS: &str = "x509Thumbprint";

/// The names of each column, in lower case and without separators, and its field in `devices.txt`.
const COLUMNS: [(&[&str], &[&str]); 11] = [
    (&["deviceid", "id"], ID),
    (&["moduleid"], &["moduleId"]),
    (&["primarykey", "key"], &["authentication", "symmetricKey", "primaryKey"]),
    (&["secondarykey"], &["authentication", "symmetricKey", "secondaryKey"]),
    (&["primarythumbprint", "thumbprint"], &["authentication", THUMBPRINTS, "primaryThumbprint"]),
    (&["secondarythumbprint"], &["authentication", THUMBPRINTS, "secondaryThumbprint"]),
    (&["authenticationtype"], TYPE),
    (&["status"], &["status"]),
    (&["statusreason"], &["statusReason"]),
    (&["modelid"], &["modelId"]),
    (&["importmode"], &["importMode"]),
];

/// The path of a column's field. It is empty if the column is ignored.
type Field<'a> = Vec<&'a str>;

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
pub(super) fn convert(path: &Path, mut file: File, preview: &mut Preview) -> Result<File, CliError> {
    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes).map_err(|error| unreadable(path, error))?;
    let text = fleetline_saved::text(&bytes).map_err(|error| in_file(path, error))?;
    // A title above the header can have a cell `ID`.
    let table = csv_table::read(&text, |name| column(name).replace('_', "") == "deviceid");
    let table = table.or_else(|| csv_table::read(&text, |name| field_of(name) == ID)).ok_or_else(|| {
        in_file(
            path,
            "each line must be one JSON object, or the file must be CSV with a column named deviceId",
        )
    })?;
    let fields = fields(&table, preview)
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
        match device {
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

fn field_of(name: &str) -> Field<'_> {
    if let Some((prefix, tag)) = name.split_once('.')
        && prefix.eq_ignore_ascii_case("tags")
    {
        return vec!["tags", tag];
    }
    let name = column(name).replace('_', "");
    COLUMNS
        .iter()
        .find(|(names, _)| names.contains(&name.as_str()))
        .map_or(Vec::new(), |(_, field)| field.to_vec())
}

fn fields<'a>(table: &'a Table, preview: &mut Preview) -> Result<Vec<Field<'a>>, String> {
    let mut fields = Vec::new();
    for name in &table.header {
        let field = field_of(name);
        if field.is_empty() {
            if !name.is_empty() {
                preview
                    .note_line(table.header_line as u64, format!("the unknown column {name:?} is ignored"));
            }
        } else if let Some(earlier) = fields.iter().position(|earlier| *earlier == field) {
            return Err(format!(
                "the columns {:?} and {name:?} mean the same: rename one",
                table.header[earlier]
            ));
        }
        fields.push(field);
    }
    // Otherwise each device would get a random key, and none could connect.
    let suggests_credential = |name: &&String| {
        ["key", "thumbprint"].iter().any(|word| column(name).contains(word)) && field_of(name).is_empty()
    };
    if !fields.iter().any(|field| field.starts_with(&["authentication"]))
        && let Some(name) = table.header.iter().find(suggests_credential)
    {
        return Err(format!(
            "the column {name:?} is unknown: name it primaryKey or thumbprint, or remove it"
        ));
    }
    Ok(fields)
}

/// A row as a line of `devices.txt`. An empty cell is an omitted field.
fn device(fields: &[Field<'_>], cells: &[String]) -> Result<Value, String> {
    let mut device = json!({});
    for (field, cell) in fields.iter().zip(cells) {
        let cell = csv_table::without_formula(cell.trim());
        if !field.is_empty() && !cell.is_empty() {
            // OpenSSL prints thumbprints with colons.
            let is_thumbprint = field.starts_with(&["authentication", THUMBPRINTS]);
            let value = if is_thumbprint { cell.replace([':', ' '], "") } else { cell.to_owned() };
            *field.iter().fold(&mut device, |object, name| &mut object[*name]) = value.into();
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
            return Err(
                "the row has both a key and a thumbprint: add the column authenticationType".to_owned()
            );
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

#[cfg(test)]
mod tests {
    use super::*;

    /// The converted lines and the notes, or the error.
    fn converted(bytes: &[u8]) -> Result<(Vec<Value>, Vec<String>), String> {
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(bytes).unwrap();
        file.rewind().unwrap();
        assert!(is_csv(&file).unwrap());
        let (path, mut preview) = (Path::new("list.csv"), Preview::default());
        let file = convert(path, file, &mut preview).map_err(|error| error.to_string())?;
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
            json!({"id": "007", "authentication": {"symmetricKey": {"primaryKey": "a2V5"}}, "tags": {"Site": "01"}}),
            json!({"id": "008", "authentication": {"type": "selfSigned", THUMBPRINTS: {"primaryThumbprint": "ABCD"}}}),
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
    fn braces_and_quotes_in_cells() {
        let text = "uuid,id,tags.a,tags.b\n{12AB-34},a, \"x, \"\"y\"\", \"\"\",7\"\n{56},b, \"1,2\"\n";
        let (lines, _) = converted(text.as_bytes()).unwrap();
        assert_eq!(lines[1], json!({"id": "a", "tags": {"a": "x, \"y\", \"", "b": "7\""}}));
        assert_eq!(lines[2], json!({"id": "b", "tags": {"a": "1,2"}}));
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
            "note: the unknown column \"remark\" is ignored (line 2)",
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
            ("serial,key\na,b\n", "a column named deviceId"),
        ] {
            let error = converted(text.as_bytes()).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }
}
