//! The query language of the hub: conditions, projections and aggregates over twins and other JSON documents.
//!
//! A text is parsed once, and then evaluated for many rows ([`Row`]).
//!
//! | To | Use |
//! |---|---|
//! | run a query | [`Statement`], and [`Groups`] for its aggregates |
//! | select the devices of a job or configuration | [`Filter`] |
//! | test and reshape messages in routes | [`Expression`], [`Projection`] and [`TextTemplate`] |
//! | aggregate messages in routes | [`Projection::parse_with_aggregates`], [`GroupingKey`] and [`Totals`] |
//! | find out which indexes can answer a condition | [`Requirement`] |
//! | test documents other than twins, such as MQTT clients | [`parse_condition`], which accepts a basic subset |
//!
//! The semantics of a condition over twins (`message` lists the differences for messages):
//! 1. Only a boolean that is true passes; null, undefined, numbers, strings and objects are false. So every
//!    test is true or false, and `NOT` turns it around: `NOT tags.a = 1` is true where there is no
//!    `tags.a`.
//! 2. A comparison with something undefined, with an object or an array, or between two types is
//!    false, `!=` too. Only null may be compared with any type: `tags.a != null` is true for
//!    whatever is there and not null.
//! 3. Numbers compare by value, strings by their characters' numbers, booleans and null only as
//!    equal or not.
//!
//! Grammar, with keywords in any case, `/* comments */` between words, and names that start with
//! the source (`devices.deviceId`) standing for the same without it:
//!
//! ```text
//! query    := SELECT [ TOP n ] ( '*' | item ( ',' item )* ) FROM table [ WHERE or ] [ GROUP BY or ( ',' or )* ]
//! table    := devices | devices.modules | devices.jobs
//! item     := ( or | COUNT '(' [ '*' | or ] ')' | ( SUM | AVG | MIN | MAX ) '(' or ')' ) [ [ AS ] name ]
//! or       := and ( OR and )*          and := not ( AND not )*          not := NOT not | test
//! test     := sum [ ( = | != | <> | < | > | <= | >= ) sum | ( IN | NIN ) '[' [ literal ( ',' literal )* ] ']' ]
//! sum      := product ( ( + | - ) product )*                product := factor ( ( '*' | / | % ) factor )*
//! factor   := '(' or ')' | - factor | function '(' or ( ',' or )* ')' | path | literal
//! path     := name ( '.' name | '[' string ']' | '[' n ']' )*           name := identifier | '[[' anything ']]'
//! literal  := undefined | null | true | false | [-] number | 0xHEX | 'text' | "text"
//! ```
//!
//! Root fields are found in any case (`DeviceId`, which is `id` too). Names of tags and properties are case-sensitive.
//!
//! The basic subset has only conditions. Its tests compare paths and constants, and its
//! functions are `IS_DEFINED`, `IS_NULL` and `STARTS_WITH`.
//!
//! Not here: reading rows, indexes and paging.

#![deny(missing_docs)]

mod aggregate;
mod ast;
mod compare;
mod conversions;
mod cost;
mod each;
mod error;
mod eval;
mod expr;
mod fields;
mod filter;
mod functions;
mod json_text;
mod lexer;
mod logic;
mod message;
mod number;
mod parser;
mod requirement;
mod statement;
#[cfg(test)]
mod tests;
mod unconverted;

pub use aggregate::{GROUP_BYTES_MAX, GROUPS_MAX, GroupError, Groups, Totals};
pub use ast::{Comparison, Condition, Literal, Operand, Path};
pub use conversions::parse_time_zone;
pub use each::{EachItem, ItemKey};
pub use error::{InvalidQuery, QueryError};
pub use eval::{Row, member_ignoring_case};
pub use fields::{DEVICE_OF_MODULE, TWIN_FIELDS, Table, UPDATE_FIELDS};
pub use filter::Filter;
pub use json_text::JsonText;
pub use lexer::quote;
pub use logic::{Clause, Logic};
pub use message::{Expression, GroupingKey, Paths, Projection, TemplatePart, TextTemplate};
pub use parser::parse_condition;
pub use requirement::Requirement;
pub use statement::Statement;
pub use unconverted::Unconverted;

/// Characters of a foreign text that a message shows.
const SHOWN_CHARS_MAX: usize = 64;

/// Makes external input fit for an error message: short, printable, without a semicolon.
pub fn shown(text: &str) -> String {
    let mut out: String = text
        .chars()
        .take(SHOWN_CHARS_MAX)
        .map(|c| if c.is_control() || c == ';' || c == '"' { '?' } else { c })
        .collect();
    if text.chars().nth(SHOWN_CHARS_MAX).is_some() {
        out.push_str("...");
    }
    out
}

/// Length of a query in bytes.
pub const TEXT_BYTES_MAX: usize = 16 << 10;

/// Parentheses, function calls and NOTs inside each other. Chains of operators don't nest.
pub const NESTING_MAX: usize = 64;
