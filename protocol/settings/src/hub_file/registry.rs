//! The sections `devices`, `modules` and `configurations`.

use fleetline_iothub::names::{check_device_id, check_module_id};
use serde_json::json;

use crate::{Property, Schema, Setting, checks, object, one_of};

/// Devices.
pub const DEVICES: Setting = Setting::new(
    "devices",
    "devices with their credentials, tags and desired properties",
    Schema::map("DEVICE", device_id, &DEVICE, Schema::UNLIMITED),
)
.with_remarks("A device can't be pruned while it has a module or a child device that would stay.")
.with_example(r#"{ "pump-1": { "tags": { "site": "north" }, "desired": { "interval": 30 } } }"#);

/// Modules.
pub const MODULES: Setting = Setting::new(
    "modules",
    "modules with their credentials, tags and desired properties",
    Schema::map("DEVICE/MODULE", module_name, &MODULE, Schema::UNLIMITED),
)
.with_remarks("The device must exist, or be in the same file.")
.with_example(r#"{ "pump-1/filter": { "desired": { "threshold": 5 } } }"#);

const TEXT: Schema = Schema::text(checks::any);
/// An empty key would request a new key each time.
const KEY: Schema = Schema::secret(|text| checks::non_empty(text.trim()));

const AUTHENTICATION: Property = Property::new(
    "authentication",
    "If omitted, it follows from the given keys or thumbprints. Without those, an existing identity keeps its credentials, and a \
     new identity gets keys.",
    one_of!["sas", "selfSigned", "certificateAuthority", "none"],
);
const PRIMARY_KEY: Property = Property::new("primaryKey", "A key in Base64.", KEY);
const SECONDARY_KEY: Property = Property::new("secondaryKey", "A second key.", KEY);
const PRIMARY_THUMBPRINT: Property =
    Property::new("primaryThumbprint", "The SHA-1 or SHA-256 thumbprint of a self-signed certificate.", TEXT);
const SECONDARY_THUMBPRINT: Property = Property::new("secondaryThumbprint", "A second thumbprint.", TEXT);
const TAGS: Property =
    Property::new("tags", "Tags that are merged into the twin. `null` removes a tag.", Schema::JSON_OBJECT);
const DESIRED: Property = Property::new(
    "desired",
    "Desired properties that are merged into the twin. `null` removes a property.",
    Schema::JSON_OBJECT,
);

const DEVICE: Schema = object![
    AUTHENTICATION,
    PRIMARY_KEY,
    SECONDARY_KEY,
    PRIMARY_THUMBPRINT,
    SECONDARY_THUMBPRINT,
    Property::new(
        "status",
        "If omitted, an existing device keeps its status.",
        one_of!["enabled", "disabled"]
    ),
    Property::new("statusReason", "The reason for the status.", TEXT),
    Property::new("edge", "Whether it is an IoT Edge device. If omitted, it keeps its value.", Schema::BOOLEAN),
    Property::new(
        "parent",
        "The ID of the IoT Edge gateway that it connects through. If omitted, it stays. An empty string removes it.",
        Schema::text(|id| if id.is_empty() { Ok(()) } else { device_id(id) })
    ),
    TAGS,
    DESIRED,
]
.with_defaults(|| json!({ "edge": false, "tags": {}, "desired": {} }));

const MODULE: Schema = object![
    AUTHENTICATION,
    PRIMARY_KEY,
    SECONDARY_KEY,
    PRIMARY_THUMBPRINT,
    SECONDARY_THUMBPRINT,
    Property::new(
        "managedBy",
        "Who manages the module, such as `iotEdge`. If omitted, it keeps its value.",
        TEXT
    ),
    TAGS,
    DESIRED,
]
.with_defaults(|| json!({ "tags": {}, "desired": {} }));

pub(super) fn device_id(id: &str) -> Result<(), String> {
    check_device_id(id).map_err(|error| error.to_string())
}

fn module_name(name: &str) -> Result<(), String> {
    let (device, module) = name.split_once('/').ok_or("name a module as DEVICE/MODULE")?;
    device_id(device)?;
    check_module_id(module).map_err(|error| error.to_string())
}

/// Configurations and IoT Edge deployments.
pub const CONFIGURATIONS: Setting = Setting::new(
    "configurations",
    "automatic configurations of twins, and IoT Edge deployments",
    Schema::map("ID", checks::non_empty, &CONFIGURATION, Schema::UNLIMITED),
)
.with_remarks("The content of a configuration can't change. Give the new content a new ID.")
.with_example(
    r#"{ "north-1": { "targetCondition": "tags.site = 'north'", "priority": 10,
               "content": { "deviceContent": { "properties.desired.limits": { "rpm": 900 } } } } }"#,
);

const TEXTS: Schema = Schema::map("NAME", checks::any, &TEXT, Schema::UNLIMITED);

const CONTENT: Schema = object![
    Property::new("deviceContent", "Values by their path in a device's twin.", Schema::JSON_OBJECT),
    Property::new("moduleContent", "Values by their path in a module's twin.", Schema::JSON_OBJECT),
    Property::new("modulesContent", "The manifest of an IoT Edge deployment.", Schema::JSON_OBJECT),
];

const CONFIGURATION: Schema = object![
    Property::new("content", "Exactly one of the three kinds of content.", CONTENT.required()),
    Property::new("targetCondition", "Selects the twins. If empty, it selects no twin.", TEXT),
    Property::new("priority", "The higher priority wins a conflict.", Schema::number(0..=u32::MAX as u64)),
    Property::new("labels", "Labels for your own use.", TEXTS),
    Property::new("metrics", "The queries of custom metrics.", TEXTS),
    Property::new("schemaVersion", "A version for your own use. It is set only at creation.", TEXT),
]
.with_defaults(
    || json!({ "targetCondition": "", "priority": 0, "labels": {}, "metrics": {}, "schemaVersion": "1.0" }),
);
