//! The commands that move a device between two hubs. They exist from feature level 4 on.
//!
//! Each hub has a *ticket* for a move: an empty document that the provisioning service has created. A command applies only
//! while its ticket has the expected version, and changes that version. So a repeated or late command does nothing.
//!
//! Not here: the order of the steps, which the provisioning service decides.

use bytes::Bytes;
use fleetline_twins::{DocumentLimits, Section, parse_patch, replace_tags};
use prost::Message;
use serde_json::{Map, Value};

use super::bounds::{check, check_spec};
use super::{Op, SendCommand};
use crate::error::{DeviceError, at_most};
use crate::level_limits::DeviceLimits;
use crate::rows::{AuthKind, CommandRow, DeviceKey, DeviceSpec, DocumentRow, TwinRow};

/// The maximum size of an encoded [`Parcel`]. It fits into a message between nodes.
pub const PARCEL_BYTES_MAX: usize = 4_000_000;
/// The status reason of a disabled identity that a move without a parcel has created. The next registration enables such an
/// identity, so any other change that sets the status removes this reason.
pub const ARRIVING_REASON: &str = fleetline_types::cause::STATUS_ARRIVING;
/// The status reason of a device that was between two hubs in a restored backup, or whose move nobody has finished.
const INTERRUPTED_REASON: &str =
    "its move was interrupted: check whether another hub has it, and its keys, modules and messages";
/// A ticket is a document whose name has this prefix, the device's ID, a slash and the ticket's own name.
pub const TICKETS_PREFIX: &str = "dps/m/";
/// The end of the name of a ticket for an arrival.
pub const ARRIVAL_SUFFIX: &str = "-in";
/// Why a device with queued messages can't move, if the caller may not send such messages.
pub const MESSAGES_FORBIDDEN: &str =
    "its queued messages need a policy with cloudToDeviceMessages/send/action";
/// The cloud-to-device messages of a parcel. An entry has this many sequence numbers.
const PARCEL_MESSAGES_MAX: usize = 256;

/// Why a device can't replace its copy in the new hub, if it can't. The two hubs share no history, so nobody can tell whether
/// one of them has added a property or a module, or the other has deleted it.
pub fn copy_conflict(has_own_data: bool, modules_of_copy: &[String], modules: &[String]) -> Option<String> {
    if has_own_data {
        return Some(
            "both hubs have the device, with changes of their own: delete it in the hub that is out of date"
                .to_owned(),
        );
    }
    let module = modules_of_copy.iter().find(|module| !modules.contains(module))?;
    Some(format!("only the copy of the device has the module {module}: delete that copy or that module"))
}

/// The prefix of the names of a device's tickets.
pub(crate) fn tickets_prefix(device: &str) -> String {
    format!("{TICKETS_PREFIX}{device}/")
}

/// Why a missing device doesn't count as unknown, if its tickets say that it is moving.
pub(crate) fn moving_error(device: &str, tickets: &[(String, DocumentRow)]) -> Option<DeviceError> {
    if tickets.iter().any(|(_, row)| Parcel::with_device(&row.value).is_some()) {
        return Some(DeviceError::Departed(device.to_owned()));
    }
    let is_expected =
        tickets.iter().any(|(name, row)| name.ends_with(ARRIVAL_SUFFIX) && row.value.is_empty());
    is_expected.then(|| DeviceError::Expected(device.to_owned()))
}

/// The document that permits one step of a move.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Ticket {
    /// The document's name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The version that the document must have.
    #[prost(uint64, tag = "2")]
    pub version: u64,
}

/// Deletes a device, and stores all its data in the ticket as a [`Parcel`].
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Depart {
    /// The device.
    #[prost(message, required, tag = "1")]
    pub key: DeviceKey,
    /// It gets a parcel even if the device is missing or can't move, so that the outcome is final.
    #[prost(message, required, tag = "2")]
    pub ticket: Ticket,
    /// A device with queued messages stays. The caller sets this if it couldn't bring such a device back.
    #[prost(bool, tag = "3")]
    pub refuses_messages: bool,
}

/// Creates a device from a [`Parcel`], or replaces a copy of the device. Stores the parcel without its identities in the ticket,
/// as a receipt.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Arrive {
    /// The device, whose ID may differ from that in the other hub.
    #[prost(message, required, tag = "1")]
    pub key: DeviceKey,
    /// The ticket.
    #[prost(message, required, tag = "2")]
    pub ticket: Ticket,
    /// The device's data.
    #[prost(message, required, tag = "3")]
    pub parcel: Parcel,
}

/// The data of a device between two hubs.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Parcel {
    /// The device's ID in the hub that it has left. It is never empty, so a parcel differs from an unused ticket.
    #[prost(string, tag = "1")]
    pub device: String,
    /// The device and then its modules. Empty if the device didn't exist or has stayed, and in a receipt.
    #[prost(message, repeated, tag = "2")]
    pub identities: Vec<MovedIdentity>,
    /// Why the device has stayed in its hub.
    #[prost(string, tag = "3")]
    pub refusal: String,
    /// The ID of the departure. A hub that is restored can use a ticket again, but never repeats this ID.
    #[prost(string, tag = "4")]
    pub departure: String,
}

/// A device or a module in a [`Parcel`].
#[derive(Clone, PartialEq, Eq, Message)]
pub struct MovedIdentity {
    /// The module's ID; empty for the device.
    #[prost(string, tag = "1")]
    pub module: String,
    /// The identity. The scope of an edge device is explicit, because its children refer to it.
    #[prost(message, required, tag = "2")]
    pub spec: DeviceSpec,
    /// The twin. The fields that have a meaning only in its old hub are ignored.
    #[prost(message, required, tag = "3")]
    pub twin: TwinRow,
    /// The queued cloud-to-device messages, oldest first.
    #[prost(message, repeated, tag = "4")]
    pub messages: Vec<CommandRow>,
}

impl Parcel {
    /// The form in a ticket, and between hubs.
    pub fn to_bytes(&self) -> Bytes {
        self.encode_to_vec().into()
    }

    /// Reads the result of [`Parcel::to_bytes`].
    ///
    /// # Errors
    /// The bytes are malformed, or have a field that this release doesn't know and would drop.
    pub fn from_bytes(bytes: &[u8]) -> Result<Parcel, DeviceError> {
        crate::strict_decode::read("data of a moved device", bytes)
            .map_err(|error| DeviceError::invalid(error.to_string()))
    }

    /// The parcel in a ticket, if it holds a device.
    pub fn with_device(ticket: &[u8]) -> Option<Parcel> {
        Parcel::from_bytes(ticket).ok().filter(|parcel| !parcel.identities.is_empty())
    }

    /// Whether the device or a module has queued cloud-to-device messages.
    pub fn has_messages(&self) -> bool {
        self.identities.iter().any(|identity| !identity.messages.is_empty())
    }

    /// The parcel after a restore, with the device disabled. It may have arrived since the backup, and only its new hub would know
    /// whether its access was revoked. The device keeps its modules out until it is enabled. No command enables a module.
    #[must_use]
    pub fn after_restore(mut self) -> Parcel {
        if let Some(MovedIdentity { spec, .. }) = self.identities.first_mut() {
            if !spec.disabled || spec.status_reason == ARRIVING_REASON {
                INTERRUPTED_REASON.clone_into(&mut spec.status_reason);
            }
            spec.disabled = true;
        }
        self
    }

    /// Checks everything that could make an arrival fail halfway. A device departs only if its parcel passes.
    pub(crate) fn check(&self, limits: &DeviceLimits) -> Result<(), DeviceError> {
        at_most("bytes of twins, modules and queued messages", self.encoded_len(), PARCEL_BYTES_MAX)?;
        let messages = self.identities.iter().map(|identity| identity.messages.len()).sum();
        at_most("queued messages", messages, PARCEL_MESSAGES_MAX)?;
        at_most("modules", self.identities.len().saturating_sub(1), limits.modules_max)?;
        at_most("bytes of the departure's ID", self.departure.len(), limits.text_bytes_max)?;
        let starts_with_device = self.identities.first().is_some_and(|first| first.module.is_empty());
        if !starts_with_device || !self.identities.is_sorted_by(|a, b| a.module < b.module) {
            return Err(DeviceError::invalid("a moved device must be followed by its modules, in order"));
        }
        self.identities.iter().try_for_each(|identity| identity.check(limits))
    }
}

impl MovedIdentity {
    fn check(&self, limits: &DeviceLimits) -> Result<(), DeviceError> {
        check_spec(&self.spec, limits)?;
        let auth = &self.spec.auth;
        let lacks_key = auth.primary_key.is_empty() && auth.secondary_key.is_empty();
        if AuthKind::try_from(auth.kind).ok().is_none_or(|kind| kind == AuthKind::Sas && lacks_key) {
            return Err(DeviceError::invalid("a moved identity has no usable credential"));
        }
        at_most("bytes of the model id", self.twin.model_id.len(), limits.text_bytes_max)?;
        let MovedTwin { tags, desired, reported } = MovedTwin::decode(&self.twin)?;
        check_document(&tags, &limits.tags)?;
        check_document(&desired.document, &limits.desired)?;
        check_document(&reported.document, &limits.reported)?;
        let counters = [self.twin.version, self.twin.reports, desired.version, reported.version];
        if counters.iter().any(|counter| *counter > u64::MAX / 4) {
            return Err(DeviceError::invalid("a version of a moved twin is too high"));
        }
        self.messages.iter().try_for_each(|message| {
            let send = SendCommand { key: DeviceKey::default(), command: message.clone() };
            check(&Op::SendCommand(send), limits, false)
        })
    }
}

/// The decoded parts of a twin.
pub(crate) struct MovedTwin {
    pub(crate) tags: Map<String, Value>,
    pub(crate) desired: Section,
    pub(crate) reported: Section,
}

impl MovedTwin {
    /// A part in an unknown format is an error of the request, and doesn't stop the replica.
    pub(crate) fn decode(twin: &TwinRow) -> Result<MovedTwin, DeviceError> {
        let damaged = || DeviceError::invalid("the twin of a moved identity can't be decoded");
        Ok(MovedTwin {
            tags: serde_json::from_slice(&twin.tags).map_err(|_| damaged())?,
            desired: Section::decode(&twin.desired).map_err(|_| damaged())?,
            reported: Section::decode(&twin.reported).map_err(|_| damaged())?,
        })
    }
}

/// Checks that a twin's part can be replaced with this document.
fn check_document(document: &Map<String, Value>, limits: &DocumentLimits) -> Result<(), DeviceError> {
    parse_patch(Value::Object(document.clone()).to_string().as_bytes(), limits)
        .and_then(|parsed| replace_tags(&mut Map::new(), &parsed, limits))
        .map_err(|error| DeviceError::Twin { code: error.code(), text: error.to_string() })
}
