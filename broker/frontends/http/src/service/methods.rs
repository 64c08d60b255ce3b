//! The route for direct methods. `fleetline_hub::devices::methods` makes the call.

use fleetline_hub::devices::methods::Invocation;
use fleetline_iothub::model::CloudToDeviceMethod;

use crate::call::Call;
use crate::reply::{self, Answer};

/// POST `/twins/{id}/methods`.
pub(super) async fn invoke(call: &mut Call) -> Answer {
    let key = call.identity();
    let asked: CloudToDeviceMethod = call.service_object("method").await?;
    call.audited_details().add(|| format!("method {:.256}", asked.method_name));
    reply::json(&Invocation::new(&asked)?.invoke(&*call.gateway().hub, &key).await?)
}
