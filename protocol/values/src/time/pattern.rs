//! .NET's date and time patterns, such as `yyyy-MM-dd`, in the `en-US` locale.

/// The names of the months.
pub const MONTHS: [&str; 12] = [
    "January",
    "February",
    "March",
    "April",
    "May",
    "June",
    "July",
    "August",
    "September",
    "October",
    "November",
    "December",
];

/// The names of the weekdays, from Sunday.
pub const DAYS: [&str; 7] = ["Sunday", "Monday", "Tuesday", "Wednesday", "Thursday", "Friday", "Saturday"];

/// A part of a pattern.
pub enum Token<'a> {
    /// A letter that stands for a field, and how often it is repeated.
    Field(char, usize),
    /// Text that stands for itself.
    Literal(&'a str),
}

/// Splits a pattern into its parts.
pub fn tokens(mut rest: &str) -> impl Iterator<Item = Token<'_>> {
    std::iter::from_fn(move || {
        let first = rest.chars().next()?;
        let (start, after) = rest.split_at(first.len_utf8());
        let (literal, after) = match first {
            'y' | 'M' | 'd' | 'H' | 'h' | 'm' | 's' | 'f' | 'F' | 't' | 'K' | 'z' | 'g' => {
                let length = rest.len();
                rest = rest.trim_start_matches(first);
                return Some(Token::Field(first, length - rest.len()));
            }
            '\'' | '"' => after.split_once(first).unwrap_or((after, "")),
            '\\' => after.split_at(after.chars().next().map_or(0, char::len_utf8)),
            '%' => ("", after),
            _ => (start, after),
        };
        rest = after;
        Some(Token::Literal(literal))
    })
}
