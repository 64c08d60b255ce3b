//! The JSON schemas of `ParseJson` actions and `Request` triggers. A reference to another document is never fetched.

use std::sync::Arc;

use fleetline_expression::Value;
use jsonschema::{Draft, Validator};
use serde_json::Value as Json;

#[derive(Clone, Debug)]
pub(crate) struct Schema(Arc<Validator>);

impl Schema {
    pub fn compile(schema: &Value) -> Result<Schema, String> {
        let mut schema = match schema.as_str() {
            Some(text) => Value::from_json(text).map_err(|_| "the schema is not valid JSON")?.to_serde(),
            None if schema.is_null() => Json::Bool(true),
            None => schema.to_serde(),
        };
        normalize(&mut schema);
        let build = |draft| {
            let options = jsonschema::options().offline().with_draft(draft).should_validate_formats(false);
            options.build(&schema).map_err(|error| format!("the schema is invalid: {error}"))
        };
        let validator = build(Draft::Draft7).or_else(|error| build(Draft::Draft4).map_err(|_| error))?;
        Ok(Schema(Arc::new(validator)))
    }

    /// The error names the first mismatch, without its value.
    pub fn validate(&self, value: &Value) -> Result<(), String> {
        self.0.validate(&value.to_serde()).map_err(|error| {
            format!("the content doesn't match the schema at #{}: {}", error.instance_path(), error.masked())
        })
    }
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
