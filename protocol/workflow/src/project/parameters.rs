//! Finds the value of each parameter of a workflow, and whether it is secret.
//!
//! Later sources override earlier ones: the default, the workflow's own file, `parameters.json`, and the inputs.

use std::collections::{BTreeMap, BTreeSet};

use fleetline_expression::arm::{convert, is_secure};
use fleetline_expression::{FixedContext, Object, Source, Template, Value};

use super::{Found, Node, Project, Reader, UNKNOWN, WorkflowFile, parse_json};

/// The parameter that lists a workflow's managed connections.
pub(super) const CONNECTIONS: &str = "$connections";

/// A value for a parameter.
#[derive(Clone, Default)]
pub(super) struct Given<'a> {
    pub name: String,
    pub node: Node<'a>,
    /// The `type` beside the value, or null.
    pub declared_type: Value,
    pub is_secret: bool,
}

impl<'a> Given<'a> {
    /// Reads `{NAME: {"value": VALUE}}` or `{NAME: VALUE}`.
    pub fn list(list: &Node<'a>, project: &mut Project) -> Vec<Given<'a>> {
        if !list.value.is_null() && list.value.as_object().is_none() {
            project.report(list, format!("parameters must be an object, but are {}", list.value.type_name()));
        }
        let read = |(name, entry): (&String, Node<'a>)| {
            let has = |key| entry.value.get(key).is_some();
            // A Key Vault reference has no value here.
            let is_wrapped = has("value")
                || is_type(&entry.value["type"])
                || entry.value["reference"].get("keyVault").is_some();
            let (node, declared_type) = if is_wrapped {
                (entry.get("value"), entry.value["type"].clone())
            } else {
                (entry, Value::Null)
            };
            Given { name: name.clone(), node, is_secret: is_secure(&declared_type), declared_type }
        };
        list.entries().map(read).collect()
    }
}

/// The contents of a parameter file, by name in lower case.
#[derive(Default)]
pub(super) struct SharedParameters<'a>(pub BTreeMap<String, Given<'a>>);

impl<'a> SharedParameters<'a> {
    pub fn read(root: &Node<'a>, project: &mut Project) -> Self {
        let is_header = |key: &str| {
            ["$schema", "contentVersion", "metadata", "parameters"]
                .iter()
                .any(|known| known.eq_ignore_ascii_case(key))
        };
        let is_arm = root.value["parameters"].as_object().is_some()
            && root.value.entries().all(|(key, _)| is_header(key));
        let list = Given::list(&if is_arm { root.get("parameters") } else { root.clone() }, project);
        Self(list.into_iter().map(|given| (given.name.to_lowercase(), given)).collect())
    }

    /// Exported parameter files have null for the values that are not set.
    pub fn values(&self) -> Object {
        let set = self.0.values().filter(|given| !given.node.value.is_null());
        set.map(|given| (given.name.clone(), given.node.value.clone())).collect()
    }
}

/// The values in an ARM parameter file, in a `parameters.json`, or in a plain object of names and values.
pub fn parameter_values(text: &str) -> Result<Object, String> {
    let mut project = Project::default();
    let parameters =
        SharedParameters::read(&Node { value: parse_json(text)?, ..Node::default() }, &mut project);
    project.problems.pop().map_or_else(|| Ok(parameters.values()), |problem| Err(problem.message))
}

fn is_type(value: &Value) -> bool {
    is_secure(value)
        || ["String", "Int", "Float", "Bool", "Array", "Object"]
            .iter()
            .any(|name| super::is_word(value, name))
}

/// The parameters that a definition reads, in lower case. `None` if it may compute a name.
fn names_read(definition: &Value) -> Option<BTreeSet<String>> {
    let text = definition.to_json().to_lowercase();
    let calls = text
        .match_indices("parameters")
        .filter_map(|(start, word)| text[start + word.len()..].trim_start().strip_prefix('('));
    let literal = |arguments: &str| {
        let (name, rest) = arguments.trim_start().strip_prefix('\'')?.split_once('\'')?;
        (rest.starts_with(')') && !name.contains('\\')).then(|| name.to_owned())
    };
    calls.map(literal).collect()
}

/// The information collected about one parameter so far.
#[derive(Default)]
struct Parameter<'a> {
    given: Given<'a>,
    has_value: bool,
}

impl<'a> Parameter<'a> {
    fn set(&mut self, given: &Given<'a>) {
        let own = &mut self.given;
        if own.name.is_empty() {
            *own = given.clone();
        }
        own.is_secret |= given.is_secret;
        if !given.node.value.is_null() {
            own.node = given.node.clone();
            self.has_value = true;
        }
    }
}

impl<'a> Reader<'a> {
    /// Fills in `parameters` and `secure`, and removes secret defaults from the definition.
    pub(super) fn resolve_parameters(&mut self, found: &Found<'a>, workflow: &mut WorkflowFile) {
        let mut declarations = workflow.definition["parameters"].as_object().cloned().unwrap_or_default();
        for (key, Parameter { mut given, has_value }) in self.collect_parameters(found) {
            self.known_parameters.insert(key);
            if has_value {
                self.insert_settings(&mut given);
                let value =
                    convert(&given.name, &given.node.value, &given.declared_type).unwrap_or_else(|message| {
                        if given.node.value.as_str() != Some(UNKNOWN) {
                            self.project.report(&given.node, message);
                        }
                        given.node.value.clone()
                    });
                workflow.parameters.insert(given.name.clone(), value);
            }
            if given.is_secret {
                if let Some(declaration) = declarations.get_mut(&given.name) {
                    declaration.remove("defaultValue");
                }
                workflow.secure.push(given.name);
            }
        }
        if !declarations.is_empty()
            && let Some(definition) = workflow.definition.as_object_mut()
            && let Some((_, slot)) =
                definition.iter_mut().find(|(key, _)| key.eq_ignore_ascii_case("parameters"))
        {
            *slot = declarations.into();
        }
    }

    fn collect_parameters(&self, found: &Found<'a>) -> BTreeMap<String, Parameter<'a>> {
        let mut parameters: BTreeMap<String, Parameter<'a>> = BTreeMap::new();
        for (name, declaration) in found.definition.get("parameters").entries() {
            let declared_type = declaration.value["type"].clone();
            let given = Given {
                name: name.clone(),
                node: declaration.get("defaultValue"),
                is_secret: is_secure(&declared_type),
                declared_type,
            };
            parameters.insert(
                name.to_lowercase(),
                Parameter { given, has_value: declaration.value.get("defaultValue").is_some() },
            );
        }
        for given in &found.given {
            parameters.entry(given.name.to_lowercase()).or_default().set(given);
        }
        let read = names_read(&found.definition.value);
        let inputs = self.inputs.parameters.iter().map(|(name, value)| {
            let place = found.definition.get("parameters").child(name, value);
            Given { name: name.clone(), node: place, ..Given::default() }
        });
        // A value that the template takes reaches the workflow only in the way that the template says.
        let set_by_template: BTreeSet<String> = found
            .template_parameters
            .entries()
            .map(|(name, _)| name.to_lowercase())
            .filter(|key| parameters.get(key).is_some_and(|parameter| parameter.has_value))
            .collect();
        for mut given in self.shared.0.values().cloned().chain(inputs) {
            let key = given.name.to_lowercase();
            let is_used = key == CONNECTIONS
                || parameters.contains_key(&key)
                || read.as_ref().is_none_or(|read| read.contains(&key));
            if is_used && !set_by_template.contains(&key) {
                given.is_secret |= is_secure(&found.template_parameters[key.as_str()]["type"]);
                parameters.entry(key).or_default().set(&given);
            }
        }
        parameters
    }

    /// Evaluates a value that calls `appsetting()`, which makes it secret. Other values are plain data, even with an `@`.
    fn insert_settings(&mut self, given: &mut Given<'a>) {
        let Ok(template) = Template::parse(&given.node.value) else { return };
        let mut settings = template.references();
        settings.retain(|reference| reference.source == Source::AppSetting);
        if settings.is_empty() {
            return;
        }
        given.is_secret = true;
        let mut context =
            FixedContext { settings: self.project.settings.clone().into(), ..FixedContext::default() };
        given.node.value = template.evaluate_within(&mut context, &mut self.budget).unwrap_or_else(|error| {
            let missing: Vec<_> = settings
                .iter()
                .filter_map(|setting| setting.name.as_ref())
                .filter(|name| context.settings.get(name).is_none())
                .collect();
            if missing.is_empty() {
                self.project.report(&given.node, format!("parameter {}: {}", given.name, error.redacted()));
            }
            for name in missing {
                self.project
                    .report(&given.node, format!("app setting {name} has no value: --setting {name}=…"));
            }
            Value::Null
        });
    }
}
