//! Answers queries while the cluster's feature level is below 3, when a partition's leader may be unable to search.
//!
//! This node reads all identities and tests them itself. Only the basic subset of the language is available.

use bytes::Bytes;
use fleetline_access::{Action, Resource};
use fleetline_devices::{DeviceView, json};
use fleetline_hub::http::rest::RestError;
use fleetline_hub::search::{PageOptions, Position, QueryPage};
use fleetline_iothub::errors::ErrorCode;
use fleetline_twins::query::{Query, Source, Statement, parse};

use crate::call::Call;
use crate::service::identity_scan::{Place, Walk};

const UPGRADE: &str = "needs feature level 3: run `fleetline cluster upgrade finish`";

/// One page of twins. A page that reaches the scan limit can be empty although it has a continuation.
pub(super) async fn page(call: &Call, text: &str, options: &PageOptions) -> Result<QueryPage, RestError> {
    if !call.principal.may(Action::QueryTwins, Resource::Hub) {
        let reason = format!("a query with a policy that is limited to devices {UPGRADE}");
        return Err(RestError::coded(ErrorCode::IotHubUnauthorized, reason));
    }
    let query = parse(text).map_err(|_| match Statement::parse(text) {
        Ok(_) => RestError::coded(ErrorCode::FeatureNotSupported, format!("this query {UPGRADE}")),
        Err(error) => RestError::invalid(error.to_string()),
    })?;
    let limits = &call.context.limits;
    let mut walk =
        Walk::from_place(Place { partition: options.from.partition, from: options.from.key.clone() });
    let mut rows = Vec::new();
    let mut bytes = 0;
    let mut scanned = 0;
    let next = 'search: loop {
        if scanned >= limits.query_scan_max {
            break walk.place(call);
        }
        let Some(views) = walk.next(call).await? else { break None };
        scanned += views.len();
        for view in &views {
            let Some(row) = matching(&query, view)? else { continue };
            if rows.len() == options.size || bytes >= limits.page_bytes_max {
                break 'search Some(Place::at(walk.partition, &view.device.key));
            }
            bytes += row.len();
            rows.push(row);
        }
    };
    let next = next.map(|place| Position { partition: place.partition, key: place.from, returned: 0 });
    Ok(QueryPage { rows, next, plans: ["scan".to_owned()].into(), examined: scanned as u64 })
}

/// The row's JSON, if the row matches the query.
fn matching(query: &Query, found: &DeviceView) -> Result<Option<Bytes>, RestError> {
    if found.device.key.is_module() != (query.source == Source::Modules) {
        return Ok(None);
    }
    let row = json::twin(found).map_err(|error| RestError::internal(error.to_string()))?;
    Ok(query.matches(&row).then(|| row.to_string().into()))
}
