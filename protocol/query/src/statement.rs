//! [`Statement`], a parsed and checked `SELECT` query, and the projection of its rows.

use serde_json::Value;

use crate::expr::{Aggregate, Expr, Step};
use crate::functions::Function;
use crate::parser::{Dialect, Item, Parser, Select};
use crate::{Comparison, InvalidQuery, Path, Requirement, Row, Table, cost, fields, shown};

/// The most entries of a select list, and of `GROUP BY`.
const COLUMNS_MAX: usize = 100;

/// A parsed query.
#[derive(Clone, Debug, PartialEq)]
pub struct Statement {
    text: String,
    table: Table,
    top: Option<usize>,
    /// Empty for `SELECT *`.
    pub(crate) columns: Vec<Column>,
    condition: Option<Expr>,
    pub(crate) group_by: Vec<Expr>,
    /// The bytes that the functions can process for one row.
    function_bytes: usize,
    paths: Vec<Path>,
}

/// A member of the result's rows.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Column {
    pub(crate) name: String,
    pub(crate) aggregate: Option<Aggregate>,
    pub(crate) expr: Expr,
}

impl Statement {
    /// Parses a query.
    ///
    /// # Errors
    /// For invalid syntax, a root field that the table doesn't have, clauses that don't fit together, and functions
    /// that cost too much for one row.
    pub fn parse(text: &str) -> Result<Statement, InvalidQuery> {
        let invalid = |error| InvalidQuery::from_parser(text, &error);
        let mut parser = Parser::new(text, Dialect::Full).map_err(invalid)?;
        let select = parser.select().map_err(invalid)?;
        fields::check(text, &parser.paths, select.table)?;
        check_grouping(text, &select)?;
        Ok(Statement {
            text: text.to_owned(),
            table: select.table,
            top: select.top,
            columns: columns(text, select.items)?,
            condition: select.condition,
            group_by: select.group_by,
            function_bytes: cost::total(text, &parser.costs)?,
            paths: parser.paths.iter().map(|(path, _)| path.clone()).collect(),
        })
    }

    /// The paths that the query names in any of its clauses, each up to its first array index.
    pub fn paths(&self) -> &[Path] {
        &self.paths
    }

    /// Narrows the condition to the devices with these IDs, or with prefixes that end in `*`. An empty list changes nothing.
    pub fn limit_to_devices(&mut self, patterns: &[String]) {
        if patterns.is_empty() {
            return;
        }
        let id = || Expr::Field(Path(vec!["deviceId".to_owned()]));
        let test = |pattern: &String| match pattern.strip_suffix('*') {
            Some(prefix) => Expr::Call(Function::StartsWith, vec![id(), Expr::constant(prefix.into())]),
            None => {
                let wanted = Expr::constant(pattern.as_str().into());
                Expr::Compare(Box::new(id()), Comparison::Equal, Box::new(wanted))
            }
        };
        let allowed = Expr::Or(patterns.iter().map(test).collect());
        self.condition = Some(Expr::And([allowed].into_iter().chain(self.condition.take()).collect()));
    }

    /// The text that was parsed.
    pub fn text(&self) -> &str {
        &self.text
    }

    /// The table after `FROM`.
    pub fn table(&self) -> Table {
        self.table
    }

    /// The number after `TOP`.
    pub fn top(&self) -> Option<usize> {
        self.top
    }

    /// An estimate of how many whole values the query processes for one row, in functions, columns and `GROUP BY`.
    pub fn cost(&self) -> usize {
        self.function_bytes / cost::FIELD_BYTES + self.columns.len() + self.group_by.len()
    }

    /// Whether the query is `SELECT *`.
    pub fn selects_all(&self) -> bool {
        self.columns.is_empty()
    }

    /// Whether the result has one row for each group. [`Groups`](crate::Groups) computes these rows.
    pub fn is_aggregate(&self) -> bool {
        !self.group_by.is_empty() || self.columns.iter().any(|column| column.aggregate.is_some())
    }

    /// The requirement that the condition implies for every matching row.
    pub fn requirement(&self) -> Requirement<'_> {
        self.condition.as_ref().map_or(Requirement::Nothing, Requirement::of)
    }

    /// Whether a row of the table fulfils the condition.
    pub fn matches(&self, row: &dyn Row) -> bool {
        self.condition.as_ref().is_none_or(|condition| condition.holds(row))
    }

    /// The JSON text of the selected values of a row, for a query that is neither `SELECT *` nor an aggregate.
    pub fn project(&self, row: &dyn Row) -> String {
        self.object(self.columns.iter().map(|column| column.expr.value(row)))
    }

    /// A JSON object with one value for each column, in the order of the select list. Undefined values are left out.
    pub(crate) fn object<V: AsRef<Value>>(&self, values: impl Iterator<Item = Option<V>>) -> String {
        let members = self.columns.iter().zip(values).filter_map(|(column, value)| {
            Some(format!("{}:{}", Value::from(column.name.as_str()), value?.as_ref()))
        });
        format!("{{{}}}", members.collect::<Vec<_>>().join(","))
    }
}

fn check_grouping(text: &str, select: &Select) -> Result<(), InvalidQuery> {
    let is_grouped = !select.group_by.is_empty();
    if is_grouped && select.items.is_empty() {
        return Err(InvalidQuery::at(text, select.group_by_at, "GROUP BY can't be used with SELECT *"));
    }
    if select.group_by.len() > COLUMNS_MAX {
        let message = format!("GROUP BY can have at most {COLUMNS_MAX} values");
        return Err(InvalidQuery::at(text, select.group_by_at, message));
    }
    let is_aggregate = is_grouped || select.items.iter().any(|item| item.aggregate.is_some());
    let is_loose = |item: &&Item| item.aggregate.is_none() && !select.group_by.contains(&item.expr);
    match select.items.iter().find(is_loose) {
        Some(item) if is_aggregate => {
            Err(InvalidQuery::at(text, item.at, "this value must be in GROUP BY or inside an aggregate"))
        }
        _ => Ok(()),
    }
}

/// Names the columns. Without an alias, a path has its last name, and other values are numbered `$1`, `$2` and so on.
pub(crate) fn columns(text: &str, items: Vec<Item>) -> Result<Vec<Column>, InvalidQuery> {
    let mut columns: Vec<Column> = Vec::new();
    let mut unnamed = 0;
    for Item { at, aggregate, expr, alias } in items {
        let name = alias.or_else(|| last_name(&expr).filter(|_| aggregate.is_none()).cloned());
        let name = name.unwrap_or_else(|| {
            unnamed += 1;
            format!("${unnamed}")
        });
        if columns.iter().any(|column| column.name == name) {
            let message = format!("the name {} is selected twice, so rename a value with AS", shown(&name));
            return Err(InvalidQuery::at(text, at, message));
        }
        if columns.len() == COLUMNS_MAX {
            return Err(InvalidQuery::at(text, at, format!("at most {COLUMNS_MAX} values can be selected")));
        }
        columns.push(Column { name, aggregate, expr });
    }
    Ok(columns)
}

pub(crate) fn last_name(expr: &Expr) -> Option<&String> {
    match expr {
        Expr::Field(path) => path.0.last(),
        Expr::Element(_, steps) => match steps.last() {
            Some(Step::Name(name)) => Some(name),
            _ => None,
        },
        _ => None,
    }
}
