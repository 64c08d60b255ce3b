//! The setting `mqtt-groups`: permissions for MQTT clients, selected by their attributes. The topics service enforces them.

use std::collections::BTreeMap;

use crate::{Schema, Setting, checks, setting_struct};

/// Groups by name.
pub const MQTT_GROUPS: Setting<BTreeMap<String, ClientGroup>> = Setting::new(
    "mqtt-groups",
    "permissions for groups of MQTT clients, selected by their attributes",
    Schema::map("GROUP", checks::lowercase_name, &ClientGroup::SCHEMA, 100),
)
.with_remarks(
    "A client has its own permissions and those of all its groups. In a filter, %u is the client's name, %c is its \
     client ID and %{site} is its attribute site. If the client lacks the attribute, the filter grants nothing.",
)
.with_example(
    r#"{
  "pumps": { "where": "attributes.kind = 'pump'", "publish": ["site/%{site}/pump/%u/#"], "subscribe": ["site/%{site}/orders"] },
  "north": { "where": "attributes.site IN ['n1', 'n2'] AND attributes.kind = 'screen'", "subscribe": ["site/%{site}/#"] }
}"#,
);

setting_struct! {
    /// The MQTT clients that meet a condition, and their permissions.
    #[non_exhaustive]
    pub struct ClientGroup {
        /// A condition over `name`, `clientId` and `attributes`, in the language of device queries.
        pub r#where: String => Schema::text(checks::condition).required(),
        /// Topic filters that members may publish to.
        pub publish: Vec<String> => Schema::list(&Schema::text(checks::topic_filter), 100),
        /// Topic filters that members may subscribe to.
        pub subscribe: Vec<String> => Schema::list(&Schema::text(checks::topic_filter), 100),
        /// Topic filters that members may never publish to.
        #[serde(skip_serializing_if = "Vec::is_empty")]
        pub deny_publish: Vec<String> => Schema::list(&Schema::text(checks::any_topic_filter), 100),
        /// Topic filters whose messages members never receive.
        #[serde(skip_serializing_if = "Vec::is_empty")]
        pub deny_subscribe: Vec<String> => Schema::list(&Schema::text(checks::any_topic_filter), 100),
    }
}
