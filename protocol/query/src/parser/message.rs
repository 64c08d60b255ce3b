//! Parses what only expressions over messages have: the operators `??` and `||`, conversions, `CASE`, and names with digits.
//!
//! Invariant: a subtraction such as `n-1` keeps its value, although a name may contain a hyphen.

use std::mem;

use super::{Dialect, Parser, Rule, is_keyword};
use crate::conversions::Conversion;
use crate::expr::{Case, Expr};
use crate::functions::Function;
use crate::lexer::Token;
use crate::{QueryError, cost};

impl<'a> Parser<'a> {
    /// One or more operands with `sign` between them.
    pub(super) fn joined_by(&mut self, sign: &str, part: Rule<'a>) -> Result<Vec<Expr>, QueryError> {
        let mut parts = vec![part(self)?];
        while self.take_sign(sign)? {
            parts.push(part(self)?);
        }
        Ok(parts)
    }

    /// `a || b` is `CONCAT(a, b)`.
    pub(super) fn concatenation(&mut self) -> Result<Expr, QueryError> {
        let at = self.at;
        match <[Expr; 1]>::try_from(self.joined_by("||", Self::sum)?) {
            Ok([only]) => Ok(only),
            Err(parts) => {
                self.costs.push((cost::of_call(Function::Concat, &parts), at));
                Ok(Expr::Call(Function::Concat, parts))
            }
        }
    }

    /// The arguments of a conversion whose name has been taken.
    pub(super) fn conversion(&mut self, conversion: Conversion, at: usize) -> Result<Expr, QueryError> {
        let (least, most) = conversion.arity();
        let arguments = self.arguments(least, most)?;
        if let Some((what, reason)) = conversion.mistake(&arguments) {
            return Err(QueryError::BadToken { at, what, reason });
        }
        self.costs.push((cost::of_conversion(conversion, &arguments), at));
        Ok(Expr::Convert(conversion, arguments))
    }

    /// Whether the next word begins a `CASE` expression. It can also be a property, as in `case = 1` or `case AS name`.
    pub(super) fn is_at_case(&self) -> bool {
        if self.dialect != Dialect::Message || !self.is_word("CASE") {
            return false;
        }
        let mut lexer = self.lexer.clone();
        match lexer.next() {
            Ok((Token::Word(word), _)) => {
                let is_alias = matches!(lexer.next(), Ok((Token::End | Token::Sign(","), _)));
                !is_alias && !is_keyword(&word) && !word.eq_ignore_ascii_case("AS")
            }
            Ok((Token::Text(_) | Token::Number(_) | Token::Sign("(" | "{"), _)) => true,
            _ => false,
        }
    }

    /// Parses from `CASE` to `END`.
    pub(super) fn case(&mut self) -> Result<Expr, QueryError> {
        self.nested(Self::case_body)
    }

    fn case_body(&mut self) -> Result<Expr, QueryError> {
        let subject = if self.is_word("WHEN") { None } else { Some(self.or()?) };
        self.expect(self.is_word("WHEN"), "WHEN")?;
        let mut branches = Vec::new();
        while self.take_word("WHEN")? {
            let test = self.or()?;
            self.require_word("THEN", "THEN")?;
            branches.push((test, self.or()?));
        }
        let otherwise = if self.take_word("ELSE")? { Some(self.or()?) } else { None };
        self.require_word("END", if otherwise.is_some() { "END" } else { "WHEN, ELSE or END" })?;
        Ok(Expr::Case(Box::new(Case { subject, branches, otherwise })))
    }

    /// Parses a sum in which `sensor-1` can be a subtraction or a name. The subtraction counts wherever it has a value.
    pub(super) fn terms_in_both_readings(&mut self) -> Result<Expr, QueryError> {
        let mut joining = Parser {
            lexer: self.lexer.clone(),
            token: self.token.clone(),
            paths: Vec::new(),
            alternative_paths: Vec::new(),
            costs: Vec::new(),
            joins_numbers: true,
            ..*self
        };
        let (paths, costs) = (self.paths.len(), self.costs.len());
        let of_outer_sum = mem::take(&mut self.has_ambiguous_hyphen);
        let subtraction = self.terms();
        if !mem::replace(&mut self.has_ambiguous_hyphen, of_outer_sum) {
            return subtraction;
        }
        let Ok(with_names) = joining.terms() else { return subtraction };
        if let Ok(subtraction) = subtraction
            && joining.at == self.at
        {
            self.alternative_paths.extend(joining.paths.into_iter().map(|(path, _)| path));
            return Ok(Expr::Coalesce(vec![subtraction, Expr::WithHyphenatedNames(Box::new(with_names))]));
        }
        // A text such as `sensor-01` or `sensor-1.value` can only be a name.
        self.paths.truncate(paths);
        self.paths.extend(joining.paths);
        self.costs.truncate(costs);
        self.costs.extend(joining.costs);
        (self.lexer, self.token) = (joining.lexer, joining.token);
        (self.at, self.nesting) = (joining.at, joining.nesting);
        Ok(with_names)
    }

    /// Takes the next word, which is `name`.
    pub(super) fn take_name(&mut self, mut name: String) -> Result<String, QueryError> {
        if self.joins_numbers {
            name.push_str(self.lexer.rest_of_name());
        }
        self.has_ambiguous_hyphen |= self.lexer.is_at_hyphen_and_digit();
        self.advance()?;
        Ok(name)
    }

    /// Takes the dot of a path. In a message, the name after it can begin with a digit, as in `$body.3303.0`.
    pub(super) fn take_dot(&mut self) -> Result<(), QueryError> {
        if self.dialect == Dialect::Message
            && let Some(name) = self.lexer.numeric_name()
        {
            (self.token, self.at) = name;
            return Ok(());
        }
        self.advance().map(drop)
    }
}
