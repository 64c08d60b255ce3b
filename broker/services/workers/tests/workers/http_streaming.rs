//! HTTP requests that are passed on while they come: Node's `enableHttpStream`.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use fleetline_worker::{HttpMessage, Invocation, InvocationResult, Outcome, Value};
use fleetline_workers::{HttpStream, StreamBody, Worker, WorkerError};
use futures::StreamExt;
use futures::channel::mpsc;
use http::{Request, Response};
use http_body_util::BodyExt;
use hyper::body::Frame;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use crate::integration::kit::{LONG, Node, has_official_runtime, invocation, pairs, succeeded, timer};

/// A call whose caller is this test.
struct Passed {
    body: mpsc::UnboundedSender<Bytes>,
    answer: oneshot::Receiver<Response<StreamBody>>,
    result: JoinHandle<Result<InvocationResult, WorkerError>>,
}

fn call(worker: &Arc<dyn Worker>, function: &str, path: &str) -> Passed {
    let found = worker.functions().iter().find(|one| one.metadata.name == function).unwrap();
    let trigger = found.metadata.trigger().unwrap().name.clone();
    let message = HttpMessage {
        method: "POST".to_owned(),
        headers: pairs(&[("x-fleet", "seven")]),
        params: pairs(&[("name", "ada")]),
        ..HttpMessage::default()
    };
    let call: Invocation = invocation(function, function, vec![(&trigger, Value::Http(Box::new(message)))]);
    let (body, parts) = mpsc::unbounded();
    let parts = http_body_util::StreamBody::new(parts.map(|part| Ok::<_, io::Error>(Frame::data(part))));
    let request = Request::post(path).header("host", "hub.example").header("x-fleet", "seven");
    let request = request.body(parts.boxed_unsync()).unwrap();
    let (sender, answer) = oneshot::channel();
    let worker = worker.clone();
    let stream = HttpStream { request, answer: sender };
    let result = tokio::spawn(async move { worker.invoke_stream(call, stream, LONG).await });
    Passed { body, answer, result }
}

/// Each part of a request is answered before the next one is sent; functions without HTTP run as ever.
#[tokio::test]
async fn both_ways() {
    let node = Node::start().await;
    let worker = node.app("node_stream").await;
    assert!(worker.streams_http());
    let Passed { body, answer, result } = call(&worker, "echo", "/api/echo/ada?a=b");
    body.unbounded_send("one".into()).unwrap();
    let (head, mut back) = answer.await.unwrap().into_parts();
    assert_eq!(head.status, 201);
    let headers = ["x-name", "x-fleet", "x-url"].map(|name| head.headers[name].to_str().unwrap());
    assert_eq!(headers, ["ada", "seven", "https://hub.example/api/echo/ada?a=b"]);
    for (part, next) in [("one", Some("two")), ("two", None)] {
        assert_eq!(back.frame().await.unwrap().unwrap().into_data().unwrap(), part);
        match next {
            Some(next) => body.unbounded_send(next.into()).unwrap(),
            None => body.close_channel(),
        }
    }
    assert!(back.frame().await.is_none());
    drop(back);
    succeeded(&result.await.unwrap().unwrap());

    let tick = worker.functions().iter().find(|one| one.metadata.name == "tick").unwrap();
    let name = tick.metadata.trigger().unwrap().name.clone();
    let ticked = worker.invoke(invocation("t", "tick", vec![(&name, timer())]), LONG).await.unwrap();
    assert_eq!(ticked.returned, Some(Value::Text("ticked".to_owned())));
}

/// Without an answer there is what the function has thrown; and a caller who hangs up is gone for the function, too.
#[tokio::test]
async fn without_an_answer() {
    let node = Node::start().await;
    let worker = node.app("node_stream").await;
    let thrown = call(&worker, "boom", "/api/boom");
    assert!(thrown.answer.await.is_err());
    let Outcome::Failure(error) = thrown.result.await.unwrap().unwrap().outcome else {
        panic!("it answered")
    };
    assert_eq!(error.message, "too hot");
    // Its body never ends.
    let Passed { body, answer, result } = call(&worker, "read", "/api/read");
    drop(answer);
    assert!(matches!(result.await.unwrap().unwrap().outcome, Outcome::Failure(_)));
    drop(body);
}

/// Python with a web extension. The vendor's own packages (from 3.13 on) would want the real one, with all that it needs.
#[tokio::test]
async fn python_s_web_extensions() {
    if has_official_runtime() {
        eprintln!("skipped: the stand-in for the web extension needs Python 3.12 or earlier");
        return;
    }
    let node = Node::start().await;
    let worker = node.app("python_web").await;
    assert!(worker.streams_http());
    let Passed { body, answer, result } = call(&worker, "echo", "/api/echo/ada");
    body.unbounded_send("one".into()).unwrap();
    body.close_channel();
    let answer = answer.await.unwrap().into_body().collect().await.unwrap().to_bytes();
    assert_eq!(answer, "ada seven one");
    succeeded(&result.await.unwrap().unwrap());
    let thrown = call(&worker, "boom", "/api/boom");
    let Outcome::Failure(error) = thrown.result.await.unwrap().unwrap().outcome else {
        panic!("it answered")
    };
    assert!(error.message.contains("too hot"), "{error:?}");
}
