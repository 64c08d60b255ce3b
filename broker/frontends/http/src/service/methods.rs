//! The route for direct methods. `fleetline_hub::devices::methods` makes the call.

use fleetline_hub::devices::methods::Invocation;
use fleetline_iothub::model::{CloudToDeviceMethod, from_object};

use crate::call::Call;
use crate::errors;
use crate::reply::{self, Answer};

/// POST `/twins/{id}/methods`.
pub(super) async fn invoke(call: &mut Call) -> Answer {
    let key = call.identity();
    let body = call.service_body().await?;
    let asked: CloudToDeviceMethod =
        from_object(&body).map_err(|error| errors::malformed("method", &error))?;
    reply::json(&Invocation::new(&asked)?.invoke(&*call.gateway().hub, &key).await?)
}
