//! The app setting that chooses `Version::shows_responses`. Without the setting, a new version keeps the choice of the active
//! version, because the app's author may rely on hidden responses.

use fleetline_expression::Object;
use fleetline_values::parse_bool;

/// The name of the app setting.
pub(super) const SETTING: &str = "Workflows.ShowResponses";

/// The value of the setting, if the app has it. The error is a message for the user.
pub(super) fn choice(settings: &Object) -> Result<Option<bool>, String> {
    let found = settings.iter().find(|(name, _)| name.eq_ignore_ascii_case(SETTING));
    let text = found.map(|(_, value)| value.to_text()).filter(|text| !text.is_empty());
    let parsed = text.map(|text| parse_bool(&text)).transpose();
    parsed.map_err(|_| format!("the app setting {SETTING} must be true or false"))
}
