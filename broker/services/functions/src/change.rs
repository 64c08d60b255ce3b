//! The kinds of changes that make `deploy` load a version of an app.

/// Why a version is loaded.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Change {
    Deployment,
    /// Functions that can't run are accepted, and all event hubs are resolved as for a new app.
    ForcedDeployment,
    /// A deployment by a hub file, which may say that its app was written for the former rules.
    HubFile {
        names_former_rules: bool,
    },
    Settings,
    Rollback,
}
