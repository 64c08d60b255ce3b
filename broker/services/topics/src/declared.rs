//! The sections `mqtt-clients` and `mqtt-rules` of the hub file. Reading and checking never create the topic partitions.

use std::sync::Arc;

use async_trait::async_trait;
use fleetline_access::Action;
use fleetline_acl::{CLIENT_BYTES_MAX, NAME_BYTES_MAX, filter};
use fleetline_hub::settings::parse;
use fleetline_runtime::resources::{
    Entry, Listing, Plan, Problem, ResourceError, ResourceKind, ResourceResult, Resources, Stored,
    parse_position,
};
use fleetline_settings::Setting;
use fleetline_settings::hub_file::messaging::{MQTT_CLIENTS, MQTT_RULES};
use fleetline_topics::rules::default_levels;
use serde_json::{Value, json};

use crate::clients::rows::CLIENTS;
use crate::clients::{Change, Client, Precondition};
use crate::error::TopicsError;
use crate::service::Topics;
use crate::topic_rules::placement::{self, RulesSetting, SETTING};

impl Topics {
    pub(crate) fn declared(self: Arc<Self>) -> Vec<Arc<dyn Resources>> {
        vec![Arc::new(DeclaredClients(self.clone())), Arc::new(DeclaredRules(self))]
    }
}

fn kind_of(section: &'static Setting) -> ResourceKind {
    ResourceKind::new(section, &[Action::ReadMqtt], &[Action::WriteMqtt], Action::WriteMqtt)
}

fn failed(error: TopicsError) -> ResourceError {
    match error {
        TopicsError::Hub(error) => error.into(),
        error => invalid(error),
    }
}

fn invalid(text: impl ToString) -> ResourceError {
    ResourceError::invalid("", text)
}

fn describe(client: &Client) -> Value {
    let mut value = client.to_json();
    if !client.row.password.is_empty() {
        value["passwordHash"] = client.row.password.as_str().into();
    }
    value
}

/// Finds the filters that an error is about.
fn located(text: String, client: &Value) -> ResourceError {
    let mut problems = Vec::new();
    for field in ["publish", "subscribe", "denyPublish", "denySubscribe"] {
        for (index, given) in client[field].as_array().into_iter().flatten().enumerate() {
            let error = filter::check(given.as_str().unwrap_or_default()).err();
            problems.extend(error.map(|error| Problem::new(&format!("{field}[{index}]"), error)));
        }
    }
    if problems.iter().all(|problem| problem.text != text) {
        problems.push(Problem::new("", text));
    }
    ResourceError::Invalid(problems)
}

struct DeclaredClients(Arc<Topics>);

impl DeclaredClients {
    async fn find(&self, name: &str) -> ResourceResult<Option<Client>> {
        let Some(broker) = self.0.opened() else { return Ok(None) };
        broker.clients.find_whole(name).await.map_err(failed)
    }

    /// The change for an entry. An unchanged password keeps its hash, because a new hash would have another salt.
    async fn change(&self, entry: Entry<'_>) -> ResourceResult<Change> {
        let mut fields = entry.value.as_object().cloned().unwrap_or_default();
        let removes_password = fields.remove("byPassword").is_some_and(|given| given == false);
        if removes_password && (fields.contains_key("password") || fields.contains_key("passwordHash")) {
            return Err(ResourceError::invalid("byPassword", "it is false, but the entry has a password"));
        }
        if let Some(broker) = self.0.opened()
            && let Some(password) = entry.value["password"].as_str()
            && let Some(hash) = entry.before()["passwordHash"].as_str()
            && !fields.contains_key("passwordHash")
            && broker.clients.is_password(hash, password).await
        {
            fields.remove("password");
        }
        let body = Value::from(fields).to_string();
        if entry.name.len() > NAME_BYTES_MAX || body.len() > CLIENT_BYTES_MAX {
            return Err(invalid(format!(
                "a client has at most {CLIENT_BYTES_MAX} bytes, and its name at most {NAME_BYTES_MAX}"
            )));
        }
        let change = Change::upsert(body.as_bytes()).map_err(invalid)?;
        Ok(if removes_password { change.without_password() } else { change })
    }
}

#[async_trait]
impl Resources for DeclaredClients {
    fn kind(&self) -> ResourceKind {
        // The hash of a password is readable only for a caller who could replace it.
        ResourceKind {
            read: &[Action::ReadMqtt, Action::WriteMqtt],
            concurrency: 4,
            ..kind_of(&MQTT_CLIENTS)
        }
    }

    async fn list(&self, from: &str) -> ResourceResult<Listing> {
        let (number, key) = parse_position(from)?;
        let Some(partition) = self.0.opened().and_then(|broker| broker.partitions().nth(number as usize))
        else {
            return Ok(Listing::default());
        };
        let page = CLIENTS.scan(&*self.0.devices, partition, "").starting_at(key).next_page().await?;
        Ok(Listing::of_documents(number, page, |name, client| (name, describe(&client))))
    }

    async fn read(&self, name: &str) -> ResourceResult<Option<Stored>> {
        Ok(self.find(name).await?.map(|client| describe(&client).into()))
    }

    async fn check(&self, entry: Entry<'_>, _plan: &Plan) -> ResourceResult<Value> {
        let change = self.change(entry).await?;
        let hash = change.new_hash(|_| "a new hash".to_owned()).map_err(invalid)?;
        let before = self.find(entry.name).await?;
        let after =
            change.apply(before.as_ref(), hash.as_ref()).map_err(|text| located(text, entry.value))?;
        Ok(describe(&after.unwrap_or_default()))
    }

    async fn write(&self, entry: Entry<'_>) -> ResourceResult<()> {
        let change = self.change(entry).await?;
        self.0
            .change_client(entry.name, Some(change), Precondition::default(), true)
            .await
            .map(drop)
            .map_err(failed)
    }

    async fn delete(&self, name: &str, _current: &Stored) -> ResourceResult<()> {
        self.0.delete_client(name).await.map(drop).map_err(failed)
    }
}

struct DeclaredRules(Arc<Topics>);

fn levels(prefix: &str, rule: &Value) -> usize {
    rule["levels"].as_u64().map_or_else(|| default_levels(prefix), |levels| levels as usize)
}

impl DeclaredRules {
    fn stored(&self) -> RulesSetting {
        parse(SETTING, &self.0.cluster.setting(SETTING).value).unwrap_or_default()
    }

    async fn change(&self, prefix: &str, levels: Option<usize>) -> ResourceResult<()> {
        self.0
            .change_rule(placement::Change { prefix: prefix.to_owned(), levels }, false)
            .await
            .map_err(failed)
    }
}

#[async_trait]
impl Resources for DeclaredRules {
    fn kind(&self) -> ResourceKind {
        kind_of(&MQTT_RULES)
    }

    async fn list(&self, _from: &str) -> ResourceResult<Listing> {
        Ok(self
            .stored()
            .rules
            .into_iter()
            .map(|(prefix, levels)| (prefix, json!({ "levels": levels })))
            .collect())
    }

    async fn read(&self, name: &str) -> ResourceResult<Option<Stored>> {
        Ok(self.stored().rules.get(name).map(|levels| json!({ "levels": levels }).into()))
    }

    async fn check(&self, entry: Entry<'_>, _plan: &Plan) -> ResourceResult<Value> {
        Ok(json!({ "levels": levels(entry.name, entry.value) }))
    }

    fn check_together(&self, plan: &Plan) -> Vec<(String, Problem)> {
        let mut rules = self.stored().rules().unwrap_or_default();
        let add = |prefix: &String| {
            let text = rules.set(prefix, levels(prefix, &plan.entry(&MQTT_RULES, prefix)?)).err()?;
            Some((prefix.clone(), Problem::new("", text)))
        };
        plan.names(&MQTT_RULES).filter_map(add).collect()
    }

    async fn write(&self, entry: Entry<'_>) -> ResourceResult<()> {
        self.change(entry.name, Some(levels(entry.name, entry.value))).await
    }

    async fn delete(&self, name: &str, _current: &Stored) -> ResourceResult<()> {
        self.change(name, None).await
    }
}
