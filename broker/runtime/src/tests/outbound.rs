//! The pause after a restore.

use std::pin::pin;
use std::time::Duration;

use fleetline_hub::cluster::Cluster;
use fleetline_hub::outbound::PAUSED_SETTING;
use tokio::time::timeout;

use super::hub;
use crate::outbound::Scope;

#[tokio::test(start_paused = true)]
async fn the_rule_of_a_cluster_gives_no_address_until_the_hub_is_resumed() {
    let hub = hub();
    let rule = hub.node(1).address_rule();
    hub.put(PAUSED_SETTING, "2027-03-01T11:58:00Z");
    let mut resolved = pin!(rule.resolve("127.0.0.1", 80, Scope::Standard));
    assert!(timeout(Duration::from_secs(3600), &mut resolved).await.is_err());
    hub.put(PAUSED_SETTING, "");
    assert_eq!(resolved.await.unwrap().len(), 1);
}
