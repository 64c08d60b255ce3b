//! Tests of the service on the in-memory hub.
