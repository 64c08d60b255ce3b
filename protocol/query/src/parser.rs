//! A recursive descent parser, with one function for each line of the grammar in `lib.rs`. Recursion passes through
//! [`Parser::nested`], which counts it.
//!
//! The parser has three dialects. The basic dialect is the subset that [`parse_condition`] accepts. It must not
//! grow, because settings that nodes of earlier releases read contain such conditions.

mod each;
mod message;
mod select;

use serde_json::Value;

use crate::conversions::Conversion;
use crate::expr::{Expr, Step};
use crate::fields::canonical;
use crate::functions::Function;
use crate::lexer::{Lexer, Token};
use crate::number::Operator;
use crate::{Comparison, Condition, Literal, NESTING_MAX, Path, QueryError, TEXT_BYTES_MAX, cost, shown};

pub(crate) use select::{Item, Select};

/// Parses a condition in the basic subset of the language. [`Filter::parse`](crate::Filter::parse) accepts the whole
/// language.
pub fn parse_condition(text: &str) -> Result<Condition, QueryError> {
    basic(Parser::new(text, Dialect::Basic)?.condition()?)
}

fn basic(expr: Expr) -> Result<Condition, QueryError> {
    expr.into_condition().ok_or_else(|| QueryError::Unsupported { at: 0, what: "the expression".to_owned() })
}

/// Words that begin no value.
const KEYWORDS: [&str; 11] =
    ["AND", "OR", "NOT", "IN", "NIN", "SELECT", "FROM", "WHERE", "GROUP", "ORDER", "BY"];

const ADDITIVE: [(&str, Operator); 2] = [("+", Operator::Add), ("-", Operator::Subtract)];
const MULTIPLICATIVE: [(&str, Operator); 3] =
    [("*", Operator::Multiply), ("/", Operator::Divide), ("%", Operator::Remainder)];

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Dialect {
    Basic,
    Full,
    /// The full language over messages: names keep their spelling and can contain hyphens, and aggregates are optional.
    Message,
}

/// A function that parses one line of the grammar.
type Rule<'a> = fn(&mut Parser<'a>) -> Result<Expr, QueryError>;

pub(crate) struct Parser<'a> {
    lexer: Lexer<'a>,
    dialect: Dialect,
    /// The word to read next, and where it begins.
    token: Token,
    at: usize,
    nesting: usize,
    /// Every path that has been read, with its byte offset.
    pub(crate) paths: Vec<(Path, usize)>,
    /// The paths of a sum's second reading, in which `sensor-1` is a name.
    pub(crate) alternative_paths: Vec<Path>,
    /// The cost of every function call that has been read, with its byte offset.
    pub(crate) costs: Vec<(usize, usize)>,
    /// Whether a select list over messages can have aggregates.
    allows_aggregates: bool,
    /// Whether `sensor-1` is read as a name, and not as a subtraction.
    joins_numbers: bool,
    /// Whether the current sum has such a hyphen, outside the sums that it contains.
    has_ambiguous_hyphen: bool,
}

impl<'a> Parser<'a> {
    pub(crate) fn new(text: &'a str, dialect: Dialect) -> Result<Parser<'a>, QueryError> {
        if text.len() > TEXT_BYTES_MAX {
            return Err(QueryError::TooLong { found: text.len(), limit: TEXT_BYTES_MAX });
        }
        let mut lexer = Lexer::new(text, dialect == Dialect::Message);
        if dialect != Dialect::Basic {
            lexer.skip_byte_order_mark();
        }
        let (token, at) = lexer.next()?;
        Ok(Parser {
            lexer,
            dialect,
            token,
            at,
            nesting: 0,
            paths: Vec::new(),
            alternative_paths: Vec::new(),
            costs: Vec::new(),
            allows_aggregates: false,
            joins_numbers: false,
            has_ambiguous_hyphen: false,
        })
    }

    /// Parses the whole text as a condition.
    pub(crate) fn condition(&mut self) -> Result<Expr, QueryError> {
        let condition = self.or()?;
        if self.is_word("GROUP") {
            self.extension("GROUP BY")?;
        }
        self.expect(self.token == Token::End, "AND, OR or the end")?;
        Ok(condition)
    }

    /// Takes the word that is next.
    fn advance(&mut self) -> Result<Token, QueryError> {
        let (token, at) = self.lexer.next()?;
        self.at = at;
        Ok(std::mem::replace(&mut self.token, token))
    }

    fn is_word(&self, keyword: &str) -> bool {
        matches!(&self.token, Token::Word(word) if word.eq_ignore_ascii_case(keyword))
    }

    /// Takes the keyword, if it is next.
    fn take_word(&mut self, keyword: &str) -> Result<bool, QueryError> {
        let is = self.is_word(keyword);
        if is {
            self.advance()?;
        }
        Ok(is)
    }

    fn is_sign(&self, sign: &str) -> bool {
        matches!(self.token, Token::Sign(found) if found == sign)
    }

    /// Takes the sign, if it is next.
    fn take_sign(&mut self, sign: &str) -> Result<bool, QueryError> {
        let is = self.is_sign(sign);
        if is {
            self.advance()?;
        }
        Ok(is)
    }

    fn expect(&self, taken: bool, expected: &'static str) -> Result<(), QueryError> {
        if taken { Ok(()) } else { Err(self.unexpected(expected)) }
    }

    fn unexpected(&self, expected: &'static str) -> QueryError {
        let found = match &self.token {
            Token::Word(word) => shown(word),
            Token::Text(_) => "a string".to_owned(),
            Token::Number(_) => "a number".to_owned(),
            Token::Sign(sign) => (*sign).to_owned(),
            Token::End => "the end".to_owned(),
        };
        QueryError::Syntax { at: self.at, expected, found }
    }

    /// Takes a sign that must be next.
    fn require_sign(&mut self, sign: &str, expected: &'static str) -> Result<(), QueryError> {
        let taken = self.take_sign(sign)?;
        self.expect(taken, expected)
    }

    /// Takes a keyword that must be next.
    fn require_word(&mut self, keyword: &str, expected: &'static str) -> Result<(), QueryError> {
        let taken = self.take_word(keyword)?;
        self.expect(taken, expected)
    }

    fn is_basic(&self) -> bool {
        self.dialect == Dialect::Basic
    }

    /// Refuses a feature that begins at the next word, if the dialect is basic.
    fn extension(&self, what: &str) -> Result<(), QueryError> {
        if self.is_basic() {
            Err(QueryError::Unsupported { at: self.at, what: what.to_owned() })
        } else {
            Ok(())
        }
    }

    /// Skips the next word, and parses what it introduces one level deeper.
    fn nested(&mut self, rule: Rule<'a>) -> Result<Expr, QueryError> {
        self.nesting += 1;
        if self.nesting > NESTING_MAX {
            return Err(QueryError::TooDeep { at: self.at, limit: NESTING_MAX });
        }
        self.advance()?;
        let expr = rule(self)?;
        self.nesting -= 1;
        Ok(expr)
    }

    fn or(&mut self) -> Result<Expr, QueryError> {
        let parts = self.joined_by("??", |parser| parser.chain("OR", Self::and, Expr::Or))?;
        Ok(<[Expr; 1]>::try_from(parts).map_or_else(Expr::Coalesce, |[only]| only))
    }

    fn and(&mut self) -> Result<Expr, QueryError> {
        self.chain("AND", Self::not, Expr::And)
    }

    fn chain(&mut self, word: &str, part: Rule<'a>, join: fn(Vec<Expr>) -> Expr) -> Result<Expr, QueryError> {
        let first = part(self)?;
        if !self.is_word(word) {
            return Ok(first);
        }
        let mut parts = vec![first];
        while self.take_word(word)? {
            parts.push(part(self)?);
        }
        Ok(join(parts))
    }

    fn not(&mut self) -> Result<Expr, QueryError> {
        if self.is_word("NOT") {
            return Ok(Expr::Not(Box::new(self.nested(Self::not)?)));
        }
        let left = self.concatenation()?;
        self.test(left)
    }

    /// The comparison or list test that follows `left`, if there is one.
    fn test(&mut self, left: Expr) -> Result<Expr, QueryError> {
        if self.is_basic() && !matches!(left, Expr::Constant(_) | Expr::Field(_)) {
            return Ok(left);
        }
        if let Some(comparison) = self.comparison() {
            self.advance()?;
            return Ok(Expr::Compare(Box::new(left), comparison, Box::new(self.operand()?)));
        }
        let negated = self.is_word("NIN");
        if negated || self.is_word("IN") {
            self.advance()?;
            return Ok(Expr::In { operand: Box::new(left), list: self.list()?, negated });
        }
        Ok(left)
    }

    fn comparison(&self) -> Option<Comparison> {
        let Token::Sign(sign) = self.token else { return None };
        Some(match sign {
            "=" => Comparison::Equal,
            "!=" | "<>" => Comparison::NotEqual,
            "<" => Comparison::Less,
            "<=" => Comparison::LessOrEqual,
            ">" => Comparison::Greater,
            ">=" => Comparison::GreaterOrEqual,
            _ => return None,
        })
    }

    fn list(&mut self) -> Result<Vec<Literal>, QueryError> {
        self.require_sign("[", "[")?;
        let mut list = Vec::new();
        if self.take_sign("]")? {
            return Ok(list);
        }
        loop {
            let at = self.at;
            match self.value(false)? {
                Expr::Constant(literal) => list.push(literal),
                Expr::Field(path) => {
                    return Err(QueryError::Syntax {
                        at,
                        expected: "a constant",
                        found: shown(&path.to_string()),
                    });
                }
                _ => {
                    return Err(QueryError::Syntax {
                        at,
                        expected: "a constant",
                        found: "an expression".into(),
                    });
                }
            }
            if self.take_sign("]")? {
                return Ok(list);
            }
            self.require_sign(",", ", or ]")?;
        }
    }

    /// The right side of a comparison, or an argument. In the basic dialect it is a path or a constant.
    fn operand(&mut self) -> Result<Expr, QueryError> {
        if !self.is_basic() {
            return self.concatenation();
        }
        let value = self.value(false)?;
        if self.operator(&ADDITIVE).or(self.operator(&MULTIPLICATIVE)).is_some() {
            self.extension("arithmetic")?;
        }
        Ok(value)
    }

    fn sum(&mut self) -> Result<Expr, QueryError> {
        if self.dialect == Dialect::Message && !self.joins_numbers {
            self.terms_in_both_readings()
        } else {
            self.terms()
        }
    }

    fn terms(&mut self) -> Result<Expr, QueryError> {
        self.arithmetic(&ADDITIVE, Self::product)
    }

    fn product(&mut self) -> Result<Expr, QueryError> {
        self.arithmetic(&MULTIPLICATIVE, Self::factor)
    }

    fn operator(&self, operators: &[(&str, Operator)]) -> Option<Operator> {
        operators.iter().find(|(sign, _)| self.is_sign(sign)).map(|(_, operator)| *operator)
    }

    fn arithmetic(&mut self, operators: &[(&str, Operator)], part: Rule<'a>) -> Result<Expr, QueryError> {
        let first = part(self)?;
        let mut rest = Vec::new();
        while let Some(operator) = self.operator(operators) {
            self.extension("arithmetic")?;
            self.advance()?;
            rest.push((operator, part(self)?));
        }
        Ok(if rest.is_empty() { first } else { Expr::Arithmetic(Box::new(first), rest) })
    }

    fn factor(&mut self) -> Result<Expr, QueryError> {
        if !self.is_sign("(") {
            return self.value(true);
        }
        let inside = self.nested(Self::or)?;
        self.require_sign(")", "AND, OR or )")?;
        Ok(inside)
    }

    /// A constant, a path, or a function call if `allows_call` is set.
    fn value(&mut self, allows_call: bool) -> Result<Expr, QueryError> {
        let at = self.at;
        match &self.token {
            Token::Word(_) if allows_call && self.is_at_case() => self.case(),
            Token::Word(word) if !is_keyword(word) => {
                let word = self.take_name(word.clone())?;
                if self.is_sign("(") { self.call(&word, at, allows_call) } else { self.named(word, at) }
            }
            Token::Text(text) => self.constant(Value::String(text.clone())),
            Token::Number(number) => self.constant(number.clone()),
            Token::Sign("-") if self.is_basic() => {
                self.advance()?;
                self.negative()
            }
            Token::Sign("-") => self.nested(Self::negative),
            Token::Sign("[") => {
                let name = self.quoted_name("a value")?;
                self.path(name, at)
            }
            Token::Sign("{") if self.dialect == Dialect::Message => {
                self.advance()?;
                let name = self.name()?;
                self.require_sign("}", "}")?;
                self.path(name, at)
            }
            _ => Err(self.unexpected("a value")),
        }
    }

    /// Takes the next word, whose value is `value`.
    fn constant(&mut self, value: Value) -> Result<Expr, QueryError> {
        self.advance()?;
        Ok(Expr::constant(value))
    }

    /// Parses the operand of a minus sign.
    fn negative(&mut self) -> Result<Expr, QueryError> {
        if let Token::Number(number) = &self.token {
            let negated = serde_json::from_str(&format!("-{number}")).unwrap_or_else(|_| number.clone());
            return self.constant(negated);
        }
        self.expect(!self.is_basic(), "a number")?;
        let zero = Box::new(Expr::constant(Value::from(0)));
        Ok(Expr::Arithmetic(zero, vec![(Operator::Subtract, self.factor()?)]))
    }

    /// The arguments of a function whose name has been taken.
    fn call(&mut self, name: &str, at: usize, is_allowed: bool) -> Result<Expr, QueryError> {
        if let Ok(conversion) = name.parse::<Conversion>()
            && is_allowed
            && self.dialect == Dialect::Message
        {
            return self.conversion(conversion, at);
        }
        let known = Function::named(name).filter(|(function, ..)| function.is_basic() || !self.is_basic());
        let Some((function, least, most)) = known.filter(|_| is_allowed) else {
            let is_misplaced = !self.is_basic() && (known.is_some() || select::aggregate(name).is_some());
            let place = if is_misplaced { " in this place" } else { "" };
            return Err(QueryError::Unsupported { at, what: format!("the function {}{place}", shown(name)) });
        };
        let arguments = self.arguments(least, most)?;
        self.costs.push((cost::of_call(function, &arguments), at));
        Ok(Expr::Call(function, arguments))
    }

    /// Takes the parentheses that are next, and the arguments in them.
    fn arguments(&mut self, least: usize, most: usize) -> Result<Vec<Expr>, QueryError> {
        let mut arguments = vec![self.argument()?];
        while arguments.len() < least || (arguments.len() < most && self.is_sign(",")) {
            self.expect(self.is_sign(","), ",")?;
            arguments.push(self.argument()?);
        }
        self.require_sign(")", ")")?;
        Ok(arguments)
    }

    /// Takes the parenthesis or comma that is next, and the argument after it.
    fn argument(&mut self) -> Result<Expr, QueryError> {
        if !self.is_basic() {
            return self.nested(Self::or);
        }
        self.advance()?;
        self.operand()
    }

    /// The constant or path that begins with a word that has been taken.
    fn named(&mut self, word: String, at: usize) -> Result<Expr, QueryError> {
        match word.to_ascii_lowercase().as_str() {
            "undefined" => Ok(Expr::Constant(Literal(None))),
            "null" => Ok(Expr::constant(Value::Null)),
            "true" => Ok(Expr::constant(Value::Bool(true))),
            "false" => Ok(Expr::constant(Value::Bool(false))),
            _ => self.path(word, at),
        }
    }

    /// The path that begins with a name that has been taken.
    fn path(&mut self, first: String, at: usize) -> Result<Expr, QueryError> {
        let mut names = vec![first];
        let mut steps = Vec::new();
        while let Some(step) = self.step()? {
            match step {
                Step::Name(name) if steps.is_empty() => names.push(name),
                step => steps.push(step),
            }
        }
        let path =
            if self.dialect == Dialect::Message { Path(names) } else { canonical(names, !self.is_basic()) };
        self.paths.push((path.clone(), at));
        Ok(if steps.is_empty() { Expr::Field(path) } else { Expr::Element(path, steps) })
    }

    /// `.name`, `['name']` or `[0]`
    fn step(&mut self) -> Result<Option<Step>, QueryError> {
        if self.is_sign(".") {
            self.take_dot()?;
            return Ok(Some(Step::Name(self.name()?)));
        }
        if !self.take_sign("[")? {
            return Ok(None);
        }
        let step = match &self.token {
            Token::Text(name) => Step::Name(name.clone()),
            Token::Number(_) => {
                self.extension("an array index")?;
                Step::Index(self.whole_number()?)
            }
            _ if self.is_basic() => return Err(self.unexpected("a quoted name")),
            _ => return Err(self.unexpected("a quoted name or an index")),
        };
        self.advance()?;
        self.require_sign("]", "]")?;
        Ok(Some(step))
    }

    /// The value of the next word, which is not taken.
    fn whole_number(&self) -> Result<usize, QueryError> {
        let number = if let Token::Number(number) = &self.token { number.as_u64() } else { None };
        number.and_then(|number| number.try_into().ok()).ok_or_else(|| self.unexpected("a whole number"))
    }

    /// A name behind a dot: any word, keywords too, or `[[anything]]`.
    fn name(&mut self) -> Result<String, QueryError> {
        match &self.token {
            Token::Word(word) => self.take_name(word.clone()),
            _ => self.quoted_name("a name"),
        }
    }

    /// `[[anything]]`
    fn quoted_name(&mut self, expected: &'static str) -> Result<String, QueryError> {
        let name = if self.is_sign("[") { self.lexer.quoted_name(self.at) } else { None };
        let name = name.ok_or_else(|| self.unexpected(expected))??;
        self.advance()?;
        Ok(name)
    }
}

fn is_keyword(word: &str) -> bool {
    KEYWORDS.iter().any(|keyword| word.eq_ignore_ascii_case(keyword))
}
