//! Parses a path with wildcards, such as `$body.Messages[*].Payload.*`.

use super::Parser;
use crate::each::{Level, WILDCARDS_MAX, Wildcard};
use crate::expr::{Expr, Step};
use crate::lexer::Token;
use crate::{Path, QueryError};

impl Parser<'_> {
    /// Parses the whole text. Returns the path up to the first wildcard, and the rest of it.
    pub(crate) fn wildcard_path(&mut self) -> Result<(Expr, Vec<Level>), QueryError> {
        // A path has no subtractions.
        self.joins_numbers = true;
        let at = self.at;
        let mut names = vec![self.name()?];
        let (mut steps, mut levels) = (Vec::new(), Vec::<Level>::new());
        loop {
            if let Some(wildcard) = self.take_wildcard()? {
                levels.push(Level { wildcard, steps: Vec::new() });
                if levels.len() > WILDCARDS_MAX {
                    return Err(QueryError::TooDeep { at: self.at, limit: WILDCARDS_MAX });
                }
                continue;
            }
            match (self.step()?, levels.last_mut()) {
                (None, _) => break,
                (Some(step), Some(level)) => level.steps.push(step),
                (Some(Step::Name(name)), None) if steps.is_empty() => names.push(name),
                (Some(step), None) => steps.push(step),
            }
        }
        self.expect(self.token == Token::End, "the end of the path with wildcards")?;
        self.paths.push((Path(names.clone()), at));
        Ok((Expr::Element(Path(names), steps), levels))
    }

    /// Takes `[*]` or `.*`, if it is next.
    fn take_wildcard(&mut self) -> Result<Option<Wildcard>, QueryError> {
        let wildcard = match self.token {
            Token::Sign("[") => Wildcard::Elements,
            Token::Sign(".") => Wildcard::Members,
            _ => return Ok(None),
        };
        if !matches!(self.lexer.clone().next(), Ok((Token::Sign("*"), _))) {
            return Ok(None);
        }
        self.advance()?;
        self.advance()?;
        if wildcard == Wildcard::Elements {
            self.require_sign("]", "]")?;
        }
        Ok(Some(wildcard))
    }
}
