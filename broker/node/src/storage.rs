//! The data directory, and the stores in it.

pub(crate) mod ca_export;
pub(crate) mod client_files;
pub(crate) mod damaged_state;
pub(crate) mod data_dir;
pub(crate) mod data_key;
pub(crate) mod encryption;
pub(crate) mod file_descriptors;
pub(crate) mod files;
pub(crate) mod incarnation;
pub(crate) mod only_copies;
pub(crate) mod ownership;
pub(crate) mod probation;
pub(crate) mod restore_dir;
pub(crate) mod spare_keeper;
pub(crate) mod spare_state;
pub(crate) mod stores;
pub(crate) mod uploads;
