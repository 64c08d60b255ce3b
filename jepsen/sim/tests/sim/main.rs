//! Tests that run whole simulations. They are compiled into the library's test executable.

#[cfg(feature = "zoo")]
mod planted;
mod seeds;
mod smoke;
mod zoo;
