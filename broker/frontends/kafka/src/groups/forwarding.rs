//! Takes a request about one group to the node that coordinates the group.
//!
//! Clients can't always reach that node: it may be behind a load balancer, or have no Kafka listener. The node that has
//! the client's connection authorizes the request before it forwards it. The coordinator checks the group's owner.
//! It also resolves the names of topics, so it changes offsets only under its own lease on the settings.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use fleetline_kafka::{
    ApiKey, ErrorCode, Request, RequestHeader, decode_request, decode_response, encode_request,
    encode_response,
};
use fleetline_runtime::Codec;
use fleetline_runtime::leader::wait_for;
use fleetline_runtime::rpc::{Method, Router, ServiceId};
use fleetline_types::NodeId;
use prost::Message;

use super::coordinator::{Job, Sender};
use super::membership::Outcome;
use super::{Groups, refuse};

/// How long a forwarded JoinGroup or SyncGroup can wait for the other members. The client then sends it again.
const REBALANCE_TIMEOUT: Duration = Duration::from_secs(60 * 60);
/// How long any other forwarded request can take.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);

const FORWARD: Method<Forwarded, Answer> =
    Method::new(ServiceId::KAFKA, 1, Codec::protobuf(), Codec::protobuf());

#[derive(Clone, PartialEq, Message)]
struct Forwarded {
    #[prost(string, tag = "1")]
    group: String,
    /// The client's address.
    #[prost(string, tag = "2")]
    host: String,
    /// A Kafka request without its size.
    #[prost(bytes = "bytes", tag = "3")]
    frame: Bytes,
    /// The client's policy.
    #[prost(string, tag = "4")]
    policy: String,
    /// Whether the client may use only the groups of its policy.
    #[prost(bool, tag = "5")]
    is_restricted: bool,
}

#[derive(Clone, PartialEq, Message)]
struct Answer {
    /// The Kafka error code that refuses the whole request, or 0.
    #[prost(int32, tag = "1")]
    error_code: i32,
    /// A Kafka response without its size.
    #[prost(bytes = "bytes", tag = "2")]
    frame: Bytes,
}

impl Groups {
    pub(super) fn serve_forwarded(self: &Arc<Self>) {
        let router = Router::new(ServiceId::KAFKA, Arc::downgrade(self));
        router.on(FORWARD, Groups::on_forwarded).serve(&*self.cluster);
    }

    /// Has a request handled by the group's coordinator, on this node or on another node.
    pub(super) async fn coordinate(
        &self,
        group: &str,
        sender: Sender,
        header: &RequestHeader,
        request: Request,
    ) -> Outcome {
        let node = self.coordinator(group).ok_or(ErrorCode::NOT_COORDINATOR)?;
        if node == self.cluster.node() {
            let job = Job { header: header.clone(), request, sender, only_if_expired: false };
            return self.coordinators.submit(self.partition_of(group), group, job).await;
        }
        let api_key = request.api_key();
        let waits_for_members = matches!(api_key, ApiKey::JoinGroup | ApiKey::SyncGroup);
        let timeout = if waits_for_members { REBALANCE_TIMEOUT } else { REQUEST_TIMEOUT };
        let frame = encode_request(header, &request).slice(4..);
        let Sender { host, policy, is_restricted } = sender;
        let forwarded = Forwarded { group: group.to_owned(), host, frame, policy, is_restricted };
        // A coordinator that has stalled never answers, but it loses its leadership.
        let moved = wait_for(&*self.cluster, || (self.coordinator(group) != Some(node)).then_some(()));
        let answer = tokio::select! {
            biased;
            answer = FORWARD.call(&*self.cluster, node, &forwarded, timeout) => answer,
            () = moved => return Err(ErrorCode::NOT_COORDINATOR),
        };
        let answer = answer.map_err(|error| refuse(group, ErrorCode::NOT_COORDINATOR, &error))?;
        if answer.error_code != 0 {
            return Err(i16::try_from(answer.error_code).map_or(ErrorCode::UNKNOWN_SERVER_ERROR, ErrorCode));
        }
        match decode_response(answer.frame, api_key, header.version) {
            Ok((_, response)) => Ok(response),
            Err(error) => Err(refuse(group, ErrorCode::UNKNOWN_SERVER_ERROR, &error)),
        }
    }

    async fn on_forwarded(self: Arc<Self>, _from: NodeId, forwarded: Forwarded) -> Result<Answer, String> {
        let Forwarded { group, host, frame, policy, is_restricted } = forwarded;
        let sender = Sender { host, policy, is_restricted };
        let (header, request) = decode_request(frame).map_err(|error| error.to_string())?;
        let version = header.version;
        let changes_offsets = matches!(header.api_key, ApiKey::OffsetCommit | ApiKey::OffsetDelete);
        let outcome = if changes_offsets && self.devices.try_leased_settings().await.is_none() {
            let reason = "this node has no lease on the settings, so its topics may be outdated";
            Err(refuse(&group, ErrorCode::COORDINATOR_NOT_AVAILABLE, &reason))
        } else {
            let job = Job { header, request, sender, only_if_expired: false };
            self.coordinators.submit(self.partition_of(&group), &group, job).await
        };
        Ok(match outcome {
            Ok(response) => {
                Answer { error_code: 0, frame: encode_response(0, version, &response).slice(4..) }
            }
            Err(code) => Answer { error_code: code.0.into(), frame: Bytes::new() },
        })
    }
}
