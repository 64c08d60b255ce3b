//! Converts a schema to JSON Schema (draft 2020-12), for the console's forms and the OpenAPI description.
//!
//! JSON Schema can't express the checks of single strings or the checks across fields, so the hub can still reject a value that
//! matches it. The extension `x-order` gives a field's position in its declaration, because JSON objects have no order.
//! `x-restriction` marks a field that keeps its value if it is omitted.

use serde_json::{Map, Value, json};

use crate::schema::{Kind, Property, Schema};

impl Schema {
    pub(crate) fn json_schema(&self) -> Value {
        let mut schema = match self.kind {
            Kind::Text { choices: [], .. } => json!({ "type": "string" }),
            Kind::Text { choices, .. } => {
                json!({ "type": "string", "enum": choices.iter().map(|choice| choice.value).collect::<Vec<_>>() })
            }
            Kind::Secret { .. } => json!({ "type": "string", "writeOnly": true }),
            Kind::Boolean => json!({ "type": "boolean" }),
            // A request can give a duration or a size as text.
            Kind::Number { min, .. } if self.unit.is_some() => {
                json!({ "type": ["integer", "string"], "minimum": min })
            }
            Kind::Number { min, .. } => json!({ "type": "integer", "minimum": min }),
            Kind::Json => json!({}),
            Kind::List { item, .. } => json!({ "type": "array", "items": item.json_schema() }),
            Kind::Map { placeholder, item, .. } => json!({
                "type": "object",
                "propertyNames": { "title": placeholder },
                "additionalProperties": item.json_schema(),
            }),
            Kind::Object { properties, defaults } => object(properties, &defaults()),
        };
        match self.kind {
            Kind::Number { max, .. } if max != u64::MAX => schema["maximum"] = max.into(),
            Kind::List { max, .. } if max != Schema::UNLIMITED => schema["maxItems"] = max.into(),
            Kind::Map { max, .. } if max != Schema::UNLIMITED => schema["maxProperties"] = max.into(),
            _ => {}
        }
        if self.is_read_only {
            schema["readOnly"] = true.into();
        }
        if self.is_restriction || self.reset.is_some() {
            schema["x-restriction"] = true.into();
        }
        if self.is_concealed {
            schema["writeOnly"] = true.into();
        }
        if self.is_pem {
            schema["contentMediaType"] = "application/x-pem-file".into();
        }
        schema
    }
}

fn object(properties: &[Property], defaults: &Value) -> Value {
    let mut described = Map::new();
    let mut required = Vec::new();
    for (position, Property { field, schema }) in properties.iter().enumerate() {
        let mut property = schema.json_schema();
        property["description"] = schema.describe(field.purpose).into();
        property["x-order"] = position.into();
        if schema.is_required {
            required.push(field.name);
        } else if let Some(mut default) = defaults.get(field.name).cloned() {
            schema.normalize(&mut default);
            property["default"] = default;
        } else if let Some(default) = schema.reset.and_then(|reset| reset(field.name)) {
            property["default"] = default;
        }
        described.insert(field.name.to_owned(), property);
    }
    let mut object = json!({ "type": "object", "properties": described });
    if !required.is_empty() {
        object["required"] = required.into();
    }
    object
}
