//! The golden sample of a reader's loss. It must never change after a release.

/// The name and the value of each document.
pub(crate) const DOCUMENTS: &[(&str, &str)] = &[(
    "losses/3/endpoint:db",
    r#"{"reader":"endpoint:db","partition":3,"records":6,"firstMs":1,"lastMs":2,"until":9,"assumedFrom":4,"senders":[[12638187200555641996,2,1]]}"#,
)];
