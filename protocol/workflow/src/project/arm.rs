//! Finds the workflows in an ARM template, and evaluates the `[…]` expressions in them.
//!
//! Only what the workflows need is evaluated, so parameters of other resources need no values.

mod secrets;

use std::collections::BTreeMap;

use fleetline_expression::arm::{DEPLOYMENT, Resolved, Scope, has_copy_loop, is_secure};
use fleetline_expression::{Object, Value};

use super::parameters::{CONNECTIONS, Given};
use super::{ACCESS_CONTROL, Found, Node, Reader, UNKNOWN, is_word};

const WORKFLOW: &str = "Microsoft.Logic/workflows";

/// Adds the template's workflows to the project. `default_name` is for a workflow whose name is empty.
pub(super) fn read<'a>(reader: &mut Reader<'a>, template: &Node<'a>, default_name: &str) {
    let values = reader.shared.values().into_iter().chain(reader.inputs.parameters.clone());
    let mut scope = Scope::new(&template.value, &reader.inputs.app, values);
    let parameters = &template.value["parameters"];
    let defined = &mut BTreeMap::new();
    Deployment { reader, scope: &mut scope, default_name, parameters, defined, depth: 0 }.resources(template);
    reader.known_parameters.extend(scope.parameter_names());
}

struct Deployment<'a, 'b> {
    reader: &'b mut Reader<'a>,
    scope: &'b mut Scope,
    default_name: &'b str,
    /// The declarations of the outermost template.
    parameters: &'b Value,
    /// The depth at which each workflow is defined, by its name in lower case.
    defined: &'b mut BTreeMap<String, usize>,
    /// The number of nested deployments around the current resource.
    depth: usize,
}

impl<'a> Deployment<'a, '_> {
    fn resources(&mut self, parent: &Node<'a>) {
        let resources = parent.get("resources");
        // With language version 2.0, the resources are an object.
        for resource in resources.items().chain(resources.entries().map(|(_, resource)| resource)) {
            if !has_workflow(&resource.value) {
                self.ignore(&resource, "");
            } else if resource.value.get("copy").is_some() {
                self.reader
                    .project
                    .report(&resource.get("copy"), "copy loops are not supported: write out each workflow");
            } else if self.value(&resource.get("condition")).as_bool() == Some(false) {
                self.ignore(&resource, ", whose condition is false");
            } else if is_word(&resource.value["type"], WORKFLOW) {
                self.workflow(&resource);
            } else {
                self.nested(&resource.get("properties"));
            }
            self.resources(&resource);
        }
    }

    fn ignore(&mut self, resource: &Node<'a>, reason: &str) {
        let name =
            self.public_value(&resource.value["name"]).unwrap_or_else(|| resource.value["name"].clone());
        self.reader.project.ignored.push(format!(
            "{} {}{reason}",
            resource.value["type"].to_text(),
            name.to_text()
        ));
    }

    fn nested(&mut self, properties: &Node<'a>) {
        let template = properties.get("template");
        let mut inner = self.scope.nested(&properties.value, &mut self.reader.budget);
        let scope = inner.as_mut().unwrap_or(&mut *self.scope);
        Deployment {
            reader: self.reader,
            scope,
            default_name: self.default_name,
            parameters: self.parameters,
            defined: self.defined,
            depth: self.depth + 1,
        }
        .resources(&template);
    }

    /// Whether this definition of a workflow takes effect. A nested deployment overwrites the definitions of the
    /// templates around it, and of earlier nested deployments.
    fn takes_effect(&mut self, name: &str, file: &str) -> bool {
        let earlier = self.defined.get(&name.to_lowercase()).copied();
        if let Some(earlier) = earlier.filter(|earlier| self.depth.max(*earlier) > 0) {
            let project = &mut self.reader.project;
            project.ignored.push(format!("a definition of {name} that a nested deployment replaces"));
            if earlier > self.depth {
                return false;
            }
            project.workflows.retain(|other| other.file != file || !other.name.eq_ignore_ascii_case(name));
        }
        self.defined.insert(name.to_lowercase(), self.depth);
        true
    }

    fn workflow(&mut self, resource: &Node<'a>) {
        let name = self.value(&resource.get("name"));
        let name = name.as_str().filter(|name| !name.is_empty()).unwrap_or(self.default_name).to_owned();
        if !self.takes_effect(&name, resource.file) {
            return;
        }
        let properties = resource.get("properties");
        let access_control = self.public_parts(&properties.value[ACCESS_CONTROL]);
        let (mut given, mut secrets) = (Vec::new(), Object::new());
        let written = properties.get("definition");
        let definition = if written.value.as_object().is_some() {
            Value::object(written.entries().map(|(key, part)| {
                let is_parameters = key.eq_ignore_ascii_case("parameters");
                (
                    key,
                    if is_parameters {
                        self.parameters(&part, "defaultValue", &mut given)
                    } else {
                        self.expand(&part, &mut secrets)
                    },
                )
            }))
        } else {
            self.expand(&written, &mut secrets)
        };
        self.parameters(&properties.get("parameters"), "value", &mut given);
        given.extend(secrets.into_iter().map(|(name, value)| Given {
            name,
            node: written.with(value),
            is_secret: true,
            ..Given::default()
        }));
        let (kind, state) = (self.value(&resource.get("kind")), self.value(&properties.get("state")));
        if definition.as_str() != Some(UNKNOWN) {
            self.reader.add_workflow(Found {
                name,
                definition: written.with(definition),
                kind,
                state,
                access_control,
                given,
                template_parameters: self.parameters.clone(),
            });
        }
    }

    /// Evaluates `{NAME: {FIELD: VALUE}}`, and adds the values to `given`.
    fn parameters(&mut self, list: &Node<'a>, field: &str, given: &mut Vec<Given<'a>>) -> Value {
        let mut entries = Vec::new();
        if list.value.as_str().is_some()
            && let Some(all) = self.resolve(list)
        {
            entries.extend(
                all.value
                    .entries()
                    .map(|(name, entry)| (name.clone(), Resolved { value: entry.clone(), ..all })),
            );
        }
        for (name, mut entry) in list.entries() {
            if name == CONNECTIONS {
                self.drop_unknown_connection_details(&mut entry.value, field);
            }
            let failed = || Resolved { value: Value::object([(field, UNKNOWN.into())]), is_secret: false };
            entries.push((self.key(name, &entry), self.resolve(&entry).unwrap_or_else(failed)));
        }
        for (name, Resolved { value, is_secret }) in &entries {
            let is_secret = *is_secret || is_secure(&value["type"]);
            given.push(Given {
                name: name.clone(),
                node: list.child(name, &value[field]),
                declared_type: value["type"].clone(),
                is_secret,
            });
        }
        Value::object(entries.into_iter().map(|(name, entry)| (name, entry.value)))
    }

    /// Connections are bound by name here, so their Azure IDs are not worth asking for. The name stands in for them.
    fn drop_unknown_connection_details(&mut self, entry: &mut Value, field: &str) {
        let connections = entry.as_object_mut().and_then(|entry| entry.get_mut(field)?.as_object_mut());
        for (name, connection) in connections.into_iter().flatten() {
            for (_, detail) in connection.as_object_mut().into_iter().flatten() {
                if self.public_value(detail).is_none() {
                    *detail = name.into();
                }
            }
        }
    }

    /// Evaluates a part of a definition string by string, so that each problem has its own line and step.
    fn expand(&mut self, node: &Node<'a>, secrets: &mut Object) -> Value {
        match &node.value {
            Value::Array(_) => node.items().map(|item| self.expand(&item, secrets)).collect(),
            Value::Object(_) => {
                if has_copy_loop(&node.value) {
                    self.reader
                        .project
                        .report(&node.get("copy"), "copy loops are not supported: write out the array");
                }
                Value::object(
                    node.entries().map(|(key, child)| (self.key(key, &child), self.expand(&child, secrets))),
                )
            }
            Value::String(source) if source.starts_with('[') => match self.resolve(node) {
                Some(Resolved { value, is_secret: true }) => {
                    secrets::extract(&value, source, self.scope.written_strings(), secrets)
                }
                Some(resolved) => resolved.value,
                None => UNKNOWN.into(),
            },
            other => other.clone(),
        }
    }

    fn key(&mut self, key: &str, place: &Node<'a>) -> String {
        match key.starts_with('[').then(|| self.resolve(&place.with(key.into()))).flatten() {
            Some(Resolved { value, is_secret: false }) => return value.to_text().into_owned(),
            Some(_) => self.reader.project.report(place, "a key cannot be made from a secure parameter"),
            None => {}
        }
        key.to_owned()
    }

    /// Evaluates, and reports what fails.
    fn resolve(&mut self, node: &Node<'a>) -> Option<Resolved> {
        let resolved = self.scope.resolve(&node.value, &mut self.reader.budget);
        resolved
            .map_err(|causes| causes.into_iter().for_each(|cause| self.reader.project.report(node, cause)))
            .ok()
    }

    fn value(&mut self, node: &Node<'a>) -> Value {
        self.resolve(node).map(|resolved| resolved.value).unwrap_or_default()
    }

    /// Evaluates as much as possible, and reports nothing. A part that fails or is secret becomes the text of an expression.
    fn public_parts(&mut self, value: &Value) -> Value {
        self.public_value(value).unwrap_or_else(|| match value {
            Value::Array(_) => value.items().iter().map(|item| self.public_parts(item)).collect(),
            Value::Object(_) if has_copy_loop(value) => "[copy]".into(),
            Value::Object(_) => {
                Value::object(value.entries().map(|(key, part)| (key, self.public_parts(part))))
            }
            other => other.clone(),
        })
    }

    /// The value, if it can be evaluated and is not secret. Reports nothing.
    fn public_value(&mut self, value: &Value) -> Option<Value> {
        self.scope
            .resolve(value, &mut self.reader.budget)
            .ok()
            .filter(|resolved| !resolved.is_secret)
            .map(|resolved| resolved.value)
    }
}

/// Whether the resource is a new workflow, or a nested deployment with one.
fn has_workflow(resource: &Value) -> bool {
    if is_word(&resource["type"], DEPLOYMENT) {
        let inner = &resource["properties"]["template"]["resources"];
        return inner.items().iter().chain(inner.entries().map(|(_, resource)| resource)).any(has_workflow);
    }
    is_word(&resource["type"], WORKFLOW) && resource["existing"].as_bool() != Some(true)
}
