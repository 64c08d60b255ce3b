//! The REST routes of alarms and of the health of devices. Any node answers them, by asking the monitors.
//!
//! A policy that covers only some devices sees only their alarms, and other alarms don't exist for it. A list names the
//! partitions that didn't answer.

mod alarms;
mod health;
mod lists;
mod mutes;
mod names;
mod rule_test;
mod rules;

use std::sync::Arc;

use fleetline_access::Action;
use fleetline_access::audit::Kind;
use fleetline_access::route::{Route, Scope};
use fleetline_hub::cluster::Cluster;
use fleetline_hub::devices::hub::DeviceHub;
use fleetline_hub::http::mount::HttpMount;
use fleetline_hub::http::rest::{Endpoint, RestApi};
use fleetline_runtime::Service;
use tokio::sync::Semaphore;

use crate::calls::Request;

pub(crate) struct Api {
    cluster: Arc<dyn Cluster>,
    /// A node tries one rule at a time.
    trials: Semaphore,
}

impl Api {
    pub(crate) fn new(cluster: Arc<dyn Cluster>) -> Arc<Api> {
        Arc::new(Api { cluster, trials: Semaphore::new(1) })
    }
}

impl RestApi for Api {
    const KIND: &'static str = "hub";
    const PREFIX: &'static str = "/hub/";
    const ROUTES: &'static [Endpoint<Self>] = &[
        Endpoint(
            Route::new("GET /hub/devices/{device}/health", Action::ViewDevices, "Get the health of a device"),
            |api, request| Box::pin(async move { health::of_device(&*api.cluster, request).await }),
        ),
        Endpoint(
            Route::new("GET /hub/trouble", Action::ViewDevices, "List the devices in trouble")
                .scope(Scope::AnyDevice),
            |api, request| Box::pin(async move { health::of_fleet(&*api.cluster, request).await }),
        ),
        Endpoint(
            Route::new("GET /hub/alarms", Action::ReadEvents, "List alarms").scope(Scope::AnyDevice),
            |api, request| Box::pin(async move { alarms::list(&*api.cluster, request).await }),
        ),
        Endpoint(
            Route::new("POST /hub/alarms", Action::OperateAlarms, "Raise an alarm")
                .scope(Scope::AnyDevice)
                .audited(Kind::Devices, "raise alarm"),
            |api, request| Box::pin(async move { alarms::raise(&*api.cluster, request).await }),
        ),
        Endpoint(
            Route::new("POST /hub/alarms/ack", Action::OperateAlarms, "Acknowledge many alarms")
                .scope(Scope::AnyDevice)
                .audited(Kind::Devices, "acknowledge alarms"),
            |api, request| Box::pin(async move { alarms::acknowledge_all(&*api.cluster, request).await }),
        ),
        Endpoint(
            Route::new("GET /hub/alarms/{alarm}", Action::ReadEvents, "Get an alarm").scope(Scope::AnyDevice),
            |api, request| Box::pin(async move { alarms::get(&*api.cluster, request).await }),
        ),
        Endpoint(
            Route::new("POST /hub/alarms/{alarm}/ack", Action::OperateAlarms, "Acknowledge an alarm")
                .scope(Scope::AnyDevice)
                .audited(Kind::Devices, "acknowledge alarm"),
            |api, request| {
                Box::pin(async move { alarms::change(&*api.cluster, request, Request::Acknowledge).await })
            },
        ),
        Endpoint(
            Route::new("POST /hub/alarms/{alarm}/clear", Action::OperateAlarms, "Clear an alarm")
                .scope(Scope::AnyDevice)
                .audited(Kind::Devices, "clear alarm"),
            |api, request| {
                Box::pin(async move { alarms::change(&*api.cluster, request, Request::Clear).await })
            },
        ),
        Endpoint(
            Route::new("GET /hub/alarm-mutes", Action::ReadEvents, "List the mutes of alarms")
                .scope(Scope::AnyDevice),
            |api, request| Box::pin(async move { mutes::list(&*api.cluster, request).await }),
        ),
        Endpoint(
            Route::new("POST /hub/alarm-mutes", Action::OperateAlarms, "Mute alarms")
                .scope(Scope::AnyDevice)
                .audited(Kind::Devices, "mute alarms"),
            |api, request| Box::pin(async move { mutes::create(&*api.cluster, request).await }),
        ),
        Endpoint(
            Route::new("DELETE /hub/alarm-mutes/{mute}", Action::OperateAlarms, "End a mute of alarms")
                .scope(Scope::AnyDevice)
                .audited(Kind::Devices, "unmute alarms"),
            |api, request| Box::pin(async move { mutes::delete(&*api.cluster, request).await }),
        ),
        Endpoint(
            Route::new(
                "GET /hub/alarm-rules",
                Action::ReadEvents,
                "List the counts and warnings of alarm rules",
            ),
            |api, _| Box::pin(async move { rules::list(&*api.cluster).await }),
        ),
        Endpoint(
            Route::new(
                "POST /hub/alarm-rules/test",
                Action::TestRoutes,
                "Try an alarm rule on stored messages",
            ),
            |api, request| Box::pin(async move { rule_test::run(&*api.cluster, &api.trials, request).await }),
        ),
    ];

    fn device_hub(&self) -> Arc<dyn DeviceHub> {
        self.cluster.devices()
    }
}

impl Service for Api {
    fn http_routes(self: Arc<Self>) -> Option<Arc<dyn HttpMount>> {
        Some(self)
    }
}
