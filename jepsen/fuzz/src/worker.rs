//! The input from language workers: the messages of their stream, and functions' own descriptions.

use fleetline_worker::convert::{
    function_from, function_json, invocation_result, log_line, metadata_to, typed_data, value_from,
};
use fleetline_worker::rpc::{self, Content, StreamingMessage};
use fleetline_worker::{Capabilities, Value};
use prost::Message;

use crate::{Seen, Target};

pub(crate) const MESSAGES: Target = Target {
    name: "worker-message",
    about: "a worker's words become values that it could be told again",
    run: messages,
    seeds,
    len_max: 1024,
    quick: 500_000,
};

fn messages(data: &[u8], seen: &mut Seen) {
    if let Some(text) = data.strip_prefix(b"{") {
        let text = [b"{", text].concat();
        return seen.note("function.json", &function_json("f", "/f", &text).map(|found| found.is_some()));
    }
    let Ok(message) = StreamingMessage::decode(data) else { return };
    match message.content {
        Some(Content::InvocationResponse(response)) => {
            let result = invocation_result(response);
            seen.note("outcome", &result.outcome);
            for (_, value) in result.outputs {
                again(&value);
            }
            result.returned.iter().for_each(again);
        }
        Some(Content::FunctionMetadataResponse(response)) => {
            for metadata in &response.function_metadata_results {
                match function_from(metadata) {
                    Ok(function) => {
                        let encoded = metadata_to(&function, "", "python");
                        let found = function_from(&encoded).unwrap();
                        assert_eq!(found.bindings.len(), function.bindings.len());
                    }
                    Err(error) => seen.note("metadata", &error),
                }
            }
        }
        Some(Content::RpcLog(log)) => {
            let line = log_line(log, 100);
            assert!(line.as_ref().is_none_or(|line| line.message.len() <= 100));
            seen.note("log", &line.map(|line| line.level));
        }
        other => seen.note("message", &other),
    }
}

/// A value sent to a worker with all capabilities round-trips.
fn again(value: &Value) {
    let modern =
        Capabilities { collections: true, body_only: true, body_bytes: true, ..Capabilities::default() };
    if matches!(value, Value::Http(_)) {
        return drop(typed_data(value.clone(), modern));
    }
    let found = value_from(typed_data(value.clone(), modern)).unwrap();
    assert_eq!(format!("{found:?}"), format!("{value:?}"));
}

fn seeds() -> Vec<Vec<u8>> {
    let data = |data| Some(rpc::TypedData { data: Some(data) });
    let output = |name: &str, value| rpc::ParameterBinding {
        name: name.into(),
        rpc_data: data(value).map(rpc::parameter_binding::RpcData::Data),
    };
    let response = rpc::InvocationResponse {
        invocation_id: "1".into(),
        output_data: vec![
            output("a", rpc::typed_data::Data::Json("{}".into())),
            output("b", rpc::typed_data::Data::Int(5)),
        ],
        return_value: data(rpc::typed_data::Data::String("x".into())),
        result: Some(rpc::StatusResult { status: 1, ..Default::default() }),
    };
    let binding = r#"{"name":"e","type":"eventHubTrigger","direction":"in"}"#;
    let metadata = rpc::RpcFunctionMetadata {
        name: "f".into(),
        raw_bindings: vec![binding.into()],
        ..Default::default()
    };
    let contents = [
        Content::InvocationResponse(response),
        Content::FunctionMetadataResponse(rpc::FunctionMetadataResponse {
            function_metadata_results: vec![metadata],
            ..Default::default()
        }),
        Content::RpcLog(rpc::RpcLog { message: "words".into(), level: 2, ..Default::default() }),
    ];
    let message = |content| StreamingMessage { request_id: "r".into(), content: Some(content) };
    let mut seeds: Vec<Vec<u8>> =
        contents.into_iter().map(|content| message(content).encode_to_vec()).collect();
    seeds.push(format!(r#"{{"bindings":[{binding}],"disabled":false}}"#).into_bytes());
    seeds
}
