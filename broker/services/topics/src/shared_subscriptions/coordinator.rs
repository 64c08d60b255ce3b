//! Routes a member's calls to the coordinator of its share, which is the leader of the share's home partition.
//!
//! Invariant: a share has one coordinator, because each write of its document is a compare-and-set.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use fleetline_hub::cluster::Cluster;
use fleetline_runtime::Codec;
use fleetline_runtime::retry::Retry;
use fleetline_runtime::rpc::Method;
use fleetline_topics::{Message as Stored, message};
use fleetline_types::PartitionId;
use fleetline_types::cause::Cause;
use parking_lot::Mutex;

use super::active_share::{
    ANSWER_GRACE, ActiveShare, FETCH_WAIT, RETRY_DELAY, ShareContext, not_coordinator,
};
use super::rows::{ShareAnswer, ShareCall};
use crate::delivery::slow_subscribers::SlowClient;
use crate::error::TopicsError;
use crate::rpc::CallNumber;
use crate::tasks::Tasks;

/// A member's call to the coordinator of its share.
pub(crate) const SHARE_CALL: Method<ShareCall, ShareAnswer> =
    CallNumber::SharedSubscription.method(Codec::protobuf(), Codec::protobuf());
/// How long a new member looks for the coordinator. One call to a node that stalls or loses the leadership can take 10 s.
const JOIN_TIMEOUT: Duration = Duration::from_secs(25);
/// The longest interval between a member's calls.
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(4);

/// The shared subscriptions, as this node calls and coordinates them.
pub struct SharedSubscriptions {
    cluster: Arc<dyn Cluster>,
    context: ShareContext,
    /// The shares that this node coordinates, by `{group}/{filter}`.
    active: Mutex<HashMap<String, Arc<ActiveShare>>>,
    tasks: Tasks,
}

impl SharedSubscriptions {
    pub(crate) fn new(cluster: Arc<dyn Cluster>, context: ShareContext, tasks: Tasks) -> SharedSubscriptions {
        SharedSubscriptions { cluster, context, active: Mutex::default(), tasks }
    }

    /// Makes a member's first call, and repeats it while the share's leader changes.
    ///
    /// # Errors
    /// When the share is full, or no leader answers in time.
    pub async fn join(&self, call: &ShareCall) -> Result<(), TopicsError> {
        let mut retry = Retry::every(RETRY_DELAY).within(JOIN_TIMEOUT);
        let call = ShareCall { joins: true, ..call.clone() };
        loop {
            let Err(error) = self.call(&call).await else { return Ok(()) };
            if Cause::ShareFull.is_in(&error.to_string()) || retry.is_expired() {
                return Err(error);
            }
            retry.wait().await;
        }
    }

    /// Sends a member's call to the coordinator, and returns the messages for the member.
    ///
    /// # Errors
    /// When the coordinator is unreachable or has changed. The call has to be repeated.
    pub async fn call(&self, call: &ShareCall) -> Result<Vec<(PartitionId, Stored)>, TopicsError> {
        let home = self.context.documents.home(&call.share);
        let answer = SHARE_CALL.call_leader(&*self.cluster, home, call, FETCH_WAIT + ANSWER_GRACE).await?;
        let given = answer.messages.iter();
        Ok(given
            .filter_map(|row| Some((PartitionId(row.partition), message::of_document(&row.message)?)))
            .collect())
    }

    /// The slow members of the shares that this node coordinates.
    pub(crate) fn slow_members(&self) -> Vec<SlowClient> {
        let shares: Vec<Arc<ActiveShare>> = self.active.lock().values().cloned().collect();
        shares.iter().flat_map(|running| running.state.lock().slow_members()).collect()
    }

    /// Answers a member, and activates its share on this node if necessary.
    pub(crate) async fn on_call(self: &Arc<Self>, call: ShareCall) -> Result<ShareAnswer, String> {
        if !self.context.documents.leads_home_of(&call.share) {
            return Err(not_coordinator());
        }
        let share = self.active.lock().entry(call.share.clone()).or_default().clone();
        share
            .begun
            .get_or_try_init(|| self.activate(&share, &call))
            .await
            .map_err(|error| error.to_string())?;
        share.answer(&self.context, &call).await
    }

    async fn activate(
        self: &Arc<Self>,
        share: &Arc<ActiveShare>,
        call: &ShareCall,
    ) -> Result<(), TopicsError> {
        let home = share.begin(&self.context, call).await?;
        let this = self.clone();
        let share = share.clone();
        self.tasks.spawn(async move {
            share.run(&this.context, home).await;
            this.active.lock().retain(|_, other| !Arc::ptr_eq(other, &share));
        });
        Ok(())
    }
}
