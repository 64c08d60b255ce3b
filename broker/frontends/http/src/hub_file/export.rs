//! Describes a hub as a hub file, page by page. An export is no snapshot.

use fleetline_access::Action;
use fleetline_hub::http::rest::RestError;
use fleetline_hub::twin_secrets;
use fleetline_runtime::resources::Listing;
use fleetline_settings::Setting;
use fleetline_settings::definitions::policies::POLICIES;
use fleetline_settings::hub_file::{self, ExportPage};
use serde_json::{Map, Value};

use super::request::Context;

/// A page ends as soon as it has this many bytes.
const PAGE_BYTES: usize = 512 << 10;

/// The page at `from`, which is empty or `SECTION:POSITION`.
pub(super) async fn page(context: &Context, from: &str, with_secrets: bool) -> Result<ExportPage, RestError> {
    let (first, position) = from.split_once(':').unwrap_or_default();
    let sections: Vec<&Setting> =
        hub_file::sections().skip_while(|section| !from.is_empty() && section.name != first).collect();
    if sections.is_empty() {
        return Err(RestError::invalid("from is not a position in an export"));
    }
    let mut start = position.to_owned();
    let mut page = ExportPage::default();
    let mut bytes = 0;
    for section in sections {
        if hub_file::is_setting(section) {
            if with_secrets && section.name == POLICIES.name {
                context.require(section, &[Action::AccessPolicies])?;
            }
            let value = context.devices.settings().json(section);
            // A new hub doesn't start with the default of a setting that has an initial value.
            if value != section.to_json(b"") || section.initial_value().is_some() {
                bytes += add(&mut page, section, &canonical(section, value), with_secrets);
            }
        } else if let Some(resources) = context.resources(section) {
            context.require(section, resources.kind().read)?;
            let mut position = Some(std::mem::take(&mut start));
            while let Some(from) = position {
                if bytes >= PAGE_BYTES {
                    page.next = Some(format!("{}:{from}", section.name));
                    return Ok(page);
                }
                let Listing { mut entries, next } = resources.list(&from).await?;
                for (_, entry) in &mut entries {
                    // An offer belongs to its rollout, and a file must not bring it back.
                    entry.get_mut("desired").into_iter().for_each(twin_secrets::remove_offer);
                    if !with_secrets {
                        twin_secrets::remove_passwords(entry);
                    }
                }
                bytes += add(&mut page, section, &Value::from_iter(entries), with_secrets);
                position = next;
            }
        }
    }
    Ok(page)
}

/// A warning for each resource that this node can't export.
pub(super) async fn missing(context: &Context) -> Result<Vec<String>, RestError> {
    let mut warnings = Vec::new();
    for resources in &context.options.turned_off {
        let kind = resources.kind();
        context.require(kind.section, kind.read)?;
        let mut position = Some(String::new());
        while let Some(from) = position {
            let Listing { entries, next } = resources.list(&from).await?;
            for (name, _) in entries {
                let section = kind.section.name;
                warnings.push(format!(
                    "{section}.{name} is missing, because its service is turned off on this node"
                ));
            }
            position = next;
        }
    }
    Ok(warnings)
}

/// A setting that is stored verbatim has no defaults, so equal hubs can differ in whether they store an empty list or map.
fn canonical(setting: &Setting, mut value: Value) -> Value {
    if setting.to_json(b"").is_null()
        && let Some(fields) = value.as_object_mut()
    {
        fields.retain(|_, field| {
            !field.as_array().is_some_and(Vec::is_empty) && !field.as_object().is_some_and(Map::is_empty)
        });
    }
    value
}

/// Adds members to a section of the page, and returns their size.
fn add(page: &mut ExportPage, section: &Setting, value: &Value, with_secrets: bool) -> usize {
    let value = hub_file::exported(section, value, with_secrets);
    let bytes = value.to_string().len();
    if let Value::Object(members) = value
        && !members.is_empty()
        && let Value::Object(all) =
            page.sections.entry(section.documented_name()).or_insert_with(|| Map::new().into())
    {
        all.extend(members);
    }
    bytes
}
