//! An empty crate whose manifest enables every dependency feature that the workspace uses.
//!
//! Cargo chooses the features of a dependency from the packages that a command selects. Two selections would compile the
//! same dependency twice, and every crate above it. `.ci/cargo` adds this package to each selection, so all builds share
//! their crates. The package has no test or program, so its own dependencies are only resolved, and never compiled.
//!
//! `.ci/check-features` fails when a feature is missing here.

// Cargo warns about dependencies that no code names.
use {
    async_nats as _, fe2o3_amqp as _, fleetline_demo as _, fleetline_fuzz as _, fleetline_local_cluster as _,
    fleetline_micro as _, fleetline_releases as _, fleetline_sim as _, fleetline_tidy as _, proptest as _,
    rumqttc as _, tun_rs as _, wat as _, wit_component as _,
};
