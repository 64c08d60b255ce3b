//! Reads a list to its end, and reports a list that the hub has marked as incomplete.
//!
//! Invariant: a command prints a whole list, or says on standard error what is missing.
//!
//! Not here: lists that take their continuation in the header `x-ms-continuation`. [`Rest::pages`] follows those.

use fleetline_saved::escape;
use serde_json::Value;

use crate::CliError;
use crate::rest::{Call, Reply, Rest};
use crate::table::items;

/// Where a page has the position of the next page.
#[derive(Clone, Copy)]
pub(crate) enum Continuation {
    /// In the header `x-ms-continuation`. The body can have any form.
    Header,
    /// The body is an array, and its last row has the field `continuation`.
    LastRow,
    /// The body is an object with these two fields.
    Object { rows: &'static str, next: &'static str },
}

/// One response of a list.
pub(crate) struct Page {
    pub(crate) reply: Reply,
    /// The body, unless the continuation is in the header.
    pub(crate) json: Value,
    pub(crate) rows: Vec<Value>,
}

/// A list whose requests name their position in a query parameter.
pub(crate) struct Pages {
    first: Call,
    parameter: &'static str,
    continuation: Continuation,
    /// The parameter for the rows of a page, and its largest value.
    size: Option<(&'static str, usize)>,
    remaining: usize,
    next: Option<Call>,
}

impl Pages {
    /// `parameter` carries the continuation.
    pub(crate) fn new(first: Call, parameter: &'static str, continuation: Continuation) -> Pages {
        Pages { next: Some(first.clone()), first, parameter, continuation, size: None, remaining: usize::MAX }
    }

    /// Starts at this position.
    pub(crate) fn starting_at(self, position: &str) -> Pages {
        Pages { next: Some(self.first.clone().query(self.parameter, position)), ..self }
    }

    /// Stops after `rows` rows. `size` is the parameter for the rows of a page, and its largest value.
    pub(crate) fn at_most(self, rows: usize, size: (&'static str, usize)) -> Pages {
        Pages { remaining: rows, size: Some(size), ..self }
    }

    /// Whether the hub has offered a page that was not read.
    pub(crate) fn has_more(&self) -> bool {
        self.next.is_some()
    }

    /// The next page. It can be empty although more pages follow.
    pub(crate) async fn next(&mut self, rest: &mut Rest) -> Result<Option<Page>, CliError> {
        let Some(mut call) = self.next.clone().filter(|_| self.remaining > 0) else { return Ok(None) };
        if let Some((name, max)) = self.size {
            call = call.query(name, &max.min(self.remaining).to_string());
        }
        let reply = rest.call(call).await?;
        let json =
            if matches!(self.continuation, Continuation::Header) { Value::Null } else { reply.json()? };
        let (mut rows, mut position) = (Vec::new(), None);
        match self.continuation {
            Continuation::Header => position = reply.header("x-ms-continuation").map(Value::from),
            Continuation::LastRow => {
                rows.extend(items(&json).cloned());
                if let Some(last) = rows.last_mut().and_then(Value::as_object_mut) {
                    position = last.remove("continuation");
                }
            }
            Continuation::Object { rows: name, next } => {
                rows.extend(items(&json[name]).cloned());
                position = json.get(next).cloned();
            }
        }
        let position = position.as_ref().and_then(Value::as_str).filter(|position| !position.is_empty());
        self.next = position.map(|position| self.first.clone().query(self.parameter, position));
        self.remaining = self.remaining.saturating_sub(rows.len());
        Ok(Some(Page { reply, json, rows }))
    }

    /// The rows of all remaining pages.
    pub(crate) async fn rows(&mut self, rest: &mut Rest) -> Result<Vec<Value>, CliError> {
        let mut rows = Vec::new();
        while let Some(page) = self.next(rest).await? {
            rows.extend(page.rows);
        }
        Ok(rows)
    }
}

/// Reads a list that has no pages, and warns if the hub has left something out.
pub(crate) async fn single(rest: &mut Rest, call: Call) -> Result<Value, CliError> {
    let reply = rest.call(call).await?;
    if let Some(cause) = reply.header("x-fleetline-incomplete") {
        progress!("warning: the list is incomplete: {}", escape::line(cause));
    }
    reply.json()
}

#[cfg(test)]
mod tests {
    use http::Method;
    use serde_json::json;

    use super::*;
    use crate::fake_hub::{FakeHub, fake_response};

    fn list() -> Call {
        Call::new(Method::GET, &["list"])
    }

    #[tokio::test]
    async fn a_continuation_in_the_last_row_is_followed_and_removed() {
        let pages = [r#"[{"n":1},{"n":2,"continuation":"c+"}]"#, r#"[{"n":3}]"#];
        let mut hub = FakeHub::start(pages.map(|page| fake_response(200, page)).into()).await;
        let mut pages = Pages::new(list(), "from", Continuation::LastRow).starting_at("a");
        let rows = pages.rows(&mut hub.rest()).await.unwrap();
        assert_eq!((Value::from(rows), pages.has_more()), (json!([{"n": 1}, {"n": 2}, {"n": 3}]), false));
        for from in ["a", "c%2B"] {
            assert_eq!(hub.asked().await.line, format!("GET /list?api-version=2021-04-12&from={from}"));
        }
    }

    #[tokio::test]
    async fn a_limit_outlasts_an_empty_page_and_shows_that_rows_are_left() {
        let pages = [r#"{"v":[1,2],"n":"a"}"#, r#"{"v":[],"n":"b"}"#, r#"{"v":[3],"n":"c"}"#];
        let mut hub = FakeHub::start(pages.map(|page| fake_response(200, page)).into()).await;
        let mut pages =
            Pages::new(list(), "from", Continuation::Object { rows: "v", next: "n" }).at_most(3, ("top", 2));
        let rows = pages.rows(&mut hub.rest()).await.unwrap();
        assert_eq!((Value::from(rows), pages.has_more()), (json!([1, 2, 3]), true));
        for end in ["12&top=2", "&from=a&top=1", "&from=b&top=1"] {
            assert!(hub.asked().await.line.ends_with(end), "{end}");
        }
    }
}
