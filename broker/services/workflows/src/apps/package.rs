//! One version of an app: its workflows after ARM expressions and parameter files have been resolved, without secrets.
//!
//! A package is a JSON blob in a partition.

use std::collections::BTreeMap;

use bytes::Bytes;
use fleetline_bindings::blob_store::{BlobError, BlobRef, BlobStore};
use fleetline_devices::after_restore::documents::{AfterRestore, DocumentKind};
use fleetline_expression::{Object, Value};
use fleetline_hub::devices::hub::DeviceHub;
use fleetline_hub::http::rest::RestError;
use fleetline_runtime::{Codec, Table};
use fleetline_workflow::project::{ACCESS_CONTROL, Project, WorkflowFile};
use serde::{Deserialize, Serialize};

use super::manifest::{Manifest, Version, find, internal};

const CHUNKS: Table<Bytes> = Table::new("wf/a/", Codec::RAW);
pub(super) const BLOBS: BlobStore = BlobStore::new(CHUNKS);

/// All kinds of documents that this crate writes.
pub const DOCUMENTS: &[DocumentKind] = &[CHUNKS.after_restore(AfterRestore::Keep)];

/// The content of a version.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Package {
    pub(crate) workflows: BTreeMap<String, StoredWorkflow>,
    /// The project's `connections.json`, which says what connector each connection stands for.
    pub(super) connections: Value,
}

/// A workflow in a [`Package`].
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct StoredWorkflow {
    pub(crate) definition: Value,
    pub(crate) stateless: bool,
    parameters: Object,
    /// The parameters whose values are in the manifest.
    pub(crate) secure: Vec<String>,
}

impl Package {
    /// The largest package.
    pub(crate) const BYTES_MAX: usize = 16 << 20;

    /// The package of a project. The project's secrets go into `manifest`.
    pub(super) fn split(project: &Project, manifest: &mut Manifest) -> Package {
        manifest.settings.clone_from(&project.settings);
        let mut workflows = BTreeMap::new();
        for file in &project.workflows {
            let (secrets, parameters): (Object, Object) =
                file.parameters.clone().into_iter().partition(|(name, _)| is_listed(&file.secure, name));
            if !secrets.is_empty() {
                manifest.secrets.entry(file.name.clone()).or_default().extend(secrets);
            }
            let stored = StoredWorkflow {
                definition: file.definition.clone(),
                stateless: file.stateless,
                parameters,
                secure: file.secure.clone(),
            };
            workflows.insert(file.name.clone(), stored);
        }
        Package { workflows, connections: project.connections.clone() }
    }

    /// The reverse of [`Package::split`].
    pub(super) fn project(&self, manifest: &Manifest) -> Project {
        let file = |(name, stored): (&String, &StoredWorkflow)| {
            let mut file = WorkflowFile {
                name: name.clone(),
                file: [name, "/workflow.json"].concat(),
                definition: stored.definition.clone(),
                stateless: stored.stateless,
                enabled: true,
                parameters: stored.parameters.clone(),
                secure: stored.secure.clone(),
                lines: Default::default(),
            };
            add_stored_secrets(&mut file, manifest);
            file
        };
        Project {
            workflows: self.workflows.iter().map(file).collect(),
            connections: self.connections.clone(),
            settings: manifest.settings.clone(),
            ignored: Vec::new(),
            problems: Vec::new(),
        }
    }

    /// The workflow with this name, in any case.
    pub(crate) fn workflow(&self, name: &str) -> Option<&StoredWorkflow> {
        find(&self.workflows, name).map(|(_, stored)| stored)
    }

    pub(crate) async fn read(
        devices: &dyn DeviceHub,
        app: &str,
        version: &Version,
    ) -> Result<Package, RestError> {
        let bytes = BLOBS.get(devices, app, &version.package).await.map_err(blob_error)?;
        serde_json::from_slice(&bytes)
            .map_err(|error| internal(format!("version {} of {app} can't be read: {error}", version.version)))
    }

    pub(super) async fn write(&self, devices: &dyn DeviceHub) -> Result<BlobRef, RestError> {
        let bytes = serde_json::to_vec(self).map_err(internal)?;
        if bytes.len() > Package::BYTES_MAX {
            return Err(RestError::invalid(format!(
                "the app's workflows are larger than {} bytes",
                Package::BYTES_MAX
            )));
        }
        BLOBS.put(devices, &bytes.into()).await.map_err(blob_error)
    }
}

impl StoredWorkflow {
    /// Adds the definition to a response or an exported file, and the access rules beside it, as Azure has them.
    pub(crate) fn add_definition(&self, properties: &mut Value) {
        let mut definition = self.definition.clone();
        let rules = definition.remove(ACCESS_CONTROL);
        properties.insert("definition", definition);
        if let Some(rules) = rules {
            properties.insert(ACCESS_CONTROL, rules);
        }
    }

    /// The plain parameters whose values don't come from the definition's defaults.
    pub(crate) fn given_parameters(&self) -> impl Iterator<Item = (&String, &Value)> {
        let declared = &self.definition["parameters"];
        self.parameters
            .iter()
            .filter(|(name, value)| declared[name.as_str()].get("defaultValue") != Some(*value))
    }

    /// The parameters as responses and exported files have them. A secure parameter has its type in place of its value.
    pub(crate) fn shown_parameters(&self) -> Object {
        let plain = self
            .given_parameters()
            .map(|(name, value)| (name.clone(), Value::object([("value", value.clone())])));
        let secure =
            self.secure.iter().map(|name| (name.clone(), Value::object([("type", "SecureString".into())])));
        plain.chain(secure).collect()
    }
}

/// Fills in the secure parameters that have no value in the file, and a value from an earlier deployment.
pub(super) fn add_stored_secrets(file: &mut WorkflowFile, manifest: &Manifest) {
    for (name, value) in manifest.secrets.get(&file.name).into_iter().flatten() {
        if !is_listed(file.parameters.keys(), name) {
            file.parameters.insert(name.clone(), value.clone());
            mark_secure(file, name);
        }
    }
}

pub(super) fn mark_secure(file: &mut WorkflowFile, name: &str) {
    if !is_listed(&file.secure, name) {
        file.secure.push(name.to_owned());
    }
}

pub(super) fn is_listed<'a>(names: impl IntoIterator<Item = &'a String>, name: &str) -> bool {
    names.into_iter().any(|listed| listed.eq_ignore_ascii_case(name))
}

fn blob_error(error: BlobError) -> RestError {
    match error {
        BlobError::Hub(error) => error.into(),
        other => internal(other),
    }
}
