//! From text to words, one at a time.

use serde_json::{Number, Value};

use crate::{QueryError, shown};

/// One word of a query.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Token {
    /// A name or keyword, as it is spelt.
    Word(String),
    /// A quoted string.
    Text(String),
    /// A number without sign.
    Number(Value),
    /// Punctuation, and comparisons of one or two characters.
    Sign(&'static str),
    /// Behind the last word.
    End,
}

/// All signs; those of two characters before their beginnings.
const SIGNS: [&str; 20] =
    ["!=", "<>", "<=", ">=", "=", "<", ">", "(", ")", "[", "]", ",", ".", "*", "-", "+", "/", "%", "{", "}"];

/// The signs that only expressions over messages have.
const MESSAGE_SIGNS: [&str; 2] = ["??", "||"];

/// A cursor over the text.
#[derive(Clone)]
pub(super) struct Lexer<'a> {
    text: &'a str,
    /// Behind the word that was read last.
    at: usize,
    /// Whether the text is about messages. A hyphen that a letter follows then continues a name, as in `$dt-subject`.
    is_message: bool,
}

impl<'a> Lexer<'a> {
    pub fn new(text: &'a str, is_message: bool) -> Lexer<'a> {
        Lexer { text, at: 0, is_message }
    }

    /// Skips a byte order mark at the current position.
    pub fn skip_byte_order_mark(&mut self) {
        self.take_while(|c| c == '\u{feff}');
    }

    /// The next word and where it begins.
    pub fn next(&mut self) -> Result<(Token, usize), QueryError> {
        self.skip_blank()?;
        let start = self.at;
        let Some(first) = self.rest().chars().next() else { return Ok((Token::End, start)) };
        let token = match first {
            '\'' | '"' => Token::Text(self.string(first)?),
            '0'..='9' => Token::Number(self.number()?),
            c if in_word(c) => Token::Word(self.word().to_owned()),
            _ => Token::Sign(self.sign()?),
        };
        Ok((token, start))
    }

    /// Goes back to `start`, where a `[` was read, and reads `[[name]]`. None if it is no such name.
    pub fn quoted_name(&mut self, start: usize) -> Option<Result<String, QueryError>> {
        let inside = self.text.get(start..)?.strip_prefix("[[")?;
        let Some(len) = inside.find("]]") else {
            return Some(Err(QueryError::BadToken { at: start, what: "the name", reason: "does not end" }));
        };
        self.at = start + 2 + len + 2;
        Some(Ok(inside[..len].to_owned()))
    }

    /// Reads the next word as a name, if it begins with a digit and follows without a space.
    pub fn numeric_name(&mut self) -> Option<(Token, usize)> {
        let start = self.at;
        starts_with_digit(self.rest()).then(|| (Token::Word(self.word().to_owned()), start))
    }

    /// Whether a hyphen and a digit follow without a space.
    pub fn is_at_hyphen_and_digit(&self) -> bool {
        self.rest().strip_prefix('-').is_some_and(starts_with_digit)
    }

    /// Reads the rest of a name in which digits can follow a hyphen, such as `-1-left` of `sensor-1-left`.
    pub fn rest_of_name(&mut self) -> &'a str {
        let start = self.at;
        while self.is_at_hyphen_and_digit() {
            self.at += 1;
            self.word();
        }
        &self.text[start..self.at]
    }

    fn rest(&self) -> &'a str {
        &self.text[self.at..]
    }

    fn take_while(&mut self, wanted: impl Fn(char) -> bool) -> &'a str {
        let rest = self.rest();
        let len = rest.find(|c| !wanted(c)).unwrap_or(rest.len());
        self.at += len;
        &rest[..len]
    }

    fn word(&mut self) -> &'a str {
        let start = self.at;
        self.take_while(in_word);
        while self.is_message
            && self.rest().strip_prefix('-').is_some_and(|rest| rest.starts_with(char::is_alphabetic))
        {
            self.at += 1;
            self.take_while(in_word);
        }
        &self.text[start..self.at]
    }

    fn skip_blank(&mut self) -> Result<(), QueryError> {
        loop {
            self.take_while(|c| c.is_ascii_whitespace());
            let Some(comment) = self.rest().strip_prefix("/*") else { return Ok(()) };
            let Some(len) = comment.find("*/") else {
                return Err(self.bad("the comment", "does not end"));
            };
            self.at += 2 + len + 2;
        }
    }

    fn sign(&mut self) -> Result<&'static str, QueryError> {
        let rest = self.rest();
        let extra: &[&'static str] = if self.is_message { &MESSAGE_SIGNS } else { &[] };
        let sign =
            SIGNS.into_iter().chain(extra.iter().copied()).find(|sign| rest.starts_with(sign)).ok_or_else(
                || {
                    // An error's text can't contain a semicolon, which often ends a query.
                    let found = if rest.starts_with(';') {
                        "a semicolon".to_owned()
                    } else {
                        shown(&rest.chars().take(1).collect::<String>())
                    };
                    QueryError::Syntax { at: self.at, expected: "a word of the query language", found }
                },
            )?;
        self.at += sign.len();
        Ok(sign)
    }

    fn number(&mut self) -> Result<Value, QueryError> {
        let start = self.at;
        let mut text = self.take_while(|c| in_word(c) || c == '.');
        // The sign of an exponent belongs to the number.
        let exponent = text.ends_with(['e', 'E']) && !text.contains(['x', 'X']);
        if exponent && self.rest().starts_with(['+', '-']) {
            self.at += 1;
            self.take_while(|c| c.is_ascii_alphanumeric());
            text = &self.text[start..self.at];
        }
        let found = match text.strip_prefix("0x").or(text.strip_prefix("0X")) {
            Some(digits) if digits.bytes().all(|b| b.is_ascii_hexdigit()) => {
                u64::from_str_radix(digits, 16).ok().map(Number::from)
            }
            Some(_) => None,
            None => serde_json::from_str(text).ok(),
        };
        let bad = QueryError::BadToken { at: start, what: "the number", reason: "is malformed or too large" };
        found.map(Value::Number).ok_or(bad)
    }

    /// Escapes are `\'` `\"` `\\` `\uXXXX`. A character beyond 16 bits is two of the last.
    fn string(&mut self, quote: char) -> Result<String, QueryError> {
        let start = self.at;
        let bad = |reason| QueryError::BadToken { at: start, what: "the string", reason };
        self.at += 1;
        let mut units = Vec::new();
        loop {
            units.extend(self.take_while(|c| c != quote && c != '\\').encode_utf16());
            let mut chars = self.rest().chars();
            match (chars.next(), chars.next()) {
                (None, _) | (Some('\\'), None) => return Err(bad("does not end")),
                (Some('\\'), Some(c @ ('\'' | '"' | '\\'))) => {
                    units.push(c as u16);
                    self.at += 2;
                }
                (Some('\\'), Some('u')) => {
                    let digits =
                        self.rest().get(2..6).filter(|hex| hex.bytes().all(|b| b.is_ascii_hexdigit()));
                    let unit = digits.and_then(|hex| u16::from_str_radix(hex, 16).ok());
                    units.push(unit.ok_or_else(|| bad("has an escape without four hexadecimal digits"))?);
                    self.at += 6;
                }
                (Some('\\'), _) => return Err(bad("has an invalid escape")),
                _ => break,
            }
        }
        self.at += 1;
        String::from_utf16(&units).map_err(|_| bad("has an unpaired surrogate escape"))
    }

    fn bad(&self, what: &'static str, reason: &'static str) -> QueryError {
        QueryError::BadToken { at: self.at, what, reason }
    }
}

fn starts_with_digit(text: &str) -> bool {
    text.starts_with(|c: char| c.is_ascii_digit())
}

/// Characters of names and keywords: those of identifiers, `$`, and whatever isn't ASCII.
fn in_word(c: char) -> bool {
    c.is_ascii_alphanumeric()
        || c == '_'
        || c == '$'
        || (!c.is_ascii() && !c.is_control() && !c.is_whitespace())
}

/// Writes `text` as a string constant of the language, with its quotes.
pub fn quote(text: &str) -> String {
    format!("'{}'", text.replace('\\', "\\\\").replace('\'', "\\'"))
}
