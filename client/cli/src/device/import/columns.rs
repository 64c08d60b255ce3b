//! Finds the field of `devices.txt` for each column of a CSV file, from its header or from `--column`.
//!
//! Invariant: a column that resembles a credential, a status or a part of the twin is ignored only if `--column` says so.

use fleetline_iothub::access_fields::{is_same_name, name_suggests_access, value_suggests_access};
use fleetline_saved::escape;
use fleetline_values::{parse_bool, parse_float, parse_integer};
use serde_json::Value;

use crate::csv_table::{self, Row, Table};

pub(super) const THUMBPRINTS: &str = "x509Thumbprint";

/// The names of each column, and its field in `devices.txt`.
const COLUMNS: [(&[&str], &[&str]); 11] = [
    (&["deviceId", "id"], &["id"]),
    (&["moduleId"], &["moduleId"]),
    (&["primaryKey", "key"], &["authentication", "symmetricKey", "primaryKey"]),
    (&["secondaryKey"], &["authentication", "symmetricKey", "secondaryKey"]),
    (&["primaryThumbprint", "thumbprint"], &["authentication", THUMBPRINTS, "primaryThumbprint"]),
    (&["secondaryThumbprint"], &["authentication", THUMBPRINTS, "secondaryThumbprint"]),
    (&["authenticationType"], &["authentication", "type"]),
    (&["status"], &["status"]),
    (&["statusReason"], &["statusReason"]),
    (&["modelId"], &["modelId"]),
    (&["importMode"], &["importMode"]),
];
/// The prefixes of columns for the twin, and their fields.
const TWIN_PARTS: [(&str, &[&str]); 3] = [
    ("tags.", &["tags"]),
    ("desired.", &["properties", "desired"]),
    ("properties.desired.", &["properties", "desired"]),
];
/// An unknown column that starts with such a word was meant for the twin.
const TWIN_WORDS: [&str; 5] = ["tag", "tags", "desired", "reported", "properties"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Text,
    Number,
    /// A number in a file with semicolons. Spreadsheets save such files in countries where a dot separates thousands.
    RegionalNumber,
    Boolean,
}

/// Whether the dot of a number such as `1.000` could separate thousands.
fn may_be_grouped(cell: &str) -> bool {
    cell.trim_start_matches(['-', '+']).split_once('.').is_some_and(|(first, rest)| {
        (1..=3).contains(&first.len())
            && !first.starts_with('0')
            && rest.len() == 3
            && first.bytes().chain(rest.bytes()).all(|byte| byte.is_ascii_digit())
    })
}

/// Where the cells of a column go.
#[derive(Clone, Debug)]
pub(super) struct Field {
    pub(super) path: Vec<String>,
    kind: Kind,
}

impl Field {
    fn named(name: &str) -> Option<Field> {
        let field = |start: &[&str], rest: Vec<&str>, kind| {
            let path = start.iter().copied().chain(rest).map(str::to_owned).collect();
            Some(Field { path, kind })
        };
        for (prefix, start) in TWIN_PARTS {
            if let Some((given, rest)) = name.split_at_checked(prefix.len())
                && given.eq_ignore_ascii_case(prefix)
            {
                let (rest, kind) = match rest.rsplit_once(':') {
                    Some((rest, kind)) if kind.eq_ignore_ascii_case("number") => (rest, Kind::Number),
                    Some((rest, kind)) if kind.eq_ignore_ascii_case("boolean") => (rest, Kind::Boolean),
                    _ => (rest, Kind::Text),
                };
                let names: Vec<&str> = rest.split('.').map(str::trim).collect();
                return if names.contains(&"") { None } else { field(start, names, kind) };
            }
        }
        let (_, path) =
            COLUMNS.iter().find(|(names, _)| names.iter().any(|known| is_same_name(known, name)))?;
        field(path, Vec::new(), Kind::Text)
    }

    fn is_id(&self) -> bool {
        self.path == ["id"]
    }

    /// The value of a cell that isn't empty.
    pub(super) fn value(&self, cell: &str) -> Result<Value, String> {
        let invalid = |expected: &str| {
            format!("{} must be {expected}, but is {cell:?}", escape::line(&self.path.join(".")))
        };
        match self.kind {
            Kind::Text => Ok(cell.into()),
            Kind::Boolean => parse_bool(cell).map(Value::from).map_err(|_| invalid("true or false")),
            Kind::RegionalNumber if may_be_grouped(cell) => Err(format!(
                "{} is {cell:?}, whose dot can separate thousands in a file with semicolons: write {} or {cell}0",
                escape::line(&self.path.join(".")),
                cell.replace('.', "")
            )),
            Kind::Number | Kind::RegionalNumber => {
                // A long integer would lose digits as a floating-point number.
                let fraction =
                    || parse_float(cell).filter(|_| cell.contains(['.', 'e', 'E'])).map(Value::from);
                parse_integer(cell)
                    .map(Value::from)
                    .or_else(fraction)
                    .ok_or_else(|| invalid("a number like -18.5"))
            }
        }
    }
}

/// One `--column`. Without a field, the column is ignored.
#[derive(Clone, Debug)]
pub(super) struct Mapping {
    header: String,
    field: Option<Field>,
}

impl Mapping {
    /// Parses `HEADER=FIELD`.
    pub(super) fn parse(text: &str) -> Result<Mapping, String> {
        let (header, name) = text
            .rsplit_once('=')
            .filter(|(header, _)| !header.trim().is_empty())
            .ok_or("write HEADER=FIELD, such as 'Serial number=deviceId'")?;
        let field = Field::named(name.trim());
        if field.is_none() && !name.trim().is_empty() {
            let names = COLUMNS.map(|(names, _)| names[0]).join(", ");
            return Err(format!(
                "{name:?} is not a field: write HEADER=FIELD with {names}, tags.NAME or desired.NAME"
            ));
        }
        Ok(Mapping { header: header.trim().to_owned(), field })
    }

    fn matches(&self, header: &str) -> bool {
        csv_table::column(&self.header) == csv_table::column(header)
    }
}

/// Finds the header, which is the first line with a column for the device ID.
pub(super) fn read_table(text: &str, mappings: &[Mapping]) -> Result<Table, String> {
    if let Some(id) = mappings.iter().find(|mapping| mapping.field.as_ref().is_some_and(Field::is_id)) {
        return csv_table::read(text, |name| id.matches(name))
            .ok_or_else(|| format!("no line has the column {:?} that --column names", id.header));
    }
    // A title above the header can have a cell `ID`.
    let table = ["deviceid", "id"]
        .into_iter()
        .find_map(|id| csv_table::read(text, |name| name.replace('_', "") == id));
    table.ok_or_else(|| {
        "each line must be one JSON object, or the file must be CSV with a column named deviceId\n\
         hint: if that column has another name, add --column 'HEADER=deviceId'"
            .to_owned()
    })
}

/// The field of each column, or `None` if the column is ignored. `note` gets a text for each column that nobody has asked to ignore.
pub(super) fn fields(
    table: &Table,
    mappings: &[Mapping],
    mut note: impl FnMut(String),
) -> Result<Vec<Option<Field>>, String> {
    for (index, mapping) in mappings.iter().enumerate() {
        if !table.header.iter().any(|name| mapping.matches(name)) {
            return Err(format!(
                "--column names {:?}, but the columns are {:?}",
                mapping.header, table.header
            ));
        }
        if mappings[..index].iter().any(|earlier| earlier.matches(&mapping.header)) {
            return Err(format!("--column names {:?} twice", mapping.header));
        }
    }
    let mut fields: Vec<Option<Field>> = Vec::new();
    for (index, name) in table.header.iter().enumerate() {
        let mapping = mappings.iter().find(|mapping| mapping.matches(name));
        let mut field = mapping.map_or_else(|| Field::named(name), |mapping| mapping.field.clone());
        if let Some(field) =
            field.as_mut().filter(|field| field.kind == Kind::Number && table.delimiter == b';')
        {
            field.kind = Kind::RegionalNumber;
        }
        if let Some(Field { path, .. }) = &field {
            let overlaps =
                |earlier: &Field| earlier.path.starts_with(path) || path.starts_with(&earlier.path);
            if let Some(earlier) = fields.iter().position(|earlier| earlier.as_ref().is_some_and(overlaps)) {
                let earlier = &table.header[earlier];
                return Err(format!(
                    "the columns {earlier:?} and {name:?} set the same field\nhint: rename one, or ignore it with {}",
                    flag(earlier, "")
                ));
            }
        } else if mapping.is_none() {
            let cells = table.rows.iter().filter_map(|(_, row)| match row {
                Row::Cells(cells) => cells.get(index).map(|cell| csv_table::without_formula(cell.trim())),
                _ => None,
            });
            let values: Vec<&str> = cells.filter(|cell| !cell.is_empty()).collect();
            check_ignorable(name, index + 1, &values)?;
            if !name.is_empty() {
                note(format!(
                    "the unknown column {name:?} is ignored; {} would import it",
                    flag(name, "tags.NAME")
                ));
            } else if !values.is_empty() {
                note(format!("column {} is ignored, because it has no name", index + 1));
            }
        }
        fields.push(field);
    }
    if fields.iter().flatten().any(Field::is_id) {
        Ok(fields)
    } else {
        Err("no column has the device ID\nhint: add --column 'HEADER=deviceId'".to_owned())
    }
}

fn flag(header: &str, field: &str) -> String {
    format!("--column '{}={field}'", escape::line(header).replace('\'', "'\\''"))
}

/// `values` are the cells of an unknown column that aren't empty.
fn check_ignorable(name: &str, number: usize, values: &[&str]) -> Result<(), String> {
    let has_access_values = values.iter().any(|value| value_suggests_access(value));
    let first_word = name.split(['.', ':', '/', '_', ' ']).next().unwrap_or_default();
    if values.is_empty() {
        Ok(())
    } else if name.is_empty() && has_access_values {
        Err(format!(
            "column {number} has no name, but resembles a key, a thumbprint or a status: name it, or remove it"
        ))
    } else if TWIN_WORDS.iter().any(|word| first_word.eq_ignore_ascii_case(word)) {
        Err(format!(
            "the column {name:?} is unknown: the twin's columns are tags.NAME and desired.NAME\n\
             hint: add {}, or ignore the column with {}",
            flag(name, "tags.NAME"),
            flag(name, "")
        ))
    } else if has_access_values || name_suggests_access(name) {
        Err(format!(
            "the column {name:?} is unknown, but resembles a key, a thumbprint or a status\n\
             hint: add {} with primaryKey, secondaryKey, thumbprint, status or tags.NAME, or ignore the column with {}",
            flag(name, "FIELD"),
            flag(name, "")
        ))
    } else {
        Ok(())
    }
}
