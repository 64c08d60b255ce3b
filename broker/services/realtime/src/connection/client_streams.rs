//! Streams that a client sends with its calls.
//!
//! The user's code gets each call once and complete. So a call that names streams waits here until the client has
//! ended all of them. Each stream then becomes one more argument: an array of its items.
//!
//! Limits: [`upload_bytes_max`](crate::RealtimeLimits::upload_bytes_max) for all bytes, and [`CALLS_MAX`] for the
//! calls. A call that exceeds a limit fails, and its remaining items are dropped.

use fleetline_realtime_protocol::{Completion, Invocation, List, Outcome, Protocol, StreamItem};

/// Calls of one client that wait for their streams.
const CALLS_MAX: usize = 16;

/// Calls of one client whose streams haven't ended.
#[derive(Debug)]
pub(crate) struct Uploads {
    protocol: Protocol,
    bytes: usize,
    bytes_max: usize,
    calls: Vec<Upload>,
}

#[derive(Debug)]
struct Upload {
    call: Invocation,
    is_stream: bool,
    streams: Vec<Stream>,
    bytes: usize,
}

#[derive(Debug)]
struct Stream {
    id: String,
    items: List,
    is_over: bool,
}

/// A call that waits for no stream any more.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Ended {
    /// The call is complete.
    Whole { call: Invocation, is_stream: bool },
    /// The call has failed.
    Failed { id: Option<String>, error: String },
}

impl Ended {
    fn failed(call: Invocation, error: impl ToString) -> Ended {
        Ended::Failed { id: call.invocation_id, error: error.to_string() }
    }
}

impl Uploads {
    pub(crate) fn new(protocol: Protocol, bytes_max: usize) -> Uploads {
        Uploads { protocol, bytes: 0, bytes_max, calls: Vec::new() }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.calls.is_empty()
    }

    /// Stores a call that names streams. Returns the call if it can't be stored.
    pub(crate) fn begin(&mut self, mut call: Invocation, is_stream: bool) -> Option<Ended> {
        let ids = std::mem::take(&mut call.stream_ids);
        let is_used = |(at, id): (usize, &String)| self.find(id).is_some() || ids[..at].contains(id);
        if ids.iter().enumerate().any(is_used) {
            return Some(Ended::failed(call, "the stream id is already in use"));
        }
        if self.calls.len() >= CALLS_MAX {
            return Some(Ended::failed(call, "too many calls wait for their streams"));
        }
        let bytes = call.arguments.array().raw().len() + ids.iter().map(String::len).sum::<usize>();
        let stream = |id| Stream { id, items: List::new(self.protocol), is_over: false };
        let streams = ids.into_iter().map(stream).collect();
        self.calls.push(Upload { call, is_stream, streams, bytes: 0 });
        self.grow(self.calls.len() - 1, bytes)
    }

    /// One more item.
    pub(crate) fn item(&mut self, item: &StreamItem) -> Option<Ended> {
        let (at, stream) = self.find(&item.invocation_id)?;
        match self.calls[at].streams[stream].items.push(&item.item) {
            Ok(()) => self.grow(at, item.item.raw().len()),
            Err(error) => Some(Ended::failed(self.take(at).call, error)),
        }
    }

    /// Handles a completion that ends a stream. Any other completion is returned to the caller.
    pub(crate) fn end(&mut self, completion: Completion) -> Result<Option<Ended>, Completion> {
        let Some((at, stream)) = self.find(&completion.invocation_id) else { return Err(completion) };
        if let Outcome::Error(error) = completion.outcome {
            let error = format!("the client's stream failed: {error}");
            return Ok(Some(Ended::failed(self.take(at).call, error)));
        }
        self.calls[at].streams[stream].is_over = true;
        if !self.calls[at].streams.iter().all(|stream| stream.is_over) {
            return Ok(None);
        }
        let Upload { mut call, is_stream, streams, .. } = self.take(at);
        let arrays = streams.into_iter().map(|stream| stream.items.into_array());
        Ok(Some(match call.arguments.with(arrays) {
            Ok(arguments) => {
                call.arguments = arguments;
                Ended::Whole { call, is_stream }
            }
            Err(error) => Ended::failed(call, error),
        }))
    }

    /// The call and the stream of an id that is open.
    fn find(&self, id: &str) -> Option<(usize, usize)> {
        let in_call = |upload: &Upload| upload.streams.iter().position(|one| !one.is_over && one.id == id);
        self.calls.iter().enumerate().find_map(|(at, upload)| Some((at, in_call(upload)?)))
    }

    fn grow(&mut self, at: usize, bytes: usize) -> Option<Ended> {
        self.calls[at].bytes += bytes;
        self.bytes += bytes;
        (self.bytes > self.bytes_max).then(|| {
            let error = format!("streams of calls have more than {} bytes", self.bytes_max);
            Ended::failed(self.take(at).call, error)
        })
    }

    fn take(&mut self, at: usize) -> Upload {
        let upload = self.calls.remove(at);
        self.bytes -= upload.bytes;
        upload
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use fleetline_realtime_protocol::{Arguments, Value};

    use super::*;

    fn call(id: &str, streams: &[&str]) -> Invocation {
        let arguments = Arguments::json(Bytes::from_static(b"[7]")).expect("json");
        let stream_ids = streams.iter().map(|id| (*id).to_owned()).collect();
        Invocation { invocation_id: Some(id.to_owned()), stream_ids, ..Invocation::new("t", arguments) }
    }

    fn item(stream: &str, json: &str) -> StreamItem {
        let item = Value::json(Bytes::copy_from_slice(json.as_bytes())).expect("json");
        StreamItem { invocation_id: stream.to_owned(), item }
    }

    fn end(stream: &str) -> Completion {
        Completion { invocation_id: stream.to_owned(), outcome: Outcome::Void }
    }

    fn error(ended: Option<Ended>) -> String {
        match ended {
            Some(Ended::Failed { error, .. }) => error,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn a_call_waits_for_all_of_its_streams() {
        let mut uploads = Uploads::new(Protocol::Json, 1_000);
        assert_eq!(uploads.begin(call("1", &["a", "b"]), false), None);
        assert_eq!(uploads.item(&item("b", "1")), None);
        assert_eq!(uploads.item(&item("a", "\"x\"")), None);
        assert_eq!(uploads.item(&item("b", "2")), None);
        assert_eq!(uploads.item(&item("of nobody", "2")), None);
        assert_eq!(uploads.end(end("b")), Ok(None));
        // It has ended.
        assert_eq!(uploads.item(&item("b", "3")), None);
        let Ok(Some(Ended::Whole { call, is_stream: false })) = uploads.end(end("a")) else {
            panic!("not whole");
        };
        assert_eq!(call.arguments.array().raw()[..], *b"[7,[\"x\"],[1,2]]");
        assert!(call.stream_ids.is_empty() && uploads.is_empty() && uploads.bytes == 0);
        assert_eq!(uploads.end(end("a")), Err(end("a")));
    }

    #[test]
    fn what_cannot_be_done_fails_alone() {
        let mut uploads = Uploads::new(Protocol::Json, 100);
        assert_eq!(uploads.begin(call("1", &["a"]), false), None);
        assert!(error(uploads.begin(call("2", &["a"]), false)).contains("in use"));
        assert!(error(uploads.begin(call("2", &["b", "b"]), false)).contains("in use"));
        assert_eq!(uploads.begin(call("2", &["b"]), false), None);
        let long = format!("\"{}\"", "x".repeat(99));
        assert!(error(uploads.item(&item("b", &long))).contains("more than 100 bytes"));
        let failed = Completion { outcome: Outcome::Error("gone".to_owned()), ..end("a") };
        assert!(error(uploads.end(failed).expect("a stream")).contains("gone"));
        for number in 0..CALLS_MAX {
            assert_eq!(uploads.begin(call("3", &[&number.to_string()]), true), None);
        }
        assert!(error(uploads.begin(call("3", &["z"]), true)).contains("too many"));
    }
}
