//! The grammar of expressions, which workflows and ARM templates share.
//!
//! ```text
//! expression = (literal | name "(" [expression {"," expression}] ")") {["?"] ("." name | "[" expression "]")}
//! literal    = 'text, with '' for a quote' | integer | float | true | false | null
//! ```
//!
//! An unknown function is not a syntax error; `template` reports it.

use crate::error::{Error, Result, quoted};
use crate::functions::{self, Function};
use crate::value::{DEPTH_MAX, Value};

/// A literal or a call, and the accesses that follow it.
#[derive(Clone, Debug)]
pub struct Expression {
    pub operand: Operand,
    pub accesses: Vec<Access>,
    /// Where it starts, in characters from 1.
    pub column: usize,
}

/// The start of an expression.
#[derive(Clone, Debug)]
pub enum Operand {
    Literal(Value),
    Call(Call),
}

/// A function call.
#[derive(Clone, Debug)]
pub struct Call {
    pub name: String,
    pub arguments: Vec<Expression>,
    pub(crate) function: Option<&'static Function>,
}

/// `.name` or `[key]`.
#[derive(Clone, Debug)]
pub struct Access {
    pub key: Expression,
    /// Whether `?` precedes it.
    pub optional: bool,
}

/// The meaning of a string in a definition.
#[derive(Clone, Debug)]
pub enum Text {
    /// `@expression`, which keeps its type. A string without expressions is a literal.
    Whole(Expression),
    /// `a @{expression} b`: the parts are converted to text and joined.
    Interpolated(Vec<Expression>),
}

impl Expression {
    fn literal(value: impl Into<Value>, column: usize) -> Self {
        Self { operand: Operand::Literal(value.into()), accesses: Vec::new(), column }
    }

    /// The value, if the expression is just a literal.
    pub fn as_literal(&self) -> Option<&Value> {
        match &self.operand {
            Operand::Literal(value) if self.accesses.is_empty() => Some(value),
            _ => None,
        }
    }

    /// Visits every call, with the expression that it starts.
    pub(crate) fn visit_calls(&self, visit: &mut dyn FnMut(&Expression, &Call)) {
        if let Operand::Call(call) = &self.operand {
            visit(self, call);
            call.arguments.iter().for_each(|argument| argument.visit_calls(visit));
        }
        self.accesses.iter().for_each(|access| access.key.visit_calls(visit));
    }
}

impl Text {
    pub(crate) fn visit_calls(&self, visit: &mut dyn FnMut(&Expression, &Call)) {
        match self {
            Self::Whole(expression) => expression.visit_calls(visit),
            Self::Interpolated(parts) => parts.iter().for_each(|part| part.visit_calls(visit)),
        }
    }
}

/// Parses the expression that follows an opening `@` or `[`. Columns count that character.
pub fn parse_expression(text: &str) -> Result<Expression> {
    let mut parser = Parser { rest: text, column: 2 };
    let expression = parser.expression(0)?;
    if parser.rest.is_empty() { Ok(expression) } else { Err(parser.expected("the end of the expression")) }
}

/// Parses a string of a definition.
pub fn parse_text(text: &str) -> Result<Text> {
    match text.strip_prefix('@') {
        Some(rest) if rest.starts_with('@') => return Ok(Text::Whole(Expression::literal(rest, 1))),
        Some(rest) if !rest.is_empty() && !rest.starts_with('{') => {
            return parse_expression(rest).map(Text::Whole);
        }
        _ => {}
    }
    let mut parser = Parser { rest: text, column: 1 };
    let mut parts = Vec::new();
    let mut literal = String::new();
    while let Some(start) = parser.rest.find("@{") {
        literal.push_str(parser.take(start));
        parser.take(2);
        if literal.ends_with('@') {
            literal.push('{');
            continue;
        }
        if !literal.is_empty() {
            parts.push(Expression::literal(std::mem::take(&mut literal), parser.column));
        }
        parts.push(parser.expression(0)?);
        parser.require('}', "'}'")?;
    }
    let last = Expression::literal(literal + parser.rest, parser.column);
    if parts.is_empty() {
        return Ok(Text::Whole(last));
    }
    parts.push(last);
    Ok(Text::Interpolated(parts))
}

struct Parser<'a> {
    rest: &'a str,
    column: usize,
}

impl<'a> Parser<'a> {
    fn take(&mut self, bytes: usize) -> &'a str {
        let (taken, rest) = self.rest.split_at(bytes);
        self.rest = rest;
        self.column += taken.chars().count();
        taken
    }

    fn take_while(&mut self, wanted: impl Fn(char) -> bool) -> &'a str {
        self.take(self.rest.find(|c| !wanted(c)).unwrap_or(self.rest.len()))
    }

    /// Skips white space, and then `token` if it is next.
    fn eat(&mut self, token: char) -> bool {
        self.take_while(char::is_whitespace);
        let found = self.rest.starts_with(token);
        if found {
            self.take(1);
        }
        found
    }

    fn require(&mut self, token: char, description: &str) -> Result<()> {
        if self.eat(token) { Ok(()) } else { Err(self.expected(description)) }
    }

    fn expected(&self, what: &str) -> Error {
        let found = match self.rest.chars().next() {
            None => "the end of the text".to_owned(),
            Some(c @ ('"' | '‘' | '’' | '“' | '”')) => {
                format!("{c}; strings are written in straight single quotes")
            }
            Some(c @ ('+' | '*' | '/' | '<' | '>' | '=' | '&' | '|' | '!')) => {
                format!("{c:?}; there are no operators, only functions such as add() and greater()")
            }
            Some(c) => format!("{c:?}"),
        };
        Error::new(format!("expected {what}, but found {found}")).at(self.column)
    }

    fn name(&mut self, description: &str) -> Result<&'a str> {
        self.take_while(char::is_whitespace);
        let name = self.take_while(|c| c.is_alphanumeric() || "_$-#".contains(c));
        if name.is_empty() { Err(self.expected(description)) } else { Ok(name) }
    }

    /// Reads an expression and the white space around it.
    fn expression(&mut self, depth: usize) -> Result<Expression> {
        self.take_while(char::is_whitespace);
        let column = self.column;
        if depth > DEPTH_MAX {
            return Err(
                Error::new(format!("the expression is nested more than {DEPTH_MAX} levels deep")).at(column)
            );
        }
        let operand = match self.rest.chars().next() {
            Some('\'') => self.string().map(Operand::Literal),
            Some('0'..='9' | '+' | '-' | '.') => self.number().map(Operand::Literal),
            _ => self.call_or_keyword(depth),
        };
        let operand = operand.map_err(|error| error.at(column))?;
        let mut accesses = Vec::new();
        loop {
            let optional = self.eat('?');
            let dot = self.eat('.');
            let key = if self.eat('[') {
                let key = self.expression(depth + 1)?;
                self.require(']', "']'")?;
                key
            } else if dot {
                let column = self.column;
                Expression::literal(self.name("a property name")?, column)
            } else if optional {
                return Err(self.expected("'.' or '[' after '?'"));
            } else {
                return Ok(Expression { operand, accesses, column });
            };
            accesses.push(Access { key, optional });
        }
    }

    fn string(&mut self) -> Result<Value> {
        let mut text = String::new();
        loop {
            self.take(1);
            text.push_str(self.take(self.rest.find('\'').ok_or("the string has no closing quote")?));
            self.take(1);
            if !self.rest.starts_with('\'') {
                return Ok(text.into());
            }
            text.push('\'');
        }
    }

    fn number(&mut self) -> Result<Value> {
        let text = self.take_while(|c| c.is_ascii_digit() || "+-.eE".contains(c));
        let number = if text.contains(['.', 'e', 'E']) {
            text.parse().ok().filter(|number: &f64| number.is_finite()).map(Value::Float)
        } else {
            text.parse().ok().map(Value::Int)
        };
        number.ok_or_else(|| format!("{} is not a 64-bit number", quoted(text)).into())
    }

    fn call_or_keyword(&mut self, depth: usize) -> Result<Operand> {
        let name = self.name("a value or a function call")?;
        if !self.eat('(') {
            return match name.to_ascii_lowercase().as_str() {
                "true" => Ok(Operand::Literal(true.into())),
                "false" => Ok(Operand::Literal(false.into())),
                "null" => Ok(Operand::Literal(Value::Null)),
                _ => Err(self.expected(&format!("'(' after {}", quoted(name)))),
            };
        }
        let mut arguments = Vec::new();
        while !self.eat(')') {
            if !arguments.is_empty() {
                self.require(',', "',' or ')'")?;
            }
            arguments.push(self.expression(depth + 1)?);
        }
        Ok(Operand::Call(Call { name: name.to_owned(), arguments, function: functions::find(name) }))
    }
}
