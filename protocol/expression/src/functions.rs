//! The catalog of functions, and what their implementations share: typed arguments and the accounting of their cost.

mod collections;
mod conversions;
mod dates;
mod numbers;
mod run_data;
mod text;

use std::cmp::Ordering;
use std::ops::RangeInclusive;

use crate::budget::{BYTES_MAX, Budget};
use crate::context::{Context, Source};
use crate::error::{Error, Result, quoted, suggestion};
use crate::value::{Object, Value};

/// No limit on the number of arguments.
const MANY: usize = usize::MAX;

/// Functions of Logic Apps that are not implemented.
const UNAVAILABLE: [&str; 4] = ["xml", "xpath", "multipartBody", "triggerMultipartBody"];

static LOGIC: &[Function] = &[
    Function::of_kind("if", 3..=3, Kind::If),
    Function::of_kind("and", 1..=MANY, Kind::StopAt(false)),
    Function::of_kind("or", 1..=MANY, Kind::StopAt(true)),
    Function::of_kind("coalesce", 1..=MANY, Kind::Coalesce),
    Function::new("not", 1..=1, |a| Ok((!a.typed(0, "a boolean", Value::as_bool)?).into())),
    Function::new("equals", 2..=2, |a| Ok(a.values[0].equals(&a.values[1]).into())),
    Function::new("strongEquals", 2..=2, |a| Ok(a.values[0].same_content(&a.values[1]).into())),
    Function::new("greater", 2..=2, |a| compare(a, Ordering::is_gt)),
    Function::new("greaterOrEquals", 2..=2, |a| compare(a, Ordering::is_ge)),
    Function::new("less", 2..=2, |a| compare(a, Ordering::is_lt)),
    Function::new("lessOrEquals", 2..=2, |a| compare(a, Ordering::is_le)),
];

fn compare(a: &Arguments<'_>, wanted: fn(Ordering) -> bool) -> Result<Value> {
    let (left, right) = (&a.values[0], &a.values[1]);
    let order = left.compare(right).ok_or_else(|| {
        a.error(format!(
            "compares two numbers or two strings, but got {} and {}",
            left.type_name(),
            right.type_name()
        ))
    })?;
    Ok(wanted(order).into())
}

fn all() -> impl Iterator<Item = &'static Function> {
    [
        run_data::FUNCTIONS,
        LOGIC,
        text::FUNCTIONS,
        collections::FUNCTIONS,
        numbers::FUNCTIONS,
        conversions::FUNCTIONS,
        dates::FUNCTIONS,
    ]
    .into_iter()
    .flatten()
}

/// The names of all functions.
pub fn function_names() -> impl Iterator<Item = &'static str> {
    all().map(|function| function.name)
}

pub(crate) fn find(name: &str) -> Option<&'static Function> {
    all().find(|function| function.name.eq_ignore_ascii_case(name))
}

/// The error for a name that [`find`] doesn't know.
pub(crate) fn unknown(name: &str) -> Error {
    if UNAVAILABLE.iter().any(|known| known.eq_ignore_ascii_case(name)) {
        return format!("{name}() is not supported; do this work in a function, and call that function")
            .into();
    }
    format!("there is no function {}{}", name.escape_debug(), suggestion(name, function_names())).into()
}

#[derive(Debug)]
pub(crate) struct Function {
    pub name: &'static str,
    pub kind: Kind,
    /// The number of arguments. It is checked before the call, so an implementation can index the required ones.
    count: RangeInclusive<usize>,
    /// The index of the argument that names a locale.
    locale: Option<usize>,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Kind {
    If,
    /// `and` and `or`: the first argument with this value decides.
    StopAt(bool),
    Coalesce,
    /// All arguments are evaluated first.
    Eager(Body),
}

type Implementation = fn(&mut Arguments<'_>) -> Result<Value>;

#[derive(Clone, Copy, Debug)]
pub(crate) enum Body {
    /// Is charged for reading all of its arguments, and for its result.
    Linear(Implementation),
    /// Takes constant time, or charges the budget itself.
    Constant(Implementation),
    /// Reads from the context, and selects a part of the value.
    Read(Source, fn(Value, &mut Arguments<'_>) -> Result<Value>),
}

impl Function {
    const fn of_kind(name: &'static str, count: RangeInclusive<usize>, kind: Kind) -> Self {
        Self { name, kind, count, locale: None }
    }

    const fn new(name: &'static str, count: RangeInclusive<usize>, body: Implementation) -> Self {
        Self::of_kind(name, count, Kind::Eager(Body::Linear(body)))
    }

    const fn constant_time(name: &'static str, count: RangeInclusive<usize>, body: Implementation) -> Self {
        Self::of_kind(name, count, Kind::Eager(Body::Constant(body)))
    }

    const fn locale_at(mut self, index: usize) -> Self {
        self.locale = Some(index);
        self
    }

    pub fn source(&self) -> Option<Source> {
        if let Kind::Eager(Body::Read(source, _)) = self.kind { Some(source) } else { None }
    }

    pub fn check_count(&self, count: usize) -> Result<()> {
        let expected = match (*self.count.start(), *self.count.end()) {
            _ if self.count.contains(&count) => return Ok(()),
            (1, 1) => "1 argument".to_owned(),
            (min, MANY) => format!("{min} or more arguments"),
            (min, max) if min == max => format!("{min} arguments"),
            (min, max) => format!("{min} to {max} arguments"),
        };
        Err(format!("{}() takes {expected}, but got {count}", self.name).into())
    }

    /// Checks the locale, if the function takes one and `argument` knows it.
    pub fn check_locale<'a>(&self, argument: impl FnOnce(usize) -> Option<&'a Value>) -> Result<()> {
        match self.locale.and_then(|index| Some((index, argument(index)?))) {
            None | Some((_, Value::Null)) => Ok(()),
            Some((_, Value::String(name)))
                if ["", "en", "en-US"].iter().any(|known| known.eq_ignore_ascii_case(name)) =>
            {
                Ok(())
            }
            Some((_, Value::String(name))) => {
                Err(format!("{}() supports only the locale en-US, not {}", self.name, quoted(name)).into())
            }
            Some((index, other)) => Err(self.wrong_type(index, "the name of a locale", other)),
        }
    }

    pub fn wrong_type(&self, index: usize, expected: &str, found: &Value) -> Error {
        format!("argument {} of {}() must be {expected}, but is {}", index + 1, self.name, found.type_name())
            .into()
    }
}

/// The evaluated arguments of one call, and its surroundings.
pub(crate) struct Arguments<'a> {
    pub function: &'a Function,
    pub values: &'a [Value],
    pub context: &'a mut dyn Context,
    pub budget: &'a mut Budget,
}

impl<'a> Arguments<'a> {
    pub fn call(&mut self, body: Body) -> Result<Value> {
        self.function.check_locale(|index| self.values.get(index))?;
        match body {
            Body::Constant(implementation) => implementation(self),
            Body::Read(source, select) => {
                self.read_all()?;
                let name = if source.is_named() { self.text(0)? } else { "" };
                select(self.context.read(source, name)?, self)
            }
            Body::Linear(implementation) => {
                self.read_all()?;
                let result = implementation(self)?;
                self.budget.allocate(match &result {
                    Value::String(text) => text.len(),
                    Value::Array(items) => items.len() * size_of::<Value>(),
                    Value::Object(object) => object.len() * size_of::<(String, Value)>(),
                    _ => 0,
                })?;
                Ok(result)
            }
        }
    }

    fn read_all(&mut self) -> Result<()> {
        let mut bytes = 0;
        for value in self.values {
            bytes += self.budget.read(value)?;
            if bytes > BYTES_MAX {
                return Err(self.error(format!("got arguments beyond the limit of {} MiB", BYTES_MAX >> 20)));
            }
        }
        Ok(())
    }

    /// An error whose sentence starts with the function's name.
    fn error(&self, predicate: impl std::fmt::Display) -> Error {
        format!("{}() {predicate}", self.function.name).into()
    }

    fn wrong_type(&self, index: usize, expected: &str) -> Error {
        self.function.wrong_type(index, expected, &self.values[index])
    }

    fn typed<T>(
        &self,
        index: usize,
        expected: &str,
        convert: impl FnOnce(&'a Value) -> Option<T>,
    ) -> Result<T> {
        convert(&self.values[index]).ok_or_else(|| self.wrong_type(index, expected))
    }

    fn text(&self, index: usize) -> Result<&'a str> {
        self.typed(index, "a string", Value::as_str)
    }

    fn integer(&self, index: usize) -> Result<i64> {
        self.typed(index, "an integer", |value| value.as_f64().and_then(|_| value.to_integer()))
    }

    /// An integer that is not negative.
    fn count(&self, index: usize) -> Result<usize> {
        let number = self.integer(index)?;
        usize::try_from(number)
            .map_err(|_| self.error(format!("needs 0 or more as argument {}, but got {number}", index + 1)))
    }

    fn array(&self, index: usize) -> Result<&'a [Value]> {
        self.typed(index, "an array", Value::as_array)
    }

    fn object(&self, index: usize) -> Result<&'a Object> {
        self.typed(index, "an object", Value::as_object)
    }

    /// An argument that may be left out or null.
    fn optional<T>(&self, index: usize, read: impl FnOnce(&Self, usize) -> Result<T>) -> Result<Option<T>> {
        self.values.get(index).filter(|value| !value.is_null()).map(|_| read(self, index)).transpose()
    }
}
