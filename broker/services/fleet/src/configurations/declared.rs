//! The section `configurations` of the hub file.

use async_trait::async_trait;
use fleetline_access::Action;
use fleetline_hub::http::rest::RestError;
use fleetline_iothub::errors::ErrorCode;
use fleetline_iothub::model::IfMatch;
use fleetline_runtime::resources::{
    Entry, Listing, Plan, ResourceError, ResourceKind, ResourceResult, Resources, Stored, parse,
};
use fleetline_settings::hub_file::registry::CONFIGURATIONS;
use serde_json::{Value, json};

use super::Configurations;
use super::document::{Configuration, Given, check_id};
use super::routes::{check_limits, remove, store};

fn describe(stored: &Configuration) -> Value {
    json!({
        "content": stored.content,
        "targetCondition": stored.target_condition,
        "priority": stored.priority,
        "labels": stored.labels,
        "metrics": stored.metrics,
        "schemaVersion": stored.schema_version,
    })
}

fn requested(value: &Value) -> ResourceResult<Given> {
    let mut body = value.clone();
    body["metrics"] = json!({ "queries": value["metrics"] });
    parse("content", &body)
}

fn located(error: RestError) -> ResourceError {
    let place = match error.code() {
        ErrorCode::InvalidConfigurationContent | ErrorCode::CannotModifyImmutableConfigurationContent => {
            "content"
        }
        ErrorCode::InvalidConfigurationCustomMetricsQuery => "metrics",
        _ => "",
    };
    ResourceError::invalid(place, error.text)
}

#[async_trait]
impl Resources for Configurations {
    fn kind(&self) -> ResourceKind {
        ResourceKind::new(
            &CONFIGURATIONS,
            &[Action::ReadConfigurations],
            &[Action::WriteConfigurations],
            Action::DeleteConfigurations,
        )
    }

    async fn list(&self, _from: &str) -> ResourceResult<Listing> {
        let snapshot = self.catalog.read().await?;
        let active = snapshot.items.iter().filter(|(_, stored)| !stored.deleted);
        Ok(active.map(|(id, stored)| (id.clone(), describe(stored))).collect())
    }

    async fn read(&self, name: &str) -> ResourceResult<Option<Stored>> {
        let snapshot = self.catalog.read().await?;
        let found = snapshot.items.get(name).filter(|stored| !stored.deleted);
        Ok(found.map(|stored| Stored { value: describe(stored), identity: stored.number.to_string() }))
    }

    async fn check(&self, entry: Entry<'_>, _plan: &Plan) -> ResourceResult<Value> {
        check_id(entry.name)?;
        let given = requested(entry.value)?;
        let snapshot = self.catalog.current();
        let new = match snapshot.items.get(entry.name).filter(|stored| !stored.deleted) {
            Some(old) => given.update(old, self.fleet.now_ms()),
            None => given.create(self.fleet.new_number(), self.fleet.now_ms()),
        };
        let new = new.map_err(located)?;
        check_limits(entry.name, &new, &snapshot).map_err(located)?;
        Ok(describe(&new))
    }

    async fn write(&self, entry: Entry<'_>) -> ResourceResult<()> {
        store(self, entry.name, &requested(entry.value)?, entry.current.map(|_| IfMatch::Any)).await?;
        Ok(())
    }

    async fn delete(&self, name: &str, _current: &Stored) -> ResourceResult<()> {
        Ok(remove(self, name, None).await?)
    }
}
