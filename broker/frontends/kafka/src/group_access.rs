//! Passes a connection's group requests to `groups` with the client's permissions, and audits deletions and resets.

use fleetline_access::audit::{Kind, Outcome};
use fleetline_access::decision::{AuditTrail, Denied};
use fleetline_access::{Action, Resource};
use fleetline_kafka::{
    DeletableGroupResult, DeleteGroupsRequest, DeleteGroupsResponse, ErrorCode, OffsetCommitRequest,
    OffsetCommitResponse, OffsetDeleteRequest, OffsetDeleteResponse, Request, RequestHeader, Response,
};

use crate::client::Client;
use crate::errors::Refusal;
use crate::groups::{Caller, distinct, refused_commit};

/// Returns `None` for a request that is not about consumer groups.
pub(crate) async fn answer(client: Client<'_>, header: &RequestHeader, request: Request) -> Option<Response> {
    match request {
        Request::DeleteGroups(request) => delete_groups(client, header, request).await.map(Response::from),
        Request::OffsetDelete(request) => delete_offsets(client, header, request).await.map(Response::from),
        // A commit without a generation comes from a tool, or from a consumer that assigns its partitions itself.
        Request::OffsetCommit(request)
            if request.generation_id < 0
                && client.front.groups.is_foreign(&request.group_id, client.login.policy()).await =>
        {
            reset_offsets(client, header, request).await.map(Response::from)
        }
        request => handle(client, header, request).await,
    }
}

async fn handle(client: Client<'_>, header: &RequestHeader, request: Request) -> Option<Response> {
    let settings = client.front.devices.settings();
    let login = client.login;
    let host = client.address().ip().to_string();
    let may_read = |topic: &str| login.may(&settings, Action::ReadEvents, topic);
    let caller = Caller {
        host: &host,
        policy: login.policy(),
        may_use_groups: login.principal.may(Action::ReadEvents, Resource::AnyStream),
        is_restricted: !login.principal.may(Action::ReadEvents, Resource::Hub),
        is_observer: !login.principal.may(Action::WriteKafkaGroups, Resource::Hub),
        may_read: &may_read,
    };
    client.front.groups.handle(&caller, header, request).await
}

async fn delete_groups(
    client: Client<'_>,
    header: &RequestHeader,
    request: DeleteGroupsRequest,
) -> Option<DeleteGroupsResponse> {
    let mut results = Vec::new();
    for group_id in distinct(request.groups_names) {
        let error_code = match begin(client, header, "delete Kafka group", &group_id).await {
            Ok(mut trail) => {
                let single = DeleteGroupsRequest { groups_names: vec![group_id.clone()] };
                let response = handle(client, header, single.into()).await?;
                let code = DeleteGroupsResponse::try_from(response).ok()?.results.first()?.error_code;
                trail.finish(client.front.devices.now_ms(), outcome(code)).await;
                code
            }
            Err(code) => code,
        };
        results.push(DeletableGroupResult { group_id, error_code });
    }
    Some(DeleteGroupsResponse { results, ..Default::default() })
}

async fn delete_offsets(
    client: Client<'_>,
    header: &RequestHeader,
    request: OffsetDeleteRequest,
) -> Option<OffsetDeleteResponse> {
    let mut trail = match begin(client, header, "delete Kafka offsets", &request.group_id).await {
        Ok(trail) => trail,
        Err(error_code) => return Some(OffsetDeleteResponse { error_code, ..Default::default() }),
    };
    let response = OffsetDeleteResponse::try_from(handle(client, header, request.into()).await?).ok()?;
    // The request counts as done if it has deleted any offset.
    let code = (response.topics.iter().flat_map(|topic| &topic.partitions))
        .min_by_key(|partition| partition.error_code != ErrorCode::NONE)
        .map_or(response.error_code, |partition| partition.error_code);
    trail.finish(client.front.devices.now_ms(), outcome(code)).await;
    Some(response)
}

/// Moves the offsets of another policy's group.
async fn reset_offsets(
    client: Client<'_>,
    header: &RequestHeader,
    request: OffsetCommitRequest,
) -> Option<OffsetCommitResponse> {
    let mut trail = match begin(client, header, "reset Kafka offsets", &request.group_id).await {
        Ok(trail) => trail,
        Err(code) => return Some(refused_commit(&request, code)),
    };
    for topic in &request.topics {
        let offsets =
            topic.partitions.iter().map(|at| format!("{}={}", at.partition_index, at.committed_offset));
        trail.details().add(|| format!("{}: {}", topic.name, offsets.collect::<Vec<_>>().join(" ")));
    }
    let response = OffsetCommitResponse::try_from(handle(client, header, request.into()).await?).ok()?;
    let codes =
        response.topics.iter().flat_map(|topic| &topic.partitions).map(|partition| partition.error_code);
    let code = codes.min_by_key(|code| *code != ErrorCode::NONE).unwrap_or(ErrorCode::NONE);
    trail.finish(client.front.devices.now_ms(), outcome(code)).await;
    Some(response)
}

/// Starts the audit record of a change. After an error, the change must not run.
async fn begin(
    client: Client<'_>,
    header: &RequestHeader,
    action: &'static str,
    group: &str,
) -> Result<AuditTrail, ErrorCode> {
    // Every consumer may delete its own groups, and must not be able to push the hub's changes out of the log.
    let mut trail = client.audit_trail(Kind::Devices, action, group);
    let principal = Ok(client.login.principal.clone());
    let Err(denied) = trail.decide(principal, Action::ReadEvents, Resource::AnyStream).await else {
        return Ok(trail);
    };
    let code = match denied {
        Denied::Login(_) => ErrorCode::GROUP_AUTHORIZATION_FAILED,
        Denied::Unaudited(_) => ErrorCode::UNKNOWN_SERVER_ERROR,
    };
    Refusal::new(code, format!("group {group:?}: {denied}")).report(client.address(), header.api_key, "");
    Err(code)
}

fn outcome(code: ErrorCode) -> Outcome {
    match code {
        ErrorCode::NONE => Outcome::Done,
        ErrorCode::GROUP_AUTHORIZATION_FAILED | ErrorCode::TOPIC_AUTHORIZATION_FAILED => Outcome::Refused,
        // The coordinator may have failed after its write.
        ErrorCode::NOT_COORDINATOR | ErrorCode::UNKNOWN_SERVER_ERROR => Outcome::Unknown,
        _ => Outcome::Failed,
    }
}
