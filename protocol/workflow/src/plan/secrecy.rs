//! Decides which steps the history hides.
//!
//! A step is hidden if `secureData` says so, or if it reads a secure parameter, a setting, or hidden data. A variable is
//! hidden if a hidden step writes it. A reference with a computed name counts as reading everything of its kind.
//!
//! In a plan with `shows_responses`, the response of an `Http` or `Function` step stays visible if the secret only says who
//! calls, or where. A secret in the login hides nothing, because `redact_credentials` masks logins. A parameter or setting in the URL or
//! the headers hides the inputs. The steps that follow from such a response are marked, because `history` hides those that
//! read a masked value.

use fleetline_expression::{Reference, Source, Template, Value};

use super::Plan;
use super::action::Action;
use super::diagnostics::locate_references;
use super::external_calls::Channel;
use crate::redact_credentials::is_secret_key;

/// A reference in a request that leaves the response visible, even if it reads a secret.
struct RequestRead {
    /// The keys that lead to its string in the inputs.
    path: Vec<String>,
    reference: Reference,
    is_login: bool,
}

pub(super) fn mark(plan: &mut Plan) {
    let hides = |(_, trigger): (&String, &Value)| secures(trigger, "inputs") || secures(trigger, "outputs");
    let hides_trigger = plan.definition()["triggers"].entries().any(hides);
    plan.hides_trigger = hides_trigger;
    let no_requests: Vec<Vec<RequestRead>> = plan.actions.iter().map(|_| Vec::new()).collect();
    hide(plan, &no_requests);
    if plan.stored.shows_responses {
        let requests: Vec<Vec<RequestRead>> = plan.actions.iter().map(request_reads).collect();
        for (position, reads) in requests.iter().enumerate() {
            plan.actions[position].follows_response = follows_secret(plan, position, reads);
        }
        plan.outputs_follow_response = plan.hides_outputs;
        hide(plan, &requests);
    }
}

/// Whether a step is hidden for more than the parameters and settings in its own request.
fn follows_secret(plan: &Plan, position: usize, request: &[RequestRead]) -> bool {
    let action = &plan.actions[position];
    let is_hidden_data = |read: &Reference| {
        !matches!(read.source, Source::Parameter | Source::AppSetting)
            && is_secret(plan, Some(position), read)
    };
    action.hides_inputs
        && action.hides_outputs
        && (request.is_empty() || action.references.iter().any(|(_, read)| is_hidden_data(read)))
}

/// Decides anew what is hidden. `requests` has the references of each action that leave its response visible.
fn hide(plan: &mut Plan, requests: &[Vec<RequestRead>]) {
    for variable in &mut plan.variables {
        variable.is_hidden = false;
    }
    for action in &mut plan.actions {
        action.hides_inputs = secures(&action.source, "inputs");
        action.hides_outputs = secures(&action.source, "outputs");
    }
    for (position, reads) in requests.iter().enumerate() {
        if secret_reads(plan, position, reads).any(|read| !read.is_login) {
            plan.actions[position].hides_inputs = true;
        }
    }
    let mut visible: Vec<usize> = (0..plan.actions.len()).collect();
    loop {
        let count = visible.len();
        visible.retain(|position| !hide_if_secret(plan, *position, &requests[*position]));
        if visible.len() == count {
            break;
        }
    }
    for position in visible {
        let paths = secret_reads(plan, position, &requests[position]).map(|read| read.path.clone()).collect();
        plan.actions[position].secret_inputs = paths;
    }
    let is_secure =
        |(_, output): (&String, &Value)| output["type"].to_text().to_lowercase().starts_with("secure");
    let has_secure_output = plan.definition()["outputs"].entries().any(is_secure);
    plan.hides_outputs = has_secure_output || plan.reads_secrets(&plan.outputs);
}

impl Plan {
    /// Whether a template outside of any action reads hidden data.
    pub(crate) fn reads_secrets(&self, template: &Template) -> bool {
        template.references().iter().any(|read| is_secret(self, None, read))
    }

    /// Whether a reference in `reader` may read an action whose position passes the test.
    pub(crate) fn reads_action(
        &self,
        reader: Option<usize>,
        reference: &Reference,
        test: &dyn Fn(usize) -> bool,
    ) -> bool {
        let any_named = |test: &dyn Fn(usize) -> bool| match &reference.name {
            Some(name) => self.find_action(name).is_some_and(test),
            None => (0..self.actions.len()).any(test),
        };
        match reference.source {
            Source::Outputs | Source::Action | Source::Items => any_named(test),
            Source::Result => {
                any_named(&|scope| self.actions[scope].branches.iter().flatten().any(|inner| test(*inner)))
            }
            Source::Item => reader.is_some_and(|reader| {
                self.lineage(reader).any(|outer| self.actions[outer].is_foreach() && test(outer))
            }),
            _ => false,
        }
    }

    /// Whether a reference may read a variable whose position passes the test.
    pub(crate) fn reads_variable(&self, reference: &Reference, test: &dyn Fn(usize) -> bool) -> bool {
        reference.source == Source::Variable
            && match &reference.name {
                Some(name) => self.find_variable(name).is_some_and(test),
                None => (0..self.variables.len()).any(test),
            }
    }
}

fn secures(step: &Value, part: &str) -> bool {
    let parts = step["runtimeConfiguration"]["secureData"]["properties"].items();
    parts.iter().any(|named| named.to_text().eq_ignore_ascii_case(part))
}

fn request_reads(action: &Action) -> Vec<RequestRead> {
    let Some(outside) =
        action.outside().filter(|outside| matches!(outside.channel, Channel::Http | Channel::Function))
    else {
        return Vec::new();
    };
    let classify = |(path, reference): (Vec<String>, Reference)| {
        // The fields of a webhook are below `subscribe` and `unsubscribe`.
        let mut keys = path.iter().skip(usize::from(outside.is_webhook));
        let field = keys.next()?.to_ascii_lowercase();
        let is_login = field == "authentication"
            || (field == "headers" && keys.next().is_some_and(|name| is_secret_key(name)));
        let is_address = matches!(field.as_str(), "uri" | "queries" | "headers" | "cookie")
            && matches!(reference.source, Source::Parameter | Source::AppSetting);
        (is_login || is_address).then_some(RequestRead { path, reference, is_login })
    };
    locate_references(&action.source["inputs"]).into_iter().filter_map(classify).collect()
}

fn secret_reads<'a>(
    plan: &'a Plan,
    position: usize,
    reads: &'a [RequestRead],
) -> impl Iterator<Item = &'a RequestRead> {
    reads.iter().filter(move |read| is_secret(plan, Some(position), &read.reference))
}

fn hide_if_secret(plan: &mut Plan, position: usize, request: &[RequestRead]) -> bool {
    let action = &plan.actions[position];
    let secrets = action.references.iter().filter(|(_, read)| is_secret(plan, Some(position), read)).count();
    let written: Vec<usize> =
        action.written_variables().filter_map(|name| plan.find_variable(name)).collect();
    // The inputs and outputs of an action that only computes reveal each other.
    let hides = (action.is_hidden() && action.outside().is_none())
        || secrets > secret_reads(plan, position, request).count()
        || (action.type_name != "InitializeVariable"
            && written.iter().any(|variable| plan.variables[*variable].is_hidden));
    if hides {
        plan.actions[position].hides_inputs = true;
        plan.actions[position].hides_outputs = true;
        for variable in written {
            plan.variables[variable].is_hidden = true;
        }
    }
    hides
}

fn is_secret(plan: &Plan, reader: Option<usize>, reference: &Reference) -> bool {
    let name = reference.name.as_deref();
    match reference.source {
        Source::AppSetting => true,
        Source::Parameter => name.map_or(!plan.stored.secure.is_empty(), |name| plan.is_secure(name)),
        Source::Trigger | Source::TriggerOutputs => plan.hides_trigger,
        Source::Outputs => plan.reads_action(reader, reference, &|read| plan.actions[read].hides_outputs),
        Source::Action | Source::Items | Source::Result | Source::Item => {
            plan.reads_action(reader, reference, &|read| plan.actions[read].is_hidden())
        }
        Source::Variable => plan.reads_variable(reference, &|read| plan.variables[read].is_hidden),
        Source::CurrentAction | Source::IterationIndexes | Source::Workflow | Source::CallbackUrl => false,
    }
}
