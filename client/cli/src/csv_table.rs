//! Reads CSV as people and spreadsheets save it: with any usual separator, and with lines above the header.

/// Spreadsheets separate cells with any of these.
const DELIMITERS: [u8; 4] = *b",;\t|";

/// The header and the rows of a file. Line numbers start at 1.
pub(crate) struct Table {
    /// The cells of the header, without padding.
    pub(crate) header: Vec<String>,
    pub(crate) header_line: usize,
    pub(crate) delimiter: u8,
    /// The rows that aren't empty, each with the number of its first line.
    pub(crate) rows: Vec<(usize, Row)>,
}

pub(crate) enum Row {
    /// There may be fewer cells than columns.
    Cells(Vec<String>),
    /// A title or a repeated header, with a note for the user.
    Skipped(&'static str),
    /// The cells can't be assigned to columns, for this reason.
    Broken(&'static str),
}

/// A column's name in lower case, with `_` between its words.
pub(crate) fn column(name: &str) -> String {
    name.trim().trim_matches(['"', '\u{feff}']).to_lowercase().replace([' ', '-'], "_")
}

/// The text of a cell like `="007"`, which exports write to stop a spreadsheet from dropping the zeros.
pub(crate) fn without_formula(cell: &str) -> &str {
    cell.strip_prefix("=\"").and_then(|rest| rest.strip_suffix('"')).unwrap_or(cell)
}

/// Whether a text looks like `8.67543E+14`.
pub(crate) fn is_rounded_number(text: &str) -> bool {
    (text.contains("E+") || text.contains("e+")) && text.replace(',', ".").parse::<f64>().is_ok()
}

/// The header is the first line with a [`column`] for which `is_required` is true. `None` if there is no such line.
pub(crate) fn read(text: &str, is_required: impl Fn(&str) -> bool) -> Option<Table> {
    let text = text.replace("\r\n", "\n").replace('\r', "\n");
    let mut rows = Vec::new();
    let mut rest = text.as_str();
    for (line, number) in text.split_inclusive('\n').zip(1..) {
        let splits_header =
            |delimiter: &u8| line.split(char::from(*delimiter)).any(|name| is_required(&column(name)));
        if let Some(delimiter) = DELIMITERS.into_iter().find(splits_header) {
            let rest = without_blanks_before_quotes(rest, delimiter.into());
            let mut records = records(&rest, delimiter, number);
            let header = records.next()?.1?;
            // Blanks can be part of a value. They are padding only if the header has them too.
            let is_padded = header
                .iter()
                .chain(line.trim_end_matches('\n').split(char::from(delimiter)))
                .any(|name| name != name.trim());
            rows.extend(records.filter_map(|(line, record)| Some((line, row(record, &header, is_padded)?))));
            let header = header.iter().map(|name| name.trim().to_owned()).collect();
            return Some(Table { header, header_line: number, delimiter, rows });
        }
        if line.contains(char::is_alphanumeric) {
            rows.push((
                number,
                Row::Skipped("the line is skipped, because it comes before the names of the columns"),
            ));
        }
        rest = &rest[line.len()..];
    }
    None
}

/// The reader takes a quote for text unless it is the first character of its cell.
fn without_blanks_before_quotes(text: &str, delimiter: char) -> String {
    let mut out = String::with_capacity(text.len());
    let (mut cell_start, mut is_quoted) = (0, false);
    for c in text.chars() {
        if c == '"' {
            if out[cell_start..].trim_start().is_empty() {
                out.truncate(cell_start);
            }
            is_quoted = !is_quoted && out[cell_start..].chars().next().is_none_or(|first| first == '"');
        }
        out.push(c);
        if !is_quoted && (c == delimiter || c == '\n') {
            cell_start = out.len();
        }
    }
    out
}

/// Each record with the number of its first line. A record is `None` if it has a quote that isn't closed.
fn records(
    text: &str,
    delimiter: u8,
    first_line: usize,
) -> impl Iterator<Item = (usize, Option<csv::StringRecord>)> {
    let mut reader = csv::ReaderBuilder::new()
        .delimiter(delimiter)
        .has_headers(false)
        .flexible(true)
        .from_reader(text.as_bytes());
    std::iter::from_fn(move || {
        let start = reader.position().clone();
        let mut record = csv::StringRecord::new();
        // Reading can't fail, because the text is UTF-8 and rows may have any length.
        reader.read_record(&mut record).unwrap_or(false).then_some(())?;
        // The reader skips empty lines before a record.
        let consumed = text.get(start.byte() as usize..reader.position().byte() as usize)?;
        let source = consumed.trim_start_matches('\n');
        let line = first_line + start.line() as usize - 1 + consumed.len() - source.len();
        let is_open = record.as_slice().contains('\n') && source.matches('"').count() % 2 == 1;
        Some((line, (!is_open).then_some(record)))
    })
}

/// `None` if the row is empty.
fn row(record: Option<csv::StringRecord>, header: &csv::StringRecord, is_padded: bool) -> Option<Row> {
    let Some(record) = record else { return Some(Row::Broken("a quote is not closed")) };
    let has_value = |cell: &str| !cell.trim().is_empty();
    if record.iter().skip(header.len()).any(has_value) {
        Some(Row::Broken(
            "the row has more cells than there are columns: put quotes around a value with a delimiter",
        ))
    } else if record.iter().map(column).eq(header.iter().map(column)) {
        Some(Row::Skipped("the line is skipped, because it repeats the names of the columns"))
    } else {
        let cells = record.iter().map(|cell| if is_padded { cell.trim() } else { cell }.to_owned());
        record.iter().any(has_value).then(|| Row::Cells(cells.collect()))
    }
}
