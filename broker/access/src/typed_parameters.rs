//! Looks up the parameters of an HTTP request by name, as typed values. `fleetline_types::query_string` decodes them.
//!
//! A `+` is a plus sign, because IDs, signatures and times contain plus signs that clients don't escape. [`Query::form`] reads it
//! as a space, for parameters that can't contain a plus sign and for protocols that send forms.

use std::str::FromStr;

use fleetline_types::query_string::{self, decode, decode_form};
use thiserror::Error;

/// The most characters of a value that an error quotes.
const QUOTED_CHARS_MAX: usize = 100;

/// The decoded parameters of a query string. Names match in any case, and the first parameter with a name counts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Query(Vec<Parameter>);

#[derive(Clone, Debug, PartialEq, Eq)]
struct Parameter {
    name: String,
    /// `None` for a name without `=`.
    value: Option<String>,
    /// The value with spaces for its unescaped plus signs, if it has any.
    form: Option<String>,
}

/// A parameter has a value of the wrong kind (400).
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("the parameter {name} must be {expected}, but is {value:?}")]
pub struct InvalidParameter {
    name: String,
    expected: &'static str,
    value: String,
}

impl Query {
    /// Parses `a=b&c`. An invalid percent escape is kept as it is.
    pub fn parse(text: &str) -> Query {
        let parameter = |(name, value): (&str, Option<&str>)| Parameter {
            name: decode_form(name).into_owned(),
            value: value.map(|value| decode(value).into_owned()),
            form: value.filter(|value| value.contains('+')).map(|value| decode_form(value).into_owned()),
        };
        Query(query_string::split(text).map(parameter).collect())
    }

    /// A value in which `+` is a plus sign.
    pub fn get(&self, name: &str) -> Option<&str> {
        self.find(name).map(Parameter::text)
    }

    /// A value in which `+` is a space.
    pub fn form(&self, name: &str) -> Option<&str> {
        self.find(name).map(Parameter::form)
    }

    /// A boolean, or `None` if the parameter is absent or empty. A name without `=` is true.
    ///
    /// # Errors
    /// If `fleetline_values::parse_bool` doesn't accept the value.
    pub fn flag(&self, name: &str) -> Result<Option<bool>, InvalidParameter> {
        if self.find(name).is_some_and(|found| found.value.is_none()) {
            return Ok(Some(true));
        }
        self.parsed(name, "true or false", |text| fleetline_values::parse_bool(text).ok())
    }

    /// An integer, or `None` if the parameter is absent or empty.
    ///
    /// # Errors
    /// If the value is not a number of this type.
    pub fn number<T: FromStr>(&self, name: &str) -> Result<Option<T>, InvalidParameter> {
        self.parsed(name, "a whole number in its range", |text| text.trim().parse().ok())
    }

    /// All names and values, in their order. A `+` is a space.
    pub fn to_pairs(&self) -> Vec<(String, String)> {
        self.0.iter().map(|found| (found.name.clone(), found.form().to_owned())).collect()
    }

    fn find(&self, name: &str) -> Option<&Parameter> {
        self.0.iter().find(|found| found.name.eq_ignore_ascii_case(name))
    }

    fn parsed<T>(
        &self,
        name: &str,
        expected: &'static str,
        parse: impl FnOnce(&str) -> Option<T>,
    ) -> Result<Option<T>, InvalidParameter> {
        let Some(text) = self.get(name).filter(|text| !text.is_empty()) else { return Ok(None) };
        parse(text).map(Some).ok_or_else(|| InvalidParameter {
            name: name.to_owned(),
            expected,
            value: text.chars().take(QUOTED_CHARS_MAX).collect(),
        })
    }
}

impl Parameter {
    fn text(&self) -> &str {
        self.value.as_deref().unwrap_or_default()
    }

    fn form(&self) -> &str {
        self.form.as_deref().unwrap_or_else(|| self.text())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_value_of_a_name_in_any_case() {
        let query = Query::parse("api-version=2021-04-12&reject&TOP=%31&&x=a=b+&api-version=2");
        let values = ["API-version", "reject", "top", "x", "none"].map(|name| query.get(name));
        assert_eq!(values, [Some("2021-04-12"), Some(""), Some("1"), Some("a=b+"), None]);
    }

    #[test]
    fn the_reader_decides_what_a_plus_sign_means() {
        let query = Query::parse("a=x+y%2Bz%20&b=%2B");
        assert_eq!([query.form("a"), query.get("a")], [Some("x y+z "), Some("x+y+z ")]);
        assert_eq!([query.form("b"), query.get("b")], [Some("+"), Some("+")]);
    }

    #[test]
    fn escapes_that_are_not_utf8_stay() {
        assert_eq!(Query::parse("name=M%FCller").to_pairs(), [("name".to_owned(), "M%FCller".to_owned())]);
        assert_eq!(Query::parse("a=%41%zz").get("a"), Some("A%zz"));
    }

    #[test]
    fn flags() {
        let flag = |text: &str| Query::parse(text).flag("retain");
        for text in ["retain=true", "retain=True", "retain=1", "retain"] {
            assert_eq!(flag(text), Ok(Some(true)), "{text}");
        }
        assert_eq!([flag("retain=False"), flag("retain="), flag("")], [Ok(Some(false)), Ok(None), Ok(None)]);
        let error = flag("retain=maybe").unwrap_err().to_string();
        assert_eq!(error, "the parameter retain must be true or false, but is \"maybe\"");
    }

    #[test]
    fn numbers() {
        let number = |text: &str| Query::parse(text).number::<u8>("top");
        assert_eq!([number("top=7"), number("top=+7"), number("top=")], [Ok(Some(7)), Ok(Some(7)), Ok(None)]);
        for value in ["ten", "-1", "256"] {
            let error = number(&format!("top={value}")).unwrap_err().to_string();
            assert!(error.contains("top") && error.contains(value), "{error}");
        }
    }
}
