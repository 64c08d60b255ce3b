//! Delivery feedback over HTTP: a service receives locked records, and then completes or abandons them.
//!
//! Records are stored in their devices' partitions. A response has the records of one partition, which its lock token names.
//! The search starts at a random partition, so that none starves.

use fleetline_devices::{LockFeedback, Op, Settle, SettleFeedback};
use fleetline_hub::devices::feedback;
use fleetline_hub::http::rest::RestError;
use fleetline_iothub::errors::ErrorCode;
use fleetline_types::PartitionId;
use http::StatusCode;

use crate::call::Call;
use crate::reply::{self, Answer};

/// How long a lock holds unless the caller says otherwise.
const LOCK_MS: u64 = 60_000;

/// GET `/messages/serviceBound/feedback`.
pub(super) async fn receive(call: &Call) -> Answer {
    let partitions = call.hub().partitions();
    let lock_ms = call.lock_ms(LOCK_MS)?;
    let mut random = [0; 4];
    call.hub().random(&mut random);
    let first = u32::from_le_bytes(random) % partitions.max(1);
    for step in 0..partitions {
        let partition = (first + step) % partitions;
        let token = format!("{}-{partition}", call.guid());
        let op = Op::LockFeedback(LockFeedback { token: token.clone(), lock_ms });
        let reply = call.hub().change(PartitionId(partition), op).await?;
        if !reply.feedback.is_empty() {
            let body = feedback::body(&reply.feedback);
            let mut response = reply::text(StatusCode::OK, feedback::MEDIA_TYPE, body);
            reply::put_etag(&mut response, &token);
            return Ok(response);
        }
    }
    Ok(reply::empty(StatusCode::NO_CONTENT))
}

/// Completes or abandons the records of a lock token.
pub(super) async fn settle(call: &Call, settle: Settle) -> Answer {
    let token = call.params.get("lock").trim_matches('"');
    let partition = token.rsplit_once('-').and_then(|(_, partition)| partition.parse::<u32>().ok());
    let partition = partition.filter(|partition| *partition < call.hub().partitions()).ok_or_else(|| {
        RestError::coded(ErrorCode::DeviceMessageLockLost, "this is not a lock token for feedback")
    })?;
    let op = Op::SettleFeedback(SettleFeedback { token: token.to_owned(), settle: settle as i32 });
    call.hub().change(PartitionId(partition), op).await?;
    Ok(reply::empty(StatusCode::NO_CONTENT))
}
