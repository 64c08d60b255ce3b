//! Ends the pause of outbound activity after a restore, and reports the pause as a health issue.
//!
//! Not here: enforcing the pause (`fleetline_hub::outbound`).

use bytes::Bytes;
use fleetline_health::Finding;
use fleetline_hub::outbound::PAUSED_SETTING;
use fleetline_hub::stream::HubError;

use crate::control_group::Control;

/// Allows outbound activity. Changes nothing if it isn't paused.
///
/// # Errors
/// Those of a proposal.
pub(crate) async fn resume_outbound(control: &Control) -> Result<(), HubError> {
    control.change_setting(PAUSED_SETTING, |_, value| Ok(((!value.is_empty()).then(Bytes::new), ()))).await
}

/// The health issue of a hub whose outbound activity is paused.
pub(crate) fn outbound_finding(control: &Control) -> Option<Finding> {
    let state = control.view();
    let setting = state.hub.get(PAUSED_SETTING).filter(|setting| !setting.value.is_empty())?;
    Some(fleetline_health::outbound_paused(&String::from_utf8_lossy(&setting.value)))
}
