//! Parses the clauses of a `SELECT` statement. `statement` checks that they fit together.

use super::{Dialect, Parser, is_keyword};
use crate::expr::{Aggregate, Expr};
use crate::fields::DEVICES_ALIAS;
use crate::lexer::Token;
use crate::{QueryError, Table};

/// A statement as it was written.
pub(crate) struct Select {
    pub(crate) top: Option<usize>,
    /// Empty for `SELECT *`.
    pub(crate) items: Vec<Item>,
    pub(crate) table: Table,
    pub(crate) condition: Option<Expr>,
    pub(crate) group_by: Vec<Expr>,
    /// The byte offset of `GROUP BY`.
    pub(crate) group_by_at: usize,
}

/// An entry of the select list.
pub(crate) struct Item {
    pub(crate) at: usize,
    pub(crate) aggregate: Option<Aggregate>,
    /// The value, or the argument of the aggregate.
    pub(crate) expr: Expr,
    pub(crate) alias: Option<String>,
}

pub(super) fn aggregate(name: &str) -> Option<Aggregate> {
    Some(match name.to_ascii_uppercase().as_str() {
        "COUNT" => Aggregate::Count,
        "SUM" => Aggregate::Sum,
        "AVG" => Aggregate::Average,
        "MIN" => Aggregate::Minimum,
        "MAX" => Aggregate::Maximum,
        _ => return None,
    })
}

impl Parser<'_> {
    /// Parses the whole text as a statement.
    pub(crate) fn select(&mut self) -> Result<Select, QueryError> {
        self.require_word("SELECT", "SELECT")?;
        let top = self.top()?;
        let items = self.items()?;
        self.require_word("FROM", "FROM")?;
        let table = self.table()?;
        let condition = if self.take_word("WHERE")? { Some(self.or()?) } else { None };
        let group_by_at = self.at;
        let group_by = self.group_by()?;
        let expected = match &condition {
            _ if !group_by.is_empty() => "a comma or the end",
            Some(_) => "AND, OR, GROUP BY or the end",
            None => "WHERE, GROUP BY or the end",
        };
        self.expect(self.token == Token::End, expected)?;
        Ok(Select { top, items, table, condition, group_by, group_by_at })
    }

    /// Parses the whole text as a select list.
    pub(crate) fn select_list(&mut self) -> Result<Vec<Item>, QueryError> {
        let items = self.item_list()?;
        self.expect(self.token == Token::End, "a comma or the end")?;
        Ok(items)
    }

    /// Like [`Parser::select_list`], and allows aggregates over messages.
    pub(crate) fn aggregate_list(&mut self) -> Result<Vec<Item>, QueryError> {
        self.allows_aggregates = true;
        self.select_list()
    }

    fn top(&mut self) -> Result<Option<usize>, QueryError> {
        if !self.is_word("TOP") {
            return Ok(None);
        }
        self.advance()?;
        let top = self.whole_number()?;
        self.advance()?;
        Ok(Some(top))
    }

    fn items(&mut self) -> Result<Vec<Item>, QueryError> {
        if self.take_sign("*")? {
            return Ok(Vec::new());
        }
        self.item_list()
    }

    fn item_list(&mut self) -> Result<Vec<Item>, QueryError> {
        let mut items = vec![self.item()?];
        while self.take_sign(",")? {
            items.push(self.item()?);
        }
        Ok(items)
    }

    fn next_aggregate(&self) -> Option<Aggregate> {
        match &self.token {
            Token::Word(word) if self.dialect != Dialect::Message => aggregate(word),
            // A message can have a property such as `count`.
            Token::Word(word) if self.allows_aggregates => {
                aggregate(word).filter(|_| matches!(self.lexer.clone().next(), Ok((Token::Sign("("), _))))
            }
            _ => None,
        }
    }

    fn item(&mut self) -> Result<Item, QueryError> {
        let at = self.at;
        let aggregate = self.next_aggregate();
        let expr = match aggregate {
            Some(aggregate) => self.aggregated(aggregate)?,
            None => self.or()?,
        };
        let has_as = self.take_word("AS")?;
        let is_name = matches!(&self.token, Token::Word(word) if !is_keyword(word));
        let alias = if is_name || (has_as && self.is_sign("[")) { Some(self.name()?) } else { None };
        self.expect(alias.is_some() || !has_as, "a name")?;
        Ok(Item { at, aggregate, expr, alias })
    }

    /// Takes an aggregate's name and returns its argument. `COUNT()` counts a constant, which every row has.
    fn aggregated(&mut self, aggregate: Aggregate) -> Result<Expr, QueryError> {
        self.advance()?;
        self.require_sign("(", "(")?;
        let counts_rows = aggregate == Aggregate::Count && (self.take_sign("*")? || self.is_sign(")"));
        let argument = if counts_rows { Expr::constant(true.into()) } else { self.or()? };
        self.require_sign(")", ")")?;
        Ok(argument)
    }

    fn table(&mut self) -> Result<Table, QueryError> {
        if self.take_word(DEVICES_ALIAS)? {
            return Ok(Table::Devices);
        }
        self.require_word("devices", "devices, devices.modules or devices.jobs")?;
        if !self.take_sign(".")? {
            return Ok(Table::Devices);
        }
        if self.is_word("jobs") {
            self.advance()?;
            return Ok(Table::Jobs);
        }
        self.require_word("modules", "modules or jobs")?;
        Ok(Table::Modules)
    }

    fn group_by(&mut self) -> Result<Vec<Expr>, QueryError> {
        if !self.is_word("GROUP") {
            return Ok(Vec::new());
        }
        self.advance()?;
        self.require_word("BY", "BY")?;
        self.keys()
    }

    /// Parses the whole text as the values of a grouping key.
    pub(crate) fn key_list(&mut self) -> Result<Vec<Expr>, QueryError> {
        let keys = self.keys()?;
        self.expect(self.token == Token::End, "a comma or the end")?;
        Ok(keys)
    }

    fn keys(&mut self) -> Result<Vec<Expr>, QueryError> {
        let mut keys = vec![self.or()?];
        while self.take_sign(",")? {
            keys.push(self.or()?);
        }
        Ok(keys)
    }
}
