//! The JSON schemas of `ParseJson` actions and `Request` triggers. A reference to another document is never fetched.

use std::sync::Arc;

use fleetline_expression::Value;
use jsonschema::{Draft, Validator};
use serde_json::Value as Json;

/// The limit for [`reference_levels`]. It allows about 1,000 references in the properties of definitions.
const REFERENCE_LEVELS_MAX: usize = 5000;
const STACK_BYTES_MIN: usize = 2 << 20;
/// One KiB for each level that the content can have. Only the part of a stack that is used takes memory.
const STACK_BYTES_PER_LEVEL: usize = 64 << 10;

#[derive(Clone, Debug)]
pub(crate) struct Schema {
    validator: Arc<Validator>,
    reference_levels: usize,
}

impl Schema {
    pub fn compile(schema: &Value) -> Result<Schema, String> {
        let mut schema = match schema.as_str() {
            Some(text) => Value::from_json(text).map_err(|_| "the schema is not valid JSON")?.to_serde(),
            None if schema.is_null() => Json::Bool(true),
            None => schema.to_serde(),
        };
        normalize(&mut schema);
        let levels = reference_levels(&schema, 0);
        if levels > REFERENCE_LEVELS_MAX {
            return Err(format!(
                "the schema has too many references: their nesting levels add up to {levels}, and the limit is {REFERENCE_LEVELS_MAX}"
            ));
        }
        let build = |draft| {
            let options = jsonschema::options().offline().with_draft(draft).should_validate_formats(false);
            options.build(&schema).map_err(|error| format!("the schema is invalid: {error}"))
        };
        let validator = with_stack(levels, || {
            build(Draft::Draft7).or_else(|error| build(Draft::Draft4).map_err(|_| error))
        })?;
        Ok(Schema { validator: Arc::new(validator), reference_levels: levels })
    }

    /// The error names the first mismatch, without its value.
    pub fn validate(&self, value: &Value) -> Result<(), String> {
        value.check_size(usize::MAX).map_err(|error| error.to_string())?;
        with_stack(self.reference_levels, || self.first_mismatch(value))
    }

    fn first_mismatch(&self, value: &Value) -> Result<(), String> {
        self.validator.validate(&value.to_serde()).map_err(|error| {
            format!("the content doesn't match the schema at #{}: {}", error.instance_path(), error.masked())
        })
    }
}

/// The sum of the nesting levels of all references. It limits how far the validator recurses for one level of the content.
fn reference_levels(schema: &Json, level: usize) -> usize {
    let of_entry = |(key, inner): (&String, &Json)| match key.as_str() {
        "$ref" | "$dynamicRef" | "$recursiveRef" if inner.is_string() => level + 1,
        _ => reference_levels(inner, level + 1),
    };
    match schema {
        Json::Array(items) => items.iter().map(|item| reference_levels(item, level + 1)).sum(),
        Json::Object(keywords) => keywords.iter().map(of_entry).sum(),
        _ => 0,
    }
}

/// Gives `work` enough stack to follow all references, because a stack overflow would end the process.
fn with_stack<T: Send>(levels: usize, work: impl FnOnce() -> Result<T, String> + Send) -> Result<T, String> {
    if levels == 0 {
        return work();
    }
    let builder = std::thread::Builder::new(); // tidy: joined at once, so nothing runs concurrently
    let builder = builder.stack_size(STACK_BYTES_MIN + levels * STACK_BYTES_PER_LEVEL);
    std::thread::scope(|scope| match builder.spawn_scoped(scope, work) {
        Ok(thread) => thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)),
        Err(error) => Err(format!("a thread for the schema can't be started: {error}")),
    })
}

/// Rewrites what Logic Apps accepts and the standard doesn't, such as `"type": "String"`.
fn normalize(schema: &mut Json) {
    if let Json::Array(schemas) = schema {
        schemas.iter_mut().for_each(normalize);
    }
    let Json::Object(keywords) = schema else { return };
    keywords.retain(|keyword, value| {
        match (keyword.as_str(), value) {
            ("$schema", _) | ("required", Json::Bool(_)) => return false,
            ("type", Json::String(name)) => {
                name.make_ascii_lowercase();
                return name != "any";
            }
            ("type", Json::Array(names)) => {
                for name in names {
                    if let Json::String(name) = name {
                        name.make_ascii_lowercase();
                    }
                }
            }
            ("properties" | "patternProperties" | "definitions" | "$defs", Json::Object(schemas)) => {
                schemas.values_mut().for_each(normalize);
            }
            ("items" | "additionalProperties" | "allOf" | "anyOf" | "oneOf" | "not", inner) => {
                normalize(inner)
            }
            _ => {}
        }
        true
    });
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// A schema for nested arrays that follows `count` references for each level.
    fn chain(count: usize) -> Result<Schema, String> {
        let to = |number: usize| json!({ "$ref": format!("#/definitions/{number}") });
        let mut schema = to(0);
        for number in 0..count {
            schema["definitions"][number.to_string()] = json!({ "allOf": [to(number + 1)] });
        }
        schema["definitions"][count.to_string()] = json!({ "type": "array", "items": to(0) });
        Schema::compile(&schema.into())
    }

    #[test]
    fn references_do_not_overflow_the_stack() {
        let nested = |levels: usize| Value::from_json("[".repeat(levels) + &"]".repeat(levels)).unwrap();
        let schema = chain(100).unwrap();
        assert_eq!(schema.validate(&nested(60)), Ok(()));
        assert!(schema.validate(&nested(100)).unwrap_err().contains("nested"));
        assert!(schema.validate(&Value::Null).is_err());
        assert!(chain(3000).unwrap_err().contains("too many references"));
    }
}
