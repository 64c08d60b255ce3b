//! Reads the users of EMQX's built-in database, in the formats of its own import: CSV with a header, or JSON.
//!
//! ```text
//! user_id,password_hash,salt,is_superuser        or `password` instead of hash and salt
//! ```
//!
//! The files name neither the hash function nor the position of the salt. The function follows from the hash's length, unless
//! the operator names PBKDF2, and the hub tries the salt on both sides.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use fleetline_acl::hash::from_hex;
use fleetline_iothub::access_fields::name_suggests_access;
use serde_json::Value;

use super::report::Report;
use super::source::{File, Secret, User, note_invisible};
use crate::csv_table::{self, column};
use crate::json_input;

/// The columns that can hold the user name, by priority.
const NAMES: [&str; 3] = ["user_id", "username", "clientid"];
const OTHER_COLUMNS: [&str; 4] = ["password", "password_hash", "salt", "is_superuser"];

/// The place of a user, and its values by column.
type Row = (String, BTreeMap<String, String>);

/// The users of a file. `pbkdf2` is `FUNCTION:ITERATIONS`.
pub(super) fn read(file: &File, pbkdf2: Option<&str>, report: &mut Report) -> Vec<User> {
    let is_json = file.text.trim_start().starts_with(['[', '{']);
    let rows = if is_json { json_rows(file) } else { csv_rows(file, report) };
    let mut users = Vec::new();
    for row in rows.map_err(|cause| report.error(&file.name, cause)).unwrap_or_default() {
        let found = user(file, &row, pbkdf2, report);
        users.extend(found.map_err(|cause| report.error(&row.0, cause)).ok());
    }
    users
}

fn is_known(column: &str) -> bool {
    NAMES.contains(&column) || OTHER_COLUMNS.contains(&column)
}

fn json_rows(file: &File) -> Result<Vec<Row>, String> {
    let json = json_input::json(&file.text)?;
    let entries = json.get("data").unwrap_or(&json).as_array().ok_or("the users have to be a list: [ … ]")?;
    let row = |(entry, number): (&Value, usize)| {
        let fields = entry.as_object().ok_or_else(|| format!("entry {number} is not an object"))?;
        let fields = fields.iter().filter(|(_, value)| !value.is_null());
        // `1.10` would become `1.1`.
        let has_no_text = |value: &Value| value.is_f64() || value.is_array() || value.is_object();
        if let Some((name, _)) =
            fields.clone().find(|(name, value)| is_known(&column(name)) && has_no_text(value))
        {
            return Err(format!("entry {number}: {name} is not a string: put quotes around its value"));
        }
        let text = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        let values = fields.map(|(name, value)| (column(name), text(value))).collect();
        Ok((format!("{}, entry {number}", file.name), values))
    };
    entries.iter().zip(1..).map(row).collect()
}

fn csv_rows(file: &File, report: &mut Report) -> Result<Vec<Row>, String> {
    let table = csv_table::read(&file.text, |name| NAMES.contains(&name))
        .ok_or("a line has to name the columns: user_id,password_hash,salt,is_superuser")?;
    let columns: Vec<String> = table.header.iter().map(|name| column(name)).collect();
    if let Some((_, twice)) =
        columns.iter().enumerate().find(|(at, name)| !name.is_empty() && columns[..*at].contains(name))
    {
        return Err(format!("there are two columns {twice}"));
    }
    let mut rows = Vec::new();
    for (line, row) in table.rows {
        let place = file.line(line);
        match row {
            csv_table::Row::Cells(cells) => {
                let cells = cells.iter().map(|cell| csv_table::without_formula(cell).to_owned());
                let values: BTreeMap<String, String> = columns.iter().cloned().zip(cells).collect();
                let rounded = values
                    .iter()
                    .find(|(name, cell)| is_known(name) && csv_table::is_rounded_number(cell.trim()));
                if let Some((name, _)) = rounded {
                    report.error(
                        &place,
                        format!("a spreadsheet has rounded the {name}: format that column as text"),
                    );
                }
                rows.push((place, values));
            }
            csv_table::Row::Skipped(note) => report.note(&place, note),
            csv_table::Row::Broken(cause) => report.error(&place, cause),
        }
    }
    Ok(rows)
}

fn user(
    file: &File,
    (place, values): &Row,
    pbkdf2: Option<&str>,
    report: &mut Report,
) -> Result<User, String> {
    let value = |column: &str| values.get(column).map(String::as_str).filter(|value| !value.is_empty());
    let named = NAMES.into_iter().find_map(|column| Some((column, value(column)?.trim())));
    let (name_column, name) = named.ok_or("user_id is empty or missing")?;
    if name_column == "clientid" {
        report.note(
            &file.name,
            "the client IDs become user names: each client has to send its ID as its user name",
        );
    }
    if value(name_column) != Some(name) {
        report.note(place, format!("the blanks around the name {name} are removed"));
    }
    let is_used = |column: &str| column == name_column || OTHER_COLUMNS.contains(&column);
    for column in values.keys().filter(|column| !is_used(column) && value(column).is_some()) {
        if name_suggests_access(column) {
            return Err(format!(
                "the column {column:?} is unknown, but resembles a credential or a status: name it password, password_hash \
                 or salt, or remove it. Leave out the users who must not log in"
            ));
        }
        report.note(&file.name, format!("the column {column:?} is ignored"));
    }
    let is_superuser = match value("is_superuser").unwrap_or_default().trim() {
        "" => false,
        text => fleetline_values::parse_bool(text).map_err(|error| format!("is_superuser: {error}"))?,
    };
    let secret = match (value("password_hash"), value("password")) {
        (Some(hash), password) => {
            if password.is_some() {
                report.note(
                    place,
                    format!("the password of {name} is ignored, because it has a password_hash"),
                );
            }
            if pbkdf2.is_none() {
                let text = "the hashes are taken for SHA-256 or SHA-512, by their length. The file doesn't show whether \
                            EMQX used PBKDF2; if it did, nobody can log in until you import with --emqx-pbkdf2";
                report.note(&file.name, text);
            }
            let hash = stored_hash(hash.trim(), value("salt").unwrap_or_default(), pbkdf2);
            Secret::Hash(hash.map_err(|cause| format!("the password of {name} can't be imported: {cause}"))?)
        }
        (None, Some(password)) => Secret::Password(password.to_owned()),
        (None, None) => return Err(format!("{name} has neither password_hash nor password")),
    };
    for column in ["password", "salt"] {
        let text = value(column).unwrap_or_default();
        if text != text.trim() {
            report.note(place, format!("the {column} of {name} starts or ends with a blank, which is kept"));
        }
        note_invisible(place, &format!("the {column} of {name}"), text.trim(), report);
    }
    Ok(User { is_superuser, ..User::new(place, name, secret) })
}

/// EMQX's hash and salt in a format of the hub.
fn stored_hash(hex: &str, salt: &str, pbkdf2: Option<&str>) -> Result<String, String> {
    let salt = STANDARD.encode(salt);
    match (from_hex(hex), pbkdf2) {
        (Some(hash), Some(pbkdf2)) => {
            let (function, rounds) = pbkdf2.split_once(':').ok_or("write --emqx-pbkdf2 like sha256:4096")?;
            Ok(format!("PBKDF2${function}${rounds}${salt}${}", STANDARD.encode(hash)))
        }
        (Some(hash), None) if matches!(hash.len(), 32 | 64) => {
            Ok(format!("$emqx$sha{}${salt}${}", hash.len() * 8, hex.to_ascii_lowercase()))
        }
        _ => {
            Err("it is not hashed with SHA-256, SHA-512 or PBKDF2. Give the password in a column `password`"
                .to_owned())
        }
    }
}
