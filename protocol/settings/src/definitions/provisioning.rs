//! The setting `provisioning`: the configuration of the provisioning service. Enrollments have their own API.

use fleetline_dps::names::check_scope;

use crate::{Schema, Setting, setting_struct};

/// The configuration of the provisioning service.
pub const PROVISIONING: Setting<ProvisioningSettings> =
    Setting::new("provisioning", "device provisioning", ProvisioningSettings::SCHEMA)
        .with_remarks("Manage enrollments with `fleetline enroll`.")
        .with_example(r#"{ "scopes": ["0ne00000A1B"] }"#);

setting_struct! {
    /// The configuration of the provisioning service.
    pub struct ProvisioningSettings {
        /// The ID scopes under which devices may register. If there is none, creating an enrollment generates a scope. Add
        /// the scope of an Azure provisioning service if your devices have that scope built in.
        pub scopes: Vec<String> => Schema::list(&Schema::text(check_scope), 16),
    }
}
