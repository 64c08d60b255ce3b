//! Estimates how many bytes the functions of a query process for one row, and refuses a query that exceeds the limit.
//!
//! The estimate depends only on the text, so an accepted query is evaluated completely for every row.
//!
//! Comparisons, `IN`, `STARTS_WITH` and `ENDS_WITH` are not counted, because the basic subset must stay valid at any
//! length. They compare memory and produce nothing. A computed operand was counted when it was produced, and the length
//! of the text bounds the number of the other operands.

use serde_json::Value;

use crate::InvalidQuery;
use crate::conversions::Conversion;
use crate::expr::Expr;
use crate::functions::Function;

/// The size that is assumed for a field. It is the length of the longest string in a twin.
pub(crate) const FIELD_BYTES: usize = 4 << 10;
/// The most bytes that the arguments of all counted calls may have.
const BYTES_MAX: usize = 512 << 10;

/// The bytes that one call processes, without the calls inside its arguments.
pub(crate) fn of_call(function: Function, arguments: &[Expr]) -> usize {
    use Function::*;
    match function {
        ArrayContains | AsNumber | Concat | Contains | IndexOf | Length | Lower | Substring | Upper => {
            arguments.iter().map(size).sum()
        }
        Abs | ArrayLength | Ceiling | EndsWith | Exp | Floor | IsArray | IsBool | IsDefined | IsNull
        | IsNumber | IsObject | IsPrimitive | IsString | Power | Sign | Sqrt | Square | StartsWith => 0,
    }
}

/// Like [`of_call`], for a conversion.
pub(crate) fn of_conversion(conversion: Conversion, arguments: &[Expr]) -> usize {
    match conversion {
        Conversion::Coalesce | Conversion::Round => 0,
        _ => arguments.iter().map(size).sum(),
    }
}

/// The estimated size of a value. A change of case can triple a string, but repeated changes don't multiply that growth.
fn size(expr: &Expr) -> usize {
    match expr {
        Expr::Constant(literal) => literal.0.as_ref().and_then(Value::as_str).map_or(0, str::len),
        Expr::Field(_) | Expr::Element(..) => FIELD_BYTES,
        Expr::Call(Function::Concat, parts) => parts.iter().map(size).sum(),
        Expr::Call(Function::Lower | Function::Upper | Function::Substring, arguments) => {
            arguments.first().map_or(0, size)
        }
        Expr::Coalesce(parts)
        | Expr::Convert(Conversion::AsString | Conversion::Coalesce | Conversion::FromBase64, parts) => {
            parts.iter().map(size).max().unwrap_or(0)
        }
        Expr::Convert(Conversion::Base64ToHex | Conversion::ToBase64, arguments) => {
            arguments.first().map_or(0, size).saturating_mul(2).min(2 * BYTES_MAX)
        }
        Expr::WithHyphenatedNames(inner) => size(inner),
        Expr::Convert(Conversion::FormatTime, _) => FIELD_BYTES,
        Expr::Case(case) => {
            case.branches.iter().map(|(_, result)| result).chain(&case.otherwise).map(size).max().unwrap_or(0)
        }
        _ => 0,
    }
}

/// Adds up the costs of the calls in `text`. Each cost comes with the byte offset of its call.
pub(crate) fn total(text: &str, calls: &[(usize, usize)]) -> Result<usize, InvalidQuery> {
    let mut total = 0;
    for &(bytes, at) in calls {
        total += bytes;
        if total > BYTES_MAX {
            let message = format!(
                "the functions can process more than {} KiB for one row (a field counts as {} KiB each time), \
                 so use fewer string and array functions",
                BYTES_MAX >> 10,
                FIELD_BYTES >> 10
            );
            return Err(InvalidQuery::at(text, at, message));
        }
    }
    Ok(total)
}
