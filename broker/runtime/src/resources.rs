//! [`Resources`], through which a service offers one section of the hub file to `fleetline apply` and `fleetline export`.
//!
//! The section is declared in `fleetline_settings::hub_file`. Schema validation, comparison, secrets, order, authorization, the
//! audit log and pruning are the same for all sections, and are in the HTTP front end.
//!
//! Invariants of an implementation:
//! 1. [`Resources::check`] changes nothing, and uses the parsers that [`Resources::write`] uses.
//! 2. After an entry was written, `check` returns what [`Resources::read`] returns. So applying a file twice changes nothing.
//! 3. An omitted secret keeps its value, and no error quotes a secret.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use async_trait::async_trait;
use fleetline_access::audit::Kind;
use fleetline_access::{Action, Principal};
use fleetline_hub::devices::hub::AskError;
use fleetline_hub::http::rest::RestError;
use fleetline_hub::settings::HubSettings;
use fleetline_hub::stream::HubError;
pub use fleetline_settings::{Problem, Setting, hub_file};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::discards::{Consent, Discards};
use crate::documents;

/// The result of an operation on a resource.
pub type ResourceResult<T> = Result<T, ResourceError>;

/// The resources of one kind.
#[async_trait]
pub trait Resources: Send + Sync + 'static {
    /// The section, and the rules for its entries.
    fn kind(&self) -> ResourceKind;

    /// A page of the resources. `from` is empty, or [`Listing::next`] of the previous page.
    async fn list(&self, from: &str) -> ResourceResult<Listing>;

    /// Reads a resource.
    async fn read(&self, name: &str) -> ResourceResult<Option<Stored>>;

    /// Checks an entry, and returns the value that the resource would have afterwards.
    async fn check(&self, entry: Entry<'_>, plan: &Plan) -> ResourceResult<Value>;

    /// Finds the errors that only several entries together have, such as an exceeded limit. Each comes with its entry's name.
    fn check_together(&self, _plan: &Plan) -> Vec<(String, Problem)> {
        Vec::new()
    }

    /// Finds the deletions and changes that would delete or detach a resource that the file doesn't manage. Each error comes with
    /// its entry's name. All entries of the section have been checked before.
    async fn check_dependents(&self, _plan: &Plan) -> ResourceResult<Vec<(String, Problem)>> {
        Ok(Vec::new())
    }

    /// Entries with a lower rank are written first.
    fn rank(&self, _entry: Entry<'_>, _plan: &Plan) -> usize {
        0
    }

    /// Creates or changes a resource.
    async fn write(&self, entry: Entry<'_>) -> ResourceResult<()>;

    /// The data that deleting a resource would discard. [`Resources::check`] notes that of a change in the plan.
    async fn discards_of_deletion(&self, _name: &str) -> ResourceResult<Discards> {
        Ok(Discards::default())
    }

    /// Deletes a resource.
    async fn delete(&self, name: &str, current: &Stored) -> ResourceResult<()>;
}

/// A section of the hub file, and the rules for its entries.
#[derive(Clone, Copy, Debug)]
pub struct ResourceKind {
    /// The section's declaration.
    pub section: &'static Setting,
    /// The actions that reading a resource with its secrets needs.
    pub read: &'static [Action],
    /// The actions that writing a resource needs.
    pub write: &'static [Action],
    /// The action that deleting a resource needs.
    pub delete: Action,
    /// The audit log that records changes.
    pub audit: Kind,
    /// Whether names that differ only in case mean the same resource.
    pub ignores_case: bool,
    /// How many entries are checked or written at a time.
    pub concurrency: usize,
}

impl ResourceKind {
    /// A kind with case-sensitive names, whose entries are written one by one.
    pub const fn new(
        section: &'static Setting,
        read: &'static [Action],
        write: &'static [Action],
        delete: Action,
    ) -> ResourceKind {
        ResourceKind { section, read, write, delete, audit: Kind::Hub, ignores_case: false, concurrency: 1 }
    }

    /// The spelling under which names are compared.
    pub fn key(&self, name: &str) -> String {
        if self.ignores_case { name.to_ascii_lowercase() } else { name.to_owned() }
    }
}

/// A resource that exists. It has no `Debug`, because it holds secrets.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Stored {
    /// Its entry in an export with secrets.
    pub value: Value,
    /// Distinguishes it from a deleted resource with the same name. A kind that has no such value leaves this empty, and calls
    /// [`crate::ownership::release`] when somebody deletes a resource.
    pub identity: String,
}

impl From<Value> for Stored {
    fn from(value: Value) -> Stored {
        Stored { value, identity: String::new() }
    }
}

/// An entry of a file.
#[derive(Clone, Copy)]
pub struct Entry<'a> {
    /// Its name.
    pub name: &'a str,
    /// Its value, which matches the schema and has the defaults of omitted fields.
    pub value: &'a Value,
    /// The resource, if it exists.
    pub current: Option<&'a Stored>,
}

impl<'a> Entry<'a> {
    /// The value of the existing resource, or `null`.
    pub fn before(&self) -> &'a Value {
        self.current.map_or(&Value::Null, |stored| &stored.value)
    }

    /// A field of the entry, or else that field of the existing resource.
    pub fn given_or_kept(&self, field: &str) -> &'a Value {
        self.value.get(field).unwrap_or(&self.before()[field])
    }
}

/// A page of resources.
#[derive(Default)]
pub struct Listing {
    /// Their names, each with its [`Stored::value`].
    pub entries: Vec<(String, Value)>,
    /// Where the next page starts, if there may be such a page.
    pub next: Option<String>,
}

impl Listing {
    /// A page of the documents in the partition with this number. [`parse_position`] reads the next position.
    pub fn of_documents<T>(
        number: u32,
        page: Option<Vec<documents::Entry<T>>>,
        entry: impl Fn(String, T) -> (String, Value),
    ) -> Listing {
        let page = page.unwrap_or_default();
        let next =
            page.last().map_or_else(|| format!("{}:", number + 1), |last| format!("{number}:{}\0", last.key));
        Listing {
            entries: page.into_iter().map(|found| entry(found.key, found.value)).collect(),
            next: Some(next),
        }
    }
}

impl FromIterator<(String, Value)> for Listing {
    fn from_iter<I: IntoIterator<Item = (String, Value)>>(entries: I) -> Listing {
        Listing { entries: entries.into_iter().collect(), next: None }
    }
}

/// Parses a position of the form `PARTITION:KEY`. An empty position is the start of partition 0.
///
/// # Errors
/// The position has another form.
pub fn parse_position(from: &str) -> ResourceResult<(u32, &str)> {
    let parts = if from.is_empty() { Some(("0", "")) } else { from.split_once(':') };
    let position = parts.and_then(|(number, key)| Some((number.parse().ok()?, key)));
    position.ok_or_else(|| ResourceError::invalid("", "from is not a position in an export"))
}

/// Deserializes the field of an entry at `place`.
///
/// # Errors
/// The value doesn't match `T`.
pub fn parse<T: DeserializeOwned>(place: &str, value: &Value) -> ResourceResult<T> {
    T::deserialize(value).map_err(|error| ResourceError::invalid(place, error))
}

/// The whole file, for the checks of references between its entries.
pub struct Plan {
    /// The caller that applies the file.
    pub principal: Principal,
    /// Whether the request may discard data. With consent, no check measures any.
    pub consent: Consent,
    /// The hub settings as they will be afterwards.
    pub settings: Arc<HubSettings>,
    /// The entries of each section that is no hub setting. They are JSON text, which needs far less memory than parsed values.
    pub entries: BTreeMap<&'static str, BTreeMap<String, Box<str>>>,
    /// The [keys](ResourceKind::key) that are pruned from each section.
    pub pruned: BTreeMap<&'static str, BTreeSet<String>>,
    /// The parts of each checked entry that later sections can refer to, such as the HTTP functions of an app.
    pub offers: Mutex<BTreeMap<(&'static str, String), Vec<String>>>,
}

/// Stands for a section in [`Plan::offers`]. Its entries hold warnings.
const WARNINGS: &str = "$warnings";

/// Stands for a section in [`Plan::offers`]. Its entries hold the phrases of [`Discards`].
const DISCARDS: &str = "$discards";

impl Plan {
    /// Sets the data that the change of an entry would discard.
    pub fn note_discards(&self, section: &Setting, name: &str, discards: Discards) {
        self.offers.lock().insert((DISCARDS, format!("{}.{name}", section.name)), discards.0);
    }

    /// The data that the changes of all checked entries would discard.
    pub fn discards(&self) -> Discards {
        let offers = self.offers.lock();
        let entries = offers.iter().filter(|((section, _), _)| *section == DISCARDS);
        entries.map(|(_, phrases)| Discards(phrases.clone())).collect()
    }

    /// Sets the warnings about an entry, for the caller that applies the file.
    pub fn warn(&self, section: &Setting, name: &str, warnings: Vec<String>) {
        self.offers.lock().insert((WARNINGS, format!("{}.{name}", section.name)), warnings);
    }

    /// The warnings about all checked entries, each with the path of its entry.
    pub fn warnings(&self) -> Vec<String> {
        let offers = self.offers.lock();
        let entries = offers.iter().filter(|((section, _), _)| *section == WARNINGS);
        entries
            .flat_map(|((_, path), texts)| texts.iter().map(move |text| format!("{path}: {text}")))
            .collect()
    }

    /// The names of the file's entries in a section.
    pub fn names<'a>(&'a self, section: &Setting) -> impl Iterator<Item = &'a String> + use<'a> {
        self.entries.get(section.name).into_iter().flat_map(BTreeMap::keys)
    }

    /// An entry as the file has it, unchecked and without defaults.
    pub fn entry(&self, section: &Setting, name: &str) -> Option<Value> {
        serde_json::from_str(self.entries.get(section.name)?.get(name)?).ok()
    }

    /// Whether the resource with this key is deleted.
    pub fn prunes(&self, section: &Setting, key: &str) -> bool {
        self.pruned.get(section.documented_name()).is_some_and(|keys| keys.contains(key))
    }
}

/// Why a resource wasn't read, accepted or changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ResourceError {
    /// The entry has these errors.
    Invalid(Vec<Problem>),
    /// The cluster has failed, or another writer was faster. The outcome of a write may be unknown.
    Transient(String),
}

impl ResourceError {
    /// An error at this path inside the entry.
    pub fn invalid(place: &str, text: impl ToString) -> ResourceError {
        ResourceError::Invalid(vec![Problem::new(place, text.to_string())])
    }

    /// The error for the HTTP status with which the resource's own route would answer.
    pub fn of_status(status: u16, text: String) -> ResourceError {
        match status {
            408 | 409 | 412 | 429 | 500.. => ResourceError::Transient(text),
            _ => ResourceError::invalid("", text),
        }
    }
}

impl From<RestError> for ResourceError {
    fn from(error: RestError) -> ResourceError {
        ResourceError::of_status(error.status.as_u16(), error.text)
    }
}

impl From<HubError> for ResourceError {
    fn from(error: HubError) -> ResourceError {
        RestError::from(error).into()
    }
}

impl From<AskError> for ResourceError {
    fn from(error: AskError) -> ResourceError {
        RestError::from(error).into()
    }
}

impl From<ResourceError> for RestError {
    fn from(error: ResourceError) -> RestError {
        match error {
            ResourceError::Invalid(problems) => {
                RestError::invalid(problems.iter().map(Problem::to_string).collect::<Vec<_>>().join("; "))
            }
            ResourceError::Transient(text) => RestError::new(http::StatusCode::SERVICE_UNAVAILABLE, text),
        }
    }
}
