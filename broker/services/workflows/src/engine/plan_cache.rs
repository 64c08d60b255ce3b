//! A node's cache of plans, so that a plan isn't encoded for each start or compiled for each run that wakes.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use fleetline_workflow::Plan;
use parking_lot::Mutex;

use super::stored;

/// The cache is emptied when its definitions exceed this size as JSON.
const CACHE_BYTES_MAX: usize = 4 << 20;

#[derive(Default)]
pub(super) struct Plans(Mutex<Cache>);

#[derive(Default)]
struct Cache {
    compiled: HashMap<Bytes, Arc<Plan>>,
    /// By the plan's address. The entry keeps the plan alive, so the address isn't reused.
    encoded: HashMap<usize, (Arc<Plan>, fleetline_runs::Plan)>,
    bytes: usize,
}

impl Plans {
    pub(super) fn get(&self, hash: &Bytes) -> Option<Arc<Plan>> {
        self.0.lock().compiled.get(hash).cloned()
    }

    /// The stored form of a plan.
    pub(super) fn encode(&self, plan: &Arc<Plan>) -> fleetline_runs::Plan {
        if let Some((_, encoded)) = self.0.lock().encoded.get(&Arc::as_ptr(plan).addr()) {
            return encoded.clone();
        }
        let encoded = stored::encode_plan(plan);
        self.insert(plan, encoded.clone());
        encoded
    }

    /// Compiles a stored plan.
    pub(super) fn decode(&self, encoded: fleetline_runs::Plan) -> Result<Arc<Plan>, String> {
        if let Some(plan) = self.get(&encoded.hash) {
            return Ok(plan);
        }
        let plan = stored::decode_plan(&encoded.content)?;
        self.insert(&plan, encoded);
        Ok(plan)
    }

    fn insert(&self, plan: &Arc<Plan>, encoded: fleetline_runs::Plan) {
        let bytes = plan.definition().size() + plan.parameters().size();
        let mut cache = self.0.lock();
        if cache.bytes > CACHE_BYTES_MAX {
            *cache = Cache::default();
        }
        cache.bytes += bytes;
        cache.compiled.insert(encoded.hash.clone(), plan.clone());
        cache.encoded.insert(Arc::as_ptr(plan).addr(), (plan.clone(), encoded));
    }
}
