//! JSON values with expressions in their strings and keys: parsing, the checks of a deployment, and what they read.

use crate::budget::Budget;
use crate::context::{Context, Source};
use crate::error::{Error, Result};
use crate::evaluate::{Evaluate, Evaluator};
use crate::functions::{self, Function, Kind};
use crate::syntax::{self, Call, Expression, Text};
use crate::value::{Object, Value};

/// Each error holds a copy of its string, so one template reports no more than this.
const ERRORS_MAX: usize = 32;

/// A parsed JSON value that may contain expressions. Evaluating its constant parts copies nothing.
#[derive(Clone, Debug)]
pub struct Template(Node);

/// Data of the run that a template can read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reference {
    pub source: Source,
    /// `None` if the name is computed, or if the source takes no name.
    pub name: Option<String>,
    /// The literal property names that follow the call, up to the first index or computed name.
    pub properties: Vec<String>,
}

#[derive(Clone, Debug)]
enum Node {
    Constant(Value),
    Text {
        source: String,
        text: Box<Text>,
    },
    Array(Vec<Node>),
    Object(Vec<(Node, Node)>),
    /// A function in the object form of a condition.
    Call(&'static Function, Vec<Node>),
}

impl Default for Template {
    fn default() -> Self {
        Self::constant(Value::Null)
    }
}

impl Template {
    /// A template that always gives `value`, whatever its strings contain.
    pub fn constant(value: Value) -> Self {
        Self(Node::Constant(value))
    }

    /// Parses every string and key in `value`. Reports all syntax errors, unknown functions, wrong numbers of arguments
    /// and unsupported locales.
    pub fn parse(value: &Value) -> Result<Self, Vec<Error>> {
        Parser::run(value, Parser::value)
    }

    /// Like [`Template::parse`], and also accepts the form `{"and": [{"equals": [a, b]}]}`.
    pub fn parse_condition(value: &Value) -> Result<Self, Vec<Error>> {
        Parser::run(value, Parser::condition)
    }

    /// Parses one string, and reports its first error.
    pub fn parse_str(text: &str) -> Result<Self> {
        Self::parse(&text.into()).map_err(|mut errors| errors.swap_remove(0))
    }

    /// Checks only the syntax. A wrong call fails when it is evaluated, as it does on Azure.
    pub fn parse_unchecked(source: &str) -> Result<Self> {
        let text = syntax::parse_text(source).map_err(|error| error.in_expression(source))?;
        if let Text::Whole(expression) = &text
            && let Some(value) = expression.as_literal()
        {
            return Ok(Self::constant(value.clone()));
        }
        Ok(Self(Node::Text { source: source.to_owned(), text: Box::new(text) }))
    }

    /// Evaluates the template with a budget of its own. The result survives a round trip through JSON unchanged.
    pub fn evaluate(&self, context: &mut dyn Context) -> Result<Value> {
        self.evaluate_within(context, &mut Budget::default())
    }

    /// Like [`Template::evaluate`], as a part of a larger evaluation.
    pub fn evaluate_within(&self, context: &mut dyn Context, budget: &mut Budget) -> Result<Value> {
        let mut evaluator = Evaluator::new(context, budget);
        let value = self.0.evaluate(&mut evaluator)?;
        evaluator.finish(value)
    }

    /// Evaluates a condition. Fails if the result is not a boolean.
    pub fn evaluate_bool(&self, context: &mut dyn Context) -> Result<bool> {
        let value = self.evaluate(context)?;
        value
            .as_bool()
            .ok_or_else(|| format!("the condition must be a boolean, but is {}", value.type_name()).into())
    }

    /// The value, if there is nothing to evaluate.
    pub fn as_constant(&self) -> Option<&Value> {
        self.0.as_constant()
    }

    /// Everything that an evaluation can read, in the order of the text.
    pub fn references(&self) -> Vec<Reference> {
        self.collect_references(false)
    }

    /// Like [`Template::references`], but the properties start at the source. So those of `body('A').b` are `body` and `b`.
    pub fn rooted_references(&self) -> Vec<Reference> {
        self.collect_references(true)
    }

    fn collect_references(&self, is_rooted: bool) -> Vec<Reference> {
        let literal = |expression: &Expression| expression.as_literal()?.as_str().map(str::to_owned);
        let mut references = Vec::new();
        self.0.visit_calls(&mut |expression, call| {
            if let Some(source) = call.function.and_then(Function::source) {
                let name = call.arguments.first().filter(|_| source.is_named()).and_then(literal);
                let written = expression.accesses.iter().map_while(|access| literal(&access.key));
                let body = std::iter::once("body".to_owned());
                let properties = match call.function.filter(|_| is_rooted).map(|function| function.name) {
                    Some("body" | "actionBody" | "triggerBody") => body.chain(written).collect(),
                    Some(
                        "formDataValue"
                        | "formDataMultiValues"
                        | "triggerFormDataValue"
                        | "triggerFormDataMultiValues",
                    ) => body.collect(),
                    _ => written.collect(),
                };
                references.push(Reference { source, name, properties });
            }
        });
        references
    }
}

impl Node {
    fn as_constant(&self) -> Option<&Value> {
        if let Self::Constant(value) = self { Some(value) } else { None }
    }

    fn visit_calls(&self, visit: &mut dyn FnMut(&Expression, &Call)) {
        match self {
            Self::Constant(_) => {}
            Self::Text { text, .. } => text.visit_calls(visit),
            Self::Array(nodes) | Self::Call(_, nodes) => {
                nodes.iter().for_each(|node| node.visit_calls(visit))
            }
            Self::Object(entries) => {
                entries.iter().flat_map(|(key, value)| [key, value]).for_each(|node| node.visit_calls(visit))
            }
        }
    }
}

impl Evaluate for Node {
    fn evaluate(&self, evaluator: &mut Evaluator<'_>) -> Result<Value> {
        match self {
            Self::Constant(value) => Ok(value.clone()),
            Self::Text { source, text } => {
                text.evaluate(evaluator).map_err(|error| error.in_expression(source))
            }
            Self::Call(function, arguments) => evaluator.apply(function, arguments),
            Self::Array(items) => {
                evaluator.budget.allocate(items.len() * size_of::<Value>())?;
                items
                    .iter()
                    .enumerate()
                    .map(|(index, item)| item.evaluate(evaluator).map_err(|error| error.below(index)))
                    .collect()
            }
            Self::Object(entries) => {
                let mut object = Object::with_capacity(entries.len());
                for (key, value) in entries {
                    let name = key.evaluate(evaluator)?;
                    let size = evaluator.budget.read(&name)?;
                    evaluator.budget.allocate(size + size_of::<(String, Value)>())?;
                    // A computed key can be a secret, so the path has the key as it is written.
                    let value = value.evaluate(evaluator).map_err(|error| match key {
                        Self::Text { source, .. } => error.below(source),
                        _ => error.below(name.to_text()),
                    })?;
                    object.insert(name.to_text().into_owned(), value);
                }
                Ok(object.into())
            }
        }
    }
}

#[derive(Default)]
struct Parser {
    path: Vec<String>,
    errors: Vec<Error>,
}

impl Parser {
    fn run(value: &Value, parse: fn(&mut Self, &Value) -> Node) -> Result<Template, Vec<Error>> {
        let mut parser = Self::default();
        let node = parse(&mut parser, value);
        if parser.errors.is_empty() { Ok(Template(node)) } else { Err(parser.errors) }
    }

    /// Records an error, and returns a placeholder so that parsing can go on.
    fn fail(&mut self, error: Error) -> Node {
        if self.errors.len() < ERRORS_MAX {
            self.errors.push(Error { path: self.path.clone(), ..error });
        }
        Node::Constant(Value::Null)
    }

    fn below<T>(&mut self, key: impl ToString, parse: impl FnOnce(&mut Self) -> T) -> T {
        self.path.push(key.to_string());
        let parsed = parse(self);
        self.path.pop();
        parsed
    }

    fn each(&mut self, items: &[Value], parse: fn(&mut Self, &Value) -> Node) -> Vec<Node> {
        items
            .iter()
            .enumerate()
            .map(|(index, item)| self.below(index, |parser| parse(parser, item)))
            .collect()
    }

    fn value(&mut self, value: &Value) -> Node {
        match value {
            Value::String(text) if text.contains('@') => self.text(text),
            Value::Array(items) => {
                let nodes = self.each(items, Self::value);
                let constant: Option<Value> = nodes.iter().map(|node| node.as_constant().cloned()).collect();
                constant.map_or(Node::Array(nodes), Node::Constant)
            }
            Value::Object(object) => {
                let entries: Vec<_> = object
                    .iter()
                    .map(|(key, value)| self.below(key, |parser| (parser.key(key), parser.value(value))))
                    .collect();
                let constant: Option<Object> = entries
                    .iter()
                    .map(|(key, value)| {
                        Some((key.as_constant()?.to_text().into_owned(), value.as_constant()?.clone()))
                    })
                    .collect();
                constant.map_or(Node::Object(entries), |object| Node::Constant(object.into()))
            }
            _ => Node::Constant(value.clone()),
        }
    }

    /// A key such as `@odata.type` cannot be meant as an expression, so it needs no escape.
    fn key(&mut self, key: &str) -> Node {
        if key.starts_with("@@") || key.contains(['(', '{', '\'']) {
            self.text(key)
        } else {
            Node::Constant(key.into())
        }
    }

    fn text(&mut self, source: &str) -> Node {
        let node =
            Template::parse_unchecked(source).map_or_else(|error| self.fail(error), |template| template.0);
        node.visit_calls(&mut |expression, call| {
            if self.errors.len() < ERRORS_MAX
                && let Err(error) = check_call(call)
            {
                self.fail(error.at(expression.column).in_expression(source));
            }
        });
        node
    }

    fn condition(&mut self, value: &Value) -> Node {
        let Some(object) = value.as_object() else { return self.value(value) };
        let Some((name, arguments)) = object.first().filter(|_| object.len() == 1) else {
            return self.fail(
                "a condition must have exactly one function as its key, such as \"and\" or \"equals\"".into(),
            );
        };
        self.below(name, |parser| {
            let Some(function) = functions::find(name) else { return parser.fail(functions::unknown(name)) };
            if function.source().is_some() {
                return parser
                    .fail(format!("{name} cannot be the key of a condition; write \"@{name}(…)\"").into());
            }
            let nested = matches!(function.kind, Kind::StopAt(_)) || function.name == "not";
            let parse = if nested { Self::condition } else { Self::value };
            let nodes = match arguments.as_array() {
                Some(items) => parser.each(items, parse),
                None => vec![parse(parser, arguments)],
            };
            match function.check_count(nodes.len()) {
                Ok(()) => Node::Call(function, nodes),
                Err(error) => parser.fail(error),
            }
        })
    }
}

fn check_call(call: &Call) -> Result<()> {
    let function = call.function.ok_or_else(|| functions::unknown(&call.name))?;
    function.check_count(call.arguments.len())?;
    function.check_locale(|index| call.arguments.get(index)?.as_literal())
}
