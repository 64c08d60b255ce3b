//! Compiles the actions of a definition. After a problem it reads on, so that all problems are reported at once.

use fleetline_expression::{Template, Value};

use super::Plan;
use super::action::{Action, Change, Kind, Variable, VariableType, has_option};
use super::diagnostics::{Notes, Parser, Place, suggestion};
use super::external_calls::{Channel, FixedUrl, Outside, with_reference_name};
use crate::catalog::{ACTIONS, StepType, is_computed};
use crate::limits::{ACTIONS_MAX, NESTING_MAX, VARIABLES_MAX, number};
use crate::schema::Schema;
use crate::step::Status;

const RUN_AFTER: [Status; 5] =
    [Status::Succeeded, Status::Failed, Status::Skipped, Status::TimedOut, Status::Cancelled];

pub(super) fn read(plan: &mut Plan, notes: &mut Notes) {
    let definition = plan.definition().clone();
    let root = Place::default();
    plan.top_level = Reader { plan, notes }.branch(&definition, &root, None, 0);
    if definition["outputs"].entries().next().is_some() {
        plan.outputs = Parser::new(&root, notes).template("outputs", &definition["outputs"]);
    }
}

struct Reader<'a> {
    plan: &'a mut Plan,
    notes: &'a mut Notes,
}

impl Reader<'_> {
    /// Reads the `actions` of `holder`, and returns their positions.
    fn branch(&mut self, holder: &Value, place: &Place, parent: Option<usize>, branch: usize) -> Vec<usize> {
        let place = place.field("actions");
        let actions = &holder["actions"];
        if [holder, actions].iter().any(|value| !value.is_null() && value.as_object().is_none()) {
            self.notes.problem(&place, "actions must be an object with an entry for each action");
        }
        let depth = parent.map_or(0, |parent| self.plan.lineage(parent).count());
        let mut members = Vec::new();
        for (name, source) in actions.entries() {
            let place = place.step(name);
            if depth > NESTING_MAX {
                self.notes.problem(&place, format!("actions are nested more than {NESTING_MAX} levels deep"));
                return members;
            }
            if self.plan.actions.len() == ACTIONS_MAX {
                self.notes.problem(&place, format!("the definition has more than {ACTIONS_MAX} actions"));
                return members;
            }
            let action = Action {
                name: name.clone(),
                place,
                source: source.clone(),
                parent,
                branch,
                ..Action::default()
            };
            members.push(self.action(action));
        }
        for &member in &members {
            self.link(member, &members);
        }
        self.find_cycle(&members);
        members
    }

    fn action(&mut self, mut action: Action) -> usize {
        let position = self.plan.actions.len();
        if self.plan.positions.insert(action.name.to_lowercase(), position).is_some() {
            self.notes.problem(&action.place, format!("the name {} is used twice", action.name));
        }
        let around = action.parent.map(|parent| self.plan.lineage(parent));
        action.enclosing_loop =
            around.and_then(|mut around| around.find(|outer| self.plan.actions[*outer].is_loop()));
        compile(&mut action, self.plan.definition(), self.notes);
        if matches!(action.kind, Kind::Initialize) {
            self.declare(&action);
        }
        let holders = branch_holders(&action);
        self.plan.actions.push(action);
        for (branch, (holder, place)) in holders.iter().enumerate() {
            let members = self.branch(holder, place, Some(position), branch);
            self.plan.actions[position].branches.push(members);
        }
        self.plan.actions[position].end = self.plan.actions.len();
        position
    }

    fn declare(&mut self, action: &Action) {
        let place = action.place.field("inputs.variables");
        let inputs = &action.source["inputs"];
        if is_computed(inputs) || is_computed(&inputs["variables"]) {
            self.notes.problem(&place, "the list of variables can't be an expression");
        }
        for declaration in inputs["variables"].items() {
            let name = declaration["name"].as_str().unwrap_or_default();
            let kind = VariableType::parse(&declaration["type"].to_text()).unwrap_or_else(|| {
                let types = "string, integer, float, boolean, array or object";
                self.notes.problem(&place, format!("the type of variable {name} must be {types}"));
                VariableType::Object
            });
            if name.is_empty() || is_computed(&declaration["name"]) {
                self.notes.problem(&place, "a variable needs a name that is not an expression");
            } else if self.plan.find_variable(name).is_some() {
                self.notes.problem(&place, format!("variable {name} is initialized twice"));
            } else if self.plan.variables.len() == VARIABLES_MAX {
                return self.notes.problem(&place, format!("there are more than {VARIABLES_MAX} variables"));
            } else {
                let key = name.to_lowercase();
                self.plan.variables.push(Variable { name: name.to_owned(), key, kind, is_hidden: false });
            }
        }
    }

    /// Resolves the `runAfter` of an action.
    fn link(&mut self, position: usize, siblings: &[usize]) {
        let run_after = self.plan.actions[position].source["runAfter"].clone();
        let place = self.plan.actions[position].place.field("runAfter");
        if !run_after.is_null() && run_after.as_object().is_none() {
            self.notes.problem(&place, "runAfter must be an object, such as {\"Check\": [\"Succeeded\"]}");
        }
        for (name, listed) in run_after.entries() {
            let place = place.below([name.as_str()]);
            let statuses: Option<Vec<_>> =
                listed.items().iter().map(|status| Status::among(&RUN_AFTER, status)).collect();
            let statuses = statuses.unwrap_or_default();
            if statuses.is_empty() {
                let allowed = "Succeeded, Failed, Skipped or TimedOut";
                self.notes.problem(&place, format!("runAfter of {name} must be a list of {allowed}"));
            }
            if let Some(earlier) = self.plan.find_action(name).filter(|found| siblings.contains(found)) {
                self.plan.actions[earlier].successors.push(position);
                self.plan.actions[position].run_after.push((earlier, statuses));
            } else {
                let others = siblings.iter().filter(|sibling| **sibling != position);
                let hint = suggestion(name, others.map(|other| self.plan.actions[*other].name.as_str()));
                self.notes
                    .problem(&place, format!("runs after {name}, which is not in the same scope{hint}"));
            }
        }
    }

    fn find_cycle(&mut self, members: &[usize]) {
        let actions = &self.plan.actions;
        let mut waits: Vec<usize> = actions.iter().map(|action| action.run_after.len()).collect();
        let mut free: Vec<usize> = members.iter().copied().filter(|member| waits[*member] == 0).collect();
        while let Some(action) = free.pop() {
            for &next in &actions[action].successors {
                waits[next] -= 1;
                if waits[next] == 0 {
                    free.push(next);
                }
            }
        }
        // Each blocked action waits for another blocked action, so following them leads into a cycle.
        let mut trail = Vec::new();
        let mut blocked = members.iter().copied().find(|member| waits[*member] > 0);
        while let Some(action) = blocked {
            let seen = trail.iter().position(|earlier| *earlier == action);
            trail.push(action);
            if let Some(start) = seen {
                let names: Vec<&str> =
                    trail[start..].iter().map(|action| actions[*action].name.as_str()).collect();
                let message = format!("runAfter forms a cycle: {}", names.join(" after "));
                return self.notes.problem(&actions[action].place.field("runAfter"), message);
            }
            blocked = actions[action]
                .run_after
                .iter()
                .map(|(earlier, _)| *earlier)
                .find(|earlier| waits[*earlier] > 0);
        }
    }
}

/// The objects that hold the `actions` of each branch.
fn branch_holders(action: &Action) -> Vec<(Value, Place)> {
    let Action { source, place, .. } = action;
    let field = |key: &str| (source[key].clone(), place.field(key));
    match action.kind {
        Kind::Scope | Kind::Foreach { .. } | Kind::Until { .. } => vec![(source.clone(), place.clone())],
        Kind::If => vec![(source.clone(), place.clone()), field("else")],
        Kind::Switch(_) => {
            let cases =
                source["cases"].entries().map(|(name, case)| (case.clone(), place.below(["cases", name])));
            cases.chain([field("default")]).collect()
        }
        _ => Vec::new(),
    }
}

/// Fills in the type and the templates of an action.
fn compile(action: &mut Action, definition: &Value, notes: &mut Notes) {
    let source = &action.source;
    let mut parser = Parser::new(&action.place, notes);
    let Some(written) = source["type"].as_str() else {
        return parser.problem("type", "an action must be an object with a type");
    };
    let Some(step_type) = StepType::find(ACTIONS, written) else {
        let hint = suggestion(written, ACTIONS.iter().map(|known| known.name));
        let hint = if hint.is_empty() { "; do this in a function, and call the function" } else { &hint };
        return parser.problem("type", format!("actions of type {written} are not supported{hint}"));
    };
    action.type_name = step_type.name;
    action.inputs_field = match step_type.name {
        "If" | "Switch" => "expression",
        "Foreach" => "foreach",
        _ => "inputs",
    };
    let mut inputs = source[action.inputs_field].clone();
    action.kind = kind(step_type.name, source, &mut inputs, &mut parser);
    let fixed = &source["runtimeConfiguration"]["staticResult"];
    if action.outside().is_some() && fixed["staticResultOptions"].to_text().eq_ignore_ascii_case("Enabled") {
        let name = fixed["name"].to_text();
        match definition["staticResults"].get(&name) {
            Some(result) => action.kind = Kind::Static(result.clone()),
            None => parser.problem("runtimeConfiguration", format!("staticResults has no entry {name}")),
        }
    }
    action.inputs = match action.kind {
        Kind::If => parser.condition(action.inputs_field, &inputs),
        _ => parser.template(action.inputs_field, &inputs),
    };
    action.limit = parser.template("limit", &source["limit"]);
    action.tracked = parser.template("trackedProperties", &source["trackedProperties"]);
    action.references = parser.references;
}

/// Takes the parts out of `inputs` that are not evaluated when the action begins.
fn kind(type_name: &str, source: &Value, inputs: &mut Value, parser: &mut Parser<'_>) -> Kind {
    match type_name {
        "ParseJson" => Kind::ParseJson(take_schema(inputs, parser)),
        "Query" => Kind::Query(parser.condition("inputs.where", &inputs.remove("where").unwrap_or_default())),
        "Select" => {
            Kind::Select(parser.template("inputs.select", &inputs.remove("select").unwrap_or_default()))
        }
        "Join" => Kind::Join,
        "Table" => Kind::Table(take_cells(inputs, parser)),
        "Expression" => Kind::Time,
        "InitializeVariable" => Kind::Initialize,
        "SetVariable" => Kind::Change(Change::Set),
        "IncrementVariable" => Kind::Change(Change::Increment),
        "DecrementVariable" => Kind::Change(Change::Decrement),
        "AppendToArrayVariable" => Kind::Change(Change::AppendToArray),
        "AppendToStringVariable" => Kind::Change(Change::AppendToString),
        "Scope" => Kind::Scope,
        "If" => Kind::If,
        "Switch" => {
            let values = source["cases"].entries().map(|(_, case)| case["case"].clone()).collect();
            Kind::Switch(parser.template("cases", &values))
        }
        "Foreach" if has_option(source, "Sequential") => {
            Kind::Foreach { width: Template::constant(Value::Int(1)) }
        }
        "Foreach" => {
            let width = &source["runtimeConfiguration"]["concurrency"]["repetitions"];
            Kind::Foreach { width: parser.template("runtimeConfiguration", width) }
        }
        "Until" => Kind::Until {
            condition: parser.condition("expression", &source["expression"]),
            fails_at_limit: has_option(source, "FailWhenLimitsReached"),
        },
        "Wait" => Kind::Wait,
        "Terminate" => Kind::Terminate,
        "Response" => {
            inputs.remove("schema");
            Kind::Response { is_async: has_option(source, "Asynchronous") }
        }
        "Http" | "HttpWebhook" => outside(Channel::Http, type_name, source, parser),
        "Function" => outside(Channel::Function, type_name, source, parser),
        "Workflow" => outside(Channel::Workflow, type_name, source, parser),
        "ServiceProvider" => outside(Channel::Provider, type_name, source, parser),
        "ApiConnection" | "ApiConnectionWebhook" => {
            *inputs = with_reference_name(inputs);
            outside(Channel::Managed, type_name, source, parser)
        }
        _ => Kind::Compose,
    }
}

fn outside(channel: Channel, type_name: &str, source: &Value, parser: &mut Parser<'_>) -> Kind {
    let page_items = &source["runtimeConfiguration"]["paginationPolicy"]["minimumItemCount"];
    let page_items = number("minimumItemCount", page_items, 0..=u32::MAX, 0);
    let mut outside = Outside {
        channel,
        is_webhook: type_name.ends_with("Webhook"),
        polls: channel != Channel::Workflow && !has_option(source, "DisableAsyncPattern"),
        page_items_min: parser.accept("runtimeConfiguration", page_items).unwrap_or(0) as usize,
        suppress_headers: has_option(source, "SuppressWorkflowHeaders"),
        fixed_urls: Vec::new(),
    };
    if channel == Channel::Http {
        outside.fixed_urls = outside.each_request(&source["inputs"]).map(FixedUrl::of).collect();
    }
    Kind::Outside(outside)
}

fn take_schema(inputs: &mut Value, parser: &mut Parser<'_>) -> Option<Schema> {
    let written = inputs.get("schema")?;
    // A property such as `@odata.type` is often written without its escape.
    let schema = match Template::parse(written) {
        Ok(template) => template.as_constant()?.clone(),
        Err(_) => written.clone(),
    };
    inputs.remove("schema");
    parser.accept("inputs.schema", Schema::compile(&schema))
}

fn take_cells(inputs: &mut Value, parser: &mut Parser<'_>) -> Option<Template> {
    let mut columns = inputs.remove("columns")?;
    if is_computed(&columns) {
        parser.problem("inputs.columns", "the list of columns can't be an expression");
    }
    let list = columns.as_array_mut().filter(|list| !list.is_empty())?;
    let cells = list.iter_mut().map(|column| column.remove("value").unwrap_or_default()).collect();
    inputs.insert("columns", columns);
    Some(parser.template("inputs.columns", &cells))
}
