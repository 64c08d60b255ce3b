//! Reads an app's files: a Standard project, single definitions, or ARM templates. The CLI and the hub both use it.
//!
//! The result has each workflow's definition, with ARM expressions evaluated, and the final values of its parameters.
//! No definition in the result contains the value of a secure parameter.
//!
//! Not here: opening files, and checking what a definition says.

mod access_control;
mod arm;
mod parameters;

use std::collections::BTreeSet;
use std::fmt;

pub use access_control::{ACCESS_CONTROL, ALLOWED_CALLERS, ignored_access_control};
use fleetline_expression::arm::is_word;
pub use fleetline_expression::document::Lines;
use fleetline_expression::{Budget, Object, Value, document};
pub use parameters::parameter_values;
use parameters::{Given, SharedParameters};
use serde::{Deserialize, Serialize};

/// The name of a workflow's file in a Standard project. Its directory names the workflow.
pub const WORKFLOW_FILE: &str = "workflow.json";

/// The files of a Standard project that all of its workflows share.
pub const SHARED_FILES: [&str; 3] = [PARAMETERS_FILE, CONNECTIONS_FILE, SETTINGS_FILE];

/// The largest file, which is also Azure's limit for a template.
pub const FILE_BYTES_MAX: usize = 4 << 20;

const PARAMETERS_FILE: &str = "parameters.json";
const CONNECTIONS_FILE: &str = "connections.json";
const SETTINGS_FILE: &str = "local.settings.json";

/// Stands in for an ARM expression that failed. Its value is open until a run, so the checks can go on with the rest.
const UNKNOWN: &str = "@workflow()";

/// Further problems are not reported.
const PROBLEMS_MAX: usize = 500;

/// A file of an app.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct File {
    /// Relative to the app, with `/` between its parts.
    pub path: String,
    pub text: String,
}

/// Values that are given in addition to the files, and override them.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Inputs {
    /// The app's name. It is the resource group of ARM templates, and the name of a lone `workflow.json`.
    pub app: String,
    /// Parameters of templates and of workflows. Text is converted to the declared type.
    pub parameters: Object,
    /// App settings.
    pub settings: Object,
}

/// The parsed files of an app.
#[derive(Clone, Debug, Default)]
pub struct Project {
    pub workflows: Vec<WorkflowFile>,
    /// `connections.json` as it is written, or null.
    pub connections: Value,
    pub settings: Object,
    /// Descriptions of the resources, files and given parameters that have no effect.
    pub ignored: Vec<String>,
    /// If there are any, the workflows are only good for finding further problems.
    pub problems: Vec<Problem>,
}

/// One workflow, before it is checked.
#[derive(Clone, Debug, Default)]
pub struct WorkflowFile {
    pub name: String,
    /// The path of its file.
    pub file: String,
    /// The definition, with the workflow's [`ACCESS_CONTROL`] as an additional field.
    pub definition: Value,
    pub stateless: bool,
    pub enabled: bool,
    /// The values of the parameters that it declares or reads. A parameter without a value is absent.
    pub parameters: Object,
    /// The names of the parameters whose values are secret.
    pub secure: Vec<String>,
    /// The line numbers of `definition`.
    pub lines: Lines,
}

/// An error or a warning, with its place.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Problem {
    pub file: String,
    pub line: u32,
    /// The action or trigger.
    pub step: Option<String>,
    pub message: String,
}

impl Problem {
    /// Whether it is a warning about a workflow's `accessControl`.
    pub fn is_about_access_control(&self) -> bool {
        self.message.starts_with(ACCESS_CONTROL)
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}: ", self.file, self.line)?;
        if let Some(step) = &self.step {
            write!(f, "{step}: ")?;
        }
        f.write_str(&self.message)
    }
}

/// Parses JSON that may have comments and trailing commas. The error names the line.
pub fn parse_json(text: &str) -> Result<Value, String> {
    document::parse(text).map(|document| document.value).map_err(|error| error.to_string())
}

/// Reads all files of an app, and reports all of their problems.
pub fn read(files: &[File], inputs: &Inputs) -> Project {
    let mut reader = Reader {
        inputs,
        project: Project::default(),
        shared: SharedParameters::default(),
        known_parameters: BTreeSet::new(),
        budget: Budget::default(),
    };
    let mut others = Vec::new();
    for file in files {
        let Some(root) = reader.parse(file) else { continue };
        match file.path.to_ascii_lowercase().as_str() {
            _ if files.len() == 1 => others.push(root),
            PARAMETERS_FILE => reader.shared = SharedParameters::read(&root, &mut reader.project),
            CONNECTIONS_FILE => reader.project.connections = root.value,
            SETTINGS_FILE => reader.read_settings(&root),
            _ => others.push(root),
        }
    }
    for (name, value) in &inputs.settings {
        reader.project.settings.retain(|other, _| !other.eq_ignore_ascii_case(name));
        reader.project.settings.insert(name.clone(), value.clone());
    }
    for root in &others {
        reader.read_file(root, others.len() == 1);
    }
    let Reader { mut project, known_parameters, .. } = reader;
    if project.workflows.is_empty() && project.problems.is_empty() {
        let file = if let [only] = files { &only.path } else { &inputs.app };
        let message = "found no workflow: expected NAME/workflow.json, a definition, or a template with a resource of type Microsoft.Logic/workflows";
        project.report(&Node { file, ..Node::default() }, message);
    }
    let unused = inputs.parameters.keys().filter(|name| !known_parameters.contains(&name.to_lowercase()));
    project.ignored.extend(unused.map(|name| format!("parameter {name}, which no workflow uses")));
    project
}

/// A value in a file, with its place.
#[derive(Clone, Default)]
struct Node<'a> {
    file: &'a str,
    value: Value,
    lines: Lines,
    /// The innermost action or trigger around the value.
    step: Option<Value>,
    /// Whether the value's keys are the names of actions or triggers.
    lists_steps: bool,
}

impl<'a> Node<'a> {
    /// A property, which is null if it is missing.
    fn get(&self, key: &str) -> Node<'a> {
        self.child(key, &self.value[key])
    }

    fn child(&self, key: &str, value: &Value) -> Node<'a> {
        Node {
            file: self.file,
            value: value.clone(),
            lines: self.lines.child(key),
            step: if self.lists_steps { Some(key.into()) } else { self.step.clone() },
            lists_steps: lists_steps(key) && value.as_object().is_some(),
        }
    }

    fn entries(&self) -> impl Iterator<Item = (&String, Node<'a>)> {
        self.value.entries().map(|(key, value)| (key, self.child(key, value)))
    }

    fn items(&self) -> impl Iterator<Item = Node<'a>> {
        self.value.items().iter().enumerate().map(|(index, item)| self.child(&index.to_string(), item))
    }

    /// Another value in the same place.
    fn with(&self, value: Value) -> Node<'a> {
        Node { value, ..self.clone() }
    }
}

fn lists_steps(key: &str) -> bool {
    key.eq_ignore_ascii_case("actions") || key.eq_ignore_ascii_case("triggers")
}

impl Project {
    fn report(&mut self, node: &Node<'_>, message: impl Into<String>) {
        let step = node.step.as_ref().map(|name| name.to_text().into_owned());
        self.add(Problem {
            file: node.file.to_owned(),
            line: node.lines.line(&[""; 0]),
            step,
            message: message.into(),
        });
    }

    fn add(&mut self, problem: Problem) {
        if self.problems.len() < PROBLEMS_MAX && !self.problems.contains(&problem) {
            self.problems.push(problem);
        }
    }
}

/// A workflow as a file has it, before its parameters are resolved.
struct Found<'a> {
    name: String,
    definition: Node<'a>,
    kind: Value,
    state: Value,
    access_control: Value,
    /// Parameter values from the workflow's own file.
    given: Vec<Given<'a>>,
    /// The parameter declarations of the ARM template around it.
    template_parameters: Value,
}

struct Reader<'a> {
    inputs: &'a Inputs,
    project: Project,
    shared: SharedParameters<'a>,
    /// The parameters that a template or a workflow declares or reads, in lower case.
    known_parameters: BTreeSet<String>,
    /// One budget covers all expressions that are evaluated at deployment.
    budget: Budget,
}

impl<'a> Reader<'a> {
    fn parse(&mut self, file: &'a File) -> Option<Node<'a>> {
        let mut report =
            |line, message| self.project.add(Problem { file: file.path.clone(), line, step: None, message });
        if file.text.len() > FILE_BYTES_MAX {
            report(1, format!("the file is larger than the limit of {} MiB", FILE_BYTES_MAX >> 20));
            return None;
        }
        let document = document::parse(&file.text).map_err(|error| report(error.line, error.message)).ok()?;
        for key in document.repeated_keys.into_iter().take(PROBLEMS_MAX) {
            if lists_steps(&key.parent) {
                let message = "this name is used twice".to_owned();
                self.project.add(Problem {
                    file: file.path.clone(),
                    line: key.line,
                    step: Some(key.name),
                    message,
                });
            } else {
                self.project.ignored.push(format!(
                    "the earlier value of {:?}, which {}:{} sets again",
                    key.name, file.path, key.line
                ));
            }
        }
        Some(Node { file: &file.path, value: document.value, lines: document.lines, ..Node::default() })
    }

    fn read_settings(&mut self, root: &Node<'a>) {
        if root.value["IsEncrypted"].as_bool() == Some(true) {
            return self
                .project
                .report(&root.get("IsEncrypted"), "the settings are encrypted: run `func settings decrypt`");
        }
        match root.value["Values"].as_object() {
            Some(values) => self.project.settings = values.clone(),
            None => self.project.ignored.push(format!("{}, which has no object \"Values\"", root.file)),
        }
    }

    fn read_file(&mut self, root: &Node<'a>, is_alone: bool) {
        let mut parts = root.file.rsplit(['/', '\\']);
        let file_name = parts.next().unwrap_or_default();
        let is_standard = file_name.eq_ignore_ascii_case(WORKFLOW_FILE);
        let name = if is_standard {
            parts.next().unwrap_or(&self.inputs.app)
        } else {
            file_name.rsplit_once('.').map_or(file_name, |(stem, _)| stem)
        };
        if root.value.get("resources").is_some() {
            return arm::read(self, root, name);
        }
        // The management API wraps a workflow in `properties`.
        let wrapper = if root.value["properties"].get("definition").is_some() {
            root.get("properties")
        } else {
            root.clone()
        };
        let (definition, given) = if wrapper.value.get("definition").is_some() {
            (wrapper.get("definition"), Given::list(&wrapper.get("parameters"), &mut self.project))
        } else if root.value.entries().any(|(key, _)| lists_steps(key)) {
            (root.clone(), Vec::new())
        } else if is_standard || is_alone {
            return self.project.report(root, "this is not a workflow: expected an object with \"definition\", with \"triggers\" and \"actions\", or with \"resources\"");
        } else {
            return self.project.ignored.push(format!("{}, which contains no workflow", root.file));
        };
        let state = wrapper.value["state"].clone();
        self.add_workflow(Found {
            name: name.to_owned(),
            definition,
            kind: root.value["kind"].clone(),
            state,
            access_control: wrapper.value[ACCESS_CONTROL].clone(),
            given,
            template_parameters: Value::Null,
        });
    }

    fn add_workflow(&mut self, found: Found<'a>) {
        let definition = &found.definition;
        if definition.value.as_object().is_none() {
            return self.project.report(
                definition,
                format!("the definition must be an object, but is {}", definition.value.type_name()),
            );
        }
        if let Some(other) =
            self.project.workflows.iter().find(|other| other.name.eq_ignore_ascii_case(&found.name))
        {
            let message = format!("{} already has a workflow named {}", other.file, found.name);
            self.project.report(definition, message);
        }
        let state_setting = self.project.settings.get(&format!("Workflows.{}.FlowState", found.name));
        let mut workflow = WorkflowFile {
            name: found.name.clone(),
            file: definition.file.to_owned(),
            definition: definition.value.clone(),
            stateless: is_word(&found.kind, "Stateless"),
            enabled: !is_word(state_setting.unwrap_or(&found.state), "Disabled"),
            lines: definition.lines.clone(),
            ..WorkflowFile::default()
        };
        self.project.ignored.extend(access_control::attach(&mut workflow, &found.access_control));
        self.resolve_parameters(&found, &mut workflow);
        self.project.workflows.push(workflow);
    }
}

#[cfg(test)]
mod tests;
