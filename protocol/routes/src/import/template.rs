//! Finds the routing configuration in a file, and evaluates the ARM expressions in it.
//!
//! A part that only Azure can evaluate is marked, and `arm::unknown_cause` finds it. The caller decides whether it needs the part.

use fleetline_expression::arm::{DEPLOYMENT, Scope, is_word};
use fleetline_expression::{Budget, Value};

const HUB: &str = "Microsoft.Devices/IotHubs";

/// The evaluated object `routing` of the only hub in the file.
pub(super) fn routing(file: &Value) -> Result<Value, String> {
    let mut search = Search::default();
    if file["routes"].as_array().is_some() {
        search.add_without_template(file)?;
    } else {
        search.anywhere(file)?;
    }
    match search.found.as_slice() {
        [routing] => Ok(routing.clone()),
        [] => Err("this has no routing configuration: export the hub's template, or run `az iot hub show`"
            .to_owned()),
        found => {
            Err(format!("this has the routing configurations of {} hubs: export only one hub", found.len()))
        }
    }
}

/// The error for a part that the import needs, and that has no value here.
pub(super) fn not_evaluated(place: &str, cause: &str) -> String {
    format!(
        "{place} can't be evaluated here: {cause}. Replace the template's expression by its value, or import the output of \
         `az iot hub show`"
    )
}

/// The elements of an array, or the values of an object. In language version 2.0, a template's resources are an object.
fn children(value: &Value) -> impl Iterator<Item = &Value> {
    value.items().iter().chain(value.entries().map(|(_, child)| child))
}

/// The JSON parser limits the depth of the recursion.
#[derive(Default)]
struct Search {
    found: Vec<Value>,
    budget: Budget,
}

impl Search {
    fn anywhere(&mut self, value: &Value) -> Result<(), String> {
        let routing = &value["routing"];
        if children(&value["resources"]).next().is_some() {
            self.resources(value, &mut Scope::partial(value))
        } else if routing.get("routes").or(routing.get("endpoints")).is_some() {
            self.add_without_template(routing)
        } else {
            children(value).try_for_each(|child| self.anywhere(child))
        }
    }

    fn add_without_template(&mut self, routing: &Value) -> Result<(), String> {
        let routing = self.evaluate(routing, &mut Scope::partial(&Value::Null))?;
        self.found.push(routing);
        Ok(())
    }

    fn resources(&mut self, template: &Value, scope: &mut Scope) -> Result<(), String> {
        for resource in children(&template["resources"]) {
            let (kind, properties) = (&resource["type"], &resource["properties"]);
            let condition = self.evaluate(&resource["condition"], scope);
            if condition.is_ok_and(|condition| condition.as_bool() == Some(false)) {
                continue;
            }
            if is_word(kind, DEPLOYMENT) {
                let mut inner = scope.nested(properties, &mut self.budget);
                self.resources(&properties["template"], inner.as_mut().unwrap_or(&mut *scope))?;
            } else if is_word(kind, HUB) || kind.is_null() {
                let properties = self.evaluate(properties, scope)?;
                self.found.extend(properties.get("routing").filter(|routing| !routing.is_null()).cloned());
            } else {
                // A template spec holds a whole template.
                self.anywhere(&properties["mainTemplate"])?;
            }
        }
        Ok(())
    }

    fn evaluate(&mut self, value: &Value, scope: &mut Scope) -> Result<Value, String> {
        match scope.resolve(value, &mut self.budget) {
            Ok(resolved) => Ok(resolved.value),
            Err(causes) => Err(not_evaluated("the hub", &causes.join(", and "))),
        }
    }
}
