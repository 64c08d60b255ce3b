//! What an endpoint would do with an output, as far as that is known without its destination. Route tests show this.

use fleetline_routes::setting::{EndpointKind, Files};
use fleetline_routes::{JsonText, Output, RequestTemplate};
use serde_json::{Value, json};

use super::files::typed_value::check_types;
use super::postgres::times::Times;
use super::postgres::upsert::Upsert;

/// The part of an endpoint's setting that reshapes or refuses outputs.
pub(crate) enum Preview {
    Unchanged,
    Webhook(RequestTemplate),
    Upsert(Upsert, Times),
    Parquet(Box<Files>),
}

impl Preview {
    pub(crate) fn of(kind: &EndpointKind) -> Result<Preview, String> {
        Ok(match kind {
            EndpointKind::Webhook(webhook) => {
                let template = RequestTemplate::of(webhook).map_err(|error| error.to_string())?;
                template.map_or(Preview::Unchanged, Preview::Webhook)
            }
            EndpointKind::Postgres(table) => match Upsert::of(table) {
                Some(upsert) => Preview::Upsert(upsert, Times::of(table)?),
                None => Preview::Unchanged,
            },
            EndpointKind::Files(files) => Preview::Parquet(Box::new(files.clone())),
            _ => Preview::Unchanged,
        })
    }

    /// The request that templates make, if any. It lacks the URL, which may be a secret. An error is the reason of a dead letter.
    pub(crate) fn request(&self, output: &Output) -> Result<Option<Value>, String> {
        if let Some(defect) = &output.defect {
            return Err(defect.clone());
        }
        match self {
            Preview::Unchanged => Ok(None),
            Preview::Upsert(upsert, times) => {
                let selected = output.selected.as_ref().and_then(JsonText::parse);
                upsert.check_row(selected.as_ref(), times, output).map(|()| None)
            }
            Preview::Parquet(files) => check_types(files, output).map(|()| None),
            Preview::Webhook(template) => {
                let request = template.render(output)?;
                Ok(Some(json!({ "urlSuffix": request.url_suffix, "body": request.body })))
            }
        }
    }
}
