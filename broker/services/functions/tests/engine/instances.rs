//! The purge of a deleted app's orchestration instances.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use async_trait::async_trait;
use bytes::Bytes;
use fleetline_functions::workflow_api::{DurableApi, DurableRequest};
use fleetline_hub::stream::HubError;
use serde_json::json;

use super::fakes::{Rig, handler, outputs};
use super::groups::app;

/// A management API whose purges fail until it is available.
#[derive(Default)]
struct Purges {
    is_available: AtomicBool,
}

#[async_trait]
impl DurableApi for Purges {
    async fn answer(&self, _request: DurableRequest) -> http::Response<Bytes> {
        http::Response::default()
    }

    async fn count_live(&self, _app: &str) -> Result<u64, HubError> {
        Ok(0)
    }

    async fn forget_app(&self, _app: &str) {}

    async fn try_forget_app(&self, _app: &str) -> Result<(), HubError> {
        if self.is_available.load(Ordering::SeqCst) {
            Ok(())
        } else {
            Err(HubError::Unavailable("made to fail".into()))
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_name_is_not_used_again_until_its_instances_are_purged() {
    let rig = Rig::new(1, 1, handler(|_, _| outputs(&[])));
    let purges = Arc::new(Purges::default());
    rig.services[0].serve_durable(Arc::<Purges>::downgrade(&purges));
    rig.deploy("one", app(&["a"], "")).await;
    rig.services[0].delete("one").await.unwrap();

    let archive = rig.archive(&app(&["a"], ""), &json!({}));
    let refused = rig.services[0].deploy("one", archive, Default::default()).await.unwrap_err().to_string();
    assert!(refused.contains("the deleted app one"), "{refused}");
    purges.is_available.store(true, Ordering::SeqCst);
    assert_eq!(rig.deploy("one", app(&["a"], "")).await, 1);
}
