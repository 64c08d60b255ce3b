//! The bindings for Azure Storage, Cosmos DB and Event Grid: their connections, and the resources that they name.
//!
//! Invariant: the value of a binding expression can't change the structure of a path, a filter or a query. It is escaped
//! or passed as a parameter, or else it fails the invocation.

use fleetline_azure::BlobPath;
use fleetline_values::parse_size;
use fleetline_worker::Binding;
use serde_json::Value as Json;

use crate::config::expression::{ExpressionError, Scope};
use crate::external::connection::{Connection, Service, Settings, setting};
use crate::external::cosmos::{Container, IfMissing, resource_id};
use crate::external::queues::queue_name;
use crate::external::tables::{literal, table_name};
use crate::external::{INPUT_BYTES_MAX, ITEM_BYTES_MAX};

/// The setting of a storage binding without a `connection`.
pub(crate) const DEFAULT_STORAGE: &str = "AzureWebJobsStorage";
/// The names of a property in different languages and versions of the extensions.
pub(crate) const BLOB_PATH: &[&str] = &["path", "blobPath"];
const CONTAINER: &[&str] = &["containerName", "collectionName"];
/// The app setting that raises the size limit of the blobs that functions read.
const BLOB_SIZE_SETTING: &str = "FLEETLINE_MAX_BLOB_SIZE";
/// Its highest value. A blob must fit into one message to a worker, which has at most 64 MiB.
const BLOB_BYTES_MAX: usize = 60 << 20;

const SERVICES: [(&str, Service); 7] = [
    ("blob", Service::Blob),
    ("blobTrigger", Service::Blob),
    ("queue", Service::Queue),
    ("queueTrigger", Service::Queue),
    ("table", Service::Table),
    ("cosmosDB", Service::Cosmos),
    ("eventGrid", Service::EventGrid),
];

/// The service of a binding, or `None` if the hub itself serves the binding.
pub(crate) fn service_of(binding: &Binding) -> Option<Service> {
    SERVICES.into_iter().find(|(kind, _)| binding.is(kind)).map(|(_, service)| service)
}

/// A binding with its connection.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct ExternalBinding {
    pub(crate) binding: Binding,
    pub(crate) connection: Connection,
    /// The largest blob that it reads.
    pub(crate) blob_bytes_max: usize,
}

fn blob_bytes_max(settings: &Settings) -> Result<usize, String> {
    let Some(text) = setting(settings, BLOB_SIZE_SETTING) else { return Ok(INPUT_BYTES_MAX) };
    let bytes = parse_size(text).ok().and_then(|bytes| usize::try_from(bytes).ok());
    bytes
        .filter(|bytes| (INPUT_BYTES_MAX..=BLOB_BYTES_MAX).contains(bytes))
        .ok_or_else(|| format!("the app setting {BLOB_SIZE_SETTING} must be a size from 32MiB to 60MiB"))
}

fn optional<'a>(binding: &'a Binding, names: &[&str]) -> Option<&'a str> {
    names.iter().find_map(|name| binding.text(name).filter(|text| !text.is_empty()))
}

pub(crate) fn required<'a>(binding: &'a Binding, names: &[&str]) -> Result<&'a str, String> {
    optional(binding, names).ok_or_else(|| format!("the binding has no {}", names.join(" or ")))
}

fn expand(scope: &Scope, text: &str) -> Result<String, String> {
    scope.expand_external(text, |_, value| Ok(value)).map_err(|error| error.to_string())
}

impl ExternalBinding {
    /// Resolves the connection, and checks all names that don't depend on an invocation.
    pub(crate) fn read(
        service: Service,
        binding: &Binding,
        settings: &Settings,
    ) -> Result<ExternalBinding, String> {
        let named = optional(binding, &["connection", "connectionStringSetting"]);
        let connection = match service {
            Service::EventGrid => Connection::topic(
                required(binding, &["topicEndpointUri"])?,
                required(binding, &["topicKeySetting"])?,
                settings,
            ),
            Service::Cosmos if named.is_none() => {
                Connection::read(service, "CosmosDBConnectionString", settings)
                    .or_else(|_| Connection::read(service, "CosmosDB", settings))
            }
            _ => Connection::read(service, named.unwrap_or(DEFAULT_STORAGE), settings),
        }?;
        let blob_bytes_max = if service == Service::Blob { blob_bytes_max(settings)? } else { 0 };
        let external = ExternalBinding { binding: binding.clone(), connection, blob_bytes_max };
        external.check_names()?;
        Ok(external)
    }

    fn check_names(&self) -> Result<(), String> {
        let check = |names: &[&str], check: fn(&str) -> Result<String, String>| {
            let name = required(&self.binding, names)?;
            if name.contains('{') { Ok(()) } else { check(name).map(drop) }
        };
        match self.connection.service {
            Service::Blob => {
                let path = required(&self.binding, BLOB_PATH)?;
                if path.split('/').next().is_some_and(|container| container.contains('{')) {
                    return Ok(());
                }
                let blob = BlobPath::parse(self.connection.storage_account(), path)
                    .map_err(|error| error.to_string())?;
                if blob.name.is_empty() && self.binding.is_output() {
                    return Err(format!("the path {path:?} names no blob"));
                }
                Ok(())
            }
            Service::Queue => check(&["queueName"], queue_name),
            Service::Table => check(&["tableName"], table_name),
            // A `CosmosClient` parameter needs no names.
            Service::Cosmos if self.binding.supports_deferred() => Ok(()),
            Service::Cosmos => check(&["databaseName"], resource_id).and(check(CONTAINER, resource_id)),
            Service::EventGrid => Ok(()),
        }
    }

    /// The largest value that the binding can pass to its function.
    pub(crate) fn input_bytes_max(&self) -> usize {
        let has = |name: &str| optional(&self.binding, &[name]).is_some();
        match self.connection.service {
            _ if self.binding.is_output() => 0,
            Service::Table if has("partitionKey") && has("rowKey") => ITEM_BYTES_MAX,
            Service::Cosmos if has("id") => ITEM_BYTES_MAX,
            Service::Blob => self.blob_bytes_max,
            _ => INPUT_BYTES_MAX,
        }
    }

    /// An optional property, with its expressions expanded.
    pub(crate) fn text(&self, scope: &Scope, name: &str) -> Result<Option<String>, String> {
        optional(&self.binding, &[name]).map(|text| expand(scope, text)).transpose()
    }

    /// An optional number. Some languages write 0 or -1 for a number that isn't set.
    pub(crate) fn number(&self, scope: &Scope, name: &str) -> Result<Option<u64>, String> {
        let number = match self.text(scope, name)? {
            Some(text) => Some(text.parse::<i64>().map_err(|_| format!("{name} is {text:?}, not a number"))?),
            None => self.binding.property(name).and_then(Json::as_i64),
        };
        Ok(number.filter(|number| *number > 0).map(i64::unsigned_abs))
    }

    pub(crate) fn blob_path(&self, scope: &Scope) -> Result<BlobPath, String> {
        let path = required(&self.binding, BLOB_PATH)?;
        let blob = match path.split_once('/').filter(|(container, _)| !container.ends_with(':')) {
            Some((container, name)) => BlobPath::new(&expand(scope, container)?, &expand(scope, name)?),
            // The whole path is a URL, or an expression such as `{data.url}`.
            None => BlobPath::parse(self.connection.storage_account(), &expand(scope, path)?),
        };
        blob.map_err(|error| error.to_string())
    }

    pub(crate) fn queue(&self, scope: &Scope) -> Result<String, String> {
        queue_name(&expand(scope, required(&self.binding, &["queueName"])?)?)
    }

    pub(crate) fn table(&self, scope: &Scope) -> Result<String, String> {
        table_name(&expand(scope, required(&self.binding, &["tableName"])?)?)
    }

    /// A table's OData filter. Outside a string literal, an expression must be a number or a Boolean.
    pub(crate) fn filter(&self, scope: &Scope) -> Result<Option<String>, String> {
        let Some(filter) = optional(&self.binding, &["filter"]) else { return Ok(None) };
        let expanded = scope.expand_external(filter, |before, value| {
            if before.matches('\'').count() % 2 == 1 {
                Ok(literal(&value))
            } else if value.parse::<f64>().is_ok_and(f64::is_finite) || value.parse::<bool>().is_ok() {
                Ok(value)
            } else {
                Err(ExpressionError::Unquoted(value))
            }
        });
        expanded.map(Some).map_err(|error| error.to_string())
    }

    pub(crate) fn container(&self, scope: &Scope) -> Result<Container, String> {
        let database = required(&self.binding, &["databaseName"])?;
        let name = required(&self.binding, CONTAINER)?;
        let if_missing = if flag(&self.binding, "createIfNotExists") == Some(true) {
            let path = optional(&self.binding, &["partitionKey"]).unwrap_or("id");
            let throughput =
                self.number(scope, "containerThroughput")?.or(self.number(scope, "collectionThroughput")?);
            IfMissing::Create { partition_key: format!("/{}", path.trim_start_matches('/')), throughput }
        } else if database.contains('{') || name.contains('{') {
            IfMissing::Reject
        } else {
            IfMissing::Wait
        };
        let database = resource_id(&expand(scope, database)?)?;
        Ok(Container { database, name: resource_id(&expand(scope, name)?)?, if_missing })
    }

    /// The Cosmos DB query. The values of its expressions are appended to `parameters`.
    pub(crate) fn sql_query(
        &self,
        scope: &Scope,
        parameters: &mut Vec<(String, String)>,
    ) -> Result<Option<String>, String> {
        let Some(query) = optional(&self.binding, &["sqlQuery"]) else { return Ok(None) };
        let expanded = scope.expand_external(query, |_, value| {
            let name = format!("@p{}", parameters.len());
            parameters.push((name.clone(), value));
            Ok(name)
        });
        expanded.map(Some).map_err(|error| error.to_string())
    }
}

/// A boolean, or a boolean in a string.
pub(crate) fn flag(binding: &Binding, key: &str) -> Option<bool> {
    match binding.property(key)? {
        Json::Bool(flag) => Some(*flag),
        Json::String(text) => text.to_ascii_lowercase().parse().ok(),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_size_limit_of_blobs_can_be_raised() {
        let limit =
            |text: &str| blob_bytes_max(&[(BLOB_SIZE_SETTING.to_owned(), text.to_owned())].into()).ok();
        assert_eq!(["", "48MiB", "1GiB", "large"].map(limit), [Some(32 << 20), Some(48 << 20), None, None]);
    }
}
