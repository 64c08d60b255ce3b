//! What a route with a window makes of one message: its [`Share`]s of groups, and the results of the groups that begin in it.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::ControlFlow;

use bytes::Bytes;
use fleetline_query::{JsonText, Path, Projection, Row, Totals, Unconverted};
use fleetline_topics::sparkplug::data_topic;
use fleetline_types::TimestampMs;
use fleetline_types::utc::format_time;
use serde_json::Value;

use super::{OBJECT_BYTES_MAX, OUTPUTS_MAX, Outcome, Rule, SELECTED_BYTES_MAX, for_items};
use crate::Message;
use crate::row::MessageRow;

/// The most bytes of the values that tell groups apart.
const KEY_BYTES_MAX: usize = 1024;
/// Begins the defect of a message or an item that belongs to no group. Stored dead letters are recognized by it, so it must not change.
pub const LEFT_OUT: &str =
    "left out of its window, so correct the route and replay the endpoint instead of resending: ";

/// An interval of time. Windows begin at the multiples of their length since 1970.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Window {
    /// Its first millisecond.
    pub start_ms: u64,
    /// The first millisecond after it.
    pub end_ms: u64,
}

impl Window {
    /// The window of this length that contains a time.
    pub fn at(time: TimestampMs, length_ms: u64) -> Window {
        let start_ms = time.0 - time.0 % length_ms.max(1);
        Window { start_ms, end_ms: start_ms.saturating_add(length_ms) }
    }
}

/// The part of a message that belongs to one group, or that belongs to none because of a defect.
pub(crate) struct Share {
    /// The number of its first item in `each`.
    pub(crate) item: Option<u32>,
    pub(crate) values: Result<GroupValues, String>,
}

pub(crate) struct GroupValues {
    /// What tells the group from the sender's other groups. It is empty if a sender has only one group.
    pub(crate) key: String,
    /// The window of the device's time, if the route has `time`.
    pub(crate) window: Option<Window>,
    pub(crate) totals: Totals,
}

/// The key of a message. For a Sparkplug birth, it is the key of the data messages that follow.
pub(crate) fn data_key(message: &Message) -> Cow<'_, [u8]> {
    match message.topic().and_then(data_topic) {
        Some(topic) => Cow::Owned(topic.into_bytes()),
        None => Cow::Borrowed(&message.key()[..]),
    }
}

impl Rule {
    /// Whether a sender can have several groups in a window.
    pub(crate) fn has_grouping_key(&self) -> bool {
        self.parsed.group_by.is_some() || self.has_device_time()
    }

    /// The sender whose groups a message belongs to.
    pub(crate) fn sender_of<'m>(&self, message: &'m Message) -> Cow<'m, [u8]> {
        if self.joins_births { data_key(message) } else { Cow::Borrowed(&message.key()[..]) }
    }

    pub(crate) fn has_device_time(&self) -> bool {
        self.parsed.time.is_some()
    }

    /// The shares of a message that the route reads, in the order of the items. A body that can't be read has no values.
    /// Only the first item with a defect has a share, because its dead letter contains the whole message.
    pub(crate) fn shares(&self, message: &MessageRow<'_>) -> Vec<Share> {
        self.begin(message);
        let mut shares: Vec<Share> = Vec::new();
        let Some(select) = self.select().filter(|_| self.filters_items || self.holds(message)) else {
            return shares;
        };
        let Some(each) = &self.parsed.each else {
            return vec![Share { item: None, values: self.group_values(select, message, message) }];
        };
        let mut places: BTreeMap<String, usize> = BTreeMap::new();
        let mut has_defect = false;
        let is_found = self.for_matching_items(each, message, |item, row| {
            let values = match self.group_values(select, message, row) {
                Ok(values) => match places.get(&values.key).copied() {
                    Some(place) => {
                        if let Ok(known) = &mut shares[place].values {
                            select.merge(&mut known.totals, values.totals);
                        }
                        return ControlFlow::Continue(());
                    }
                    _ if shares.len() < OUTPUTS_MAX
                        && message.budget.take(2 * values.key.len() + values.totals.bytes()).is_ok() =>
                    {
                        places.insert(values.key.clone(), shares.len());
                        Ok(values)
                    }
                    _ => Err(self.left_out(
                        message,
                        &format!("makes more than {OUTPUTS_MAX} groups from this message"),
                    )),
                },
                defect => defect,
            };
            if values.is_ok() || !std::mem::replace(&mut has_defect, true) {
                shares.push(Share { item: Some(item), values });
            }
            ControlFlow::Continue(())
        });
        if !is_found {
            message.set_error();
        }
        shares
    }

    /// `row` is `message` or one of its items.
    fn group_values(
        &self,
        select: &Projection,
        message: &MessageRow<'_>,
        row: &dyn Row,
    ) -> Result<GroupValues, String> {
        let key = self.parsed.group_by.as_ref().map_or(Some(String::new()), |key| key.of(row, KEY_BYTES_MAX));
        let time_ms = self.parsed.time.as_ref().map(|time| (time.text(), time.time(row)));
        let totals = select.totals(row);
        let defect = |cause: &str| Err(self.left_out(message, cause));
        if let Some(unconverted) = message.take_unconverted() {
            return defect(&unconverted.to_string());
        }
        let Some(mut key) = key else {
            return defect(&format!("groups by values of more than {KEY_BYTES_MAX} bytes"));
        };
        let window = match time_ms {
            None => None,
            Some((_, Ok(Some(time_ms)))) => {
                self.window_ms.map(|length_ms| Window::at(TimestampMs(time_ms), length_ms))
            }
            Some((time, Ok(None))) => return defect(&format!("finds no time in {time}")),
            Some((_, Err(unconverted))) => return defect(&unconverted.to_string()),
        };
        key.extend(window.map(|window| window.start_ms.to_string()));
        Ok(GroupValues { key, window, totals })
    }

    /// Counts an error of the route, and returns the reason of the dead letter.
    fn left_out(&self, message: &MessageRow<'_>, cause: &str) -> String {
        message.set_error();
        format!("{LEFT_OUT}the route {} {cause}", self.name)
    }

    /// The results of the groups that begin in a message, and its defect. Each entry has its first item, and its window and
    /// totals. The entries are in the order of the items.
    pub(crate) fn select_totals<'t>(
        &self,
        message: &MessageRow<'_>,
        groups: impl Iterator<Item = (Option<u32>, Result<(Window, &'t Totals), &'t String>)>,
    ) -> Outcome {
        self.begin(message);
        let (mut groups, mut objects, mut room) = (groups.peekable(), Vec::new(), SELECTED_BYTES_MAX);
        let mut is_too_large = false;
        let mut visit = |item: Option<u32>, row: &dyn Row| {
            let (window, totals) = match groups.next_if(|(first, _)| *first == item) {
                Some((_, Ok(group))) => group,
                other => {
                    objects.extend(
                        other.and_then(|(_, group)| group.err()).map(|reason| (item, Err(reason.clone()))),
                    );
                    return ControlFlow::Continue(());
                }
            };
            let (row, bytes_max) = (WindowRow { row, window }, room.min(OBJECT_BYTES_MAX));
            let Some(object) =
                self.select().and_then(|select| select.project_totals(&row, totals, bytes_max))
            else {
                is_too_large = true;
                return ControlFlow::Break(());
            };
            room -= object.len();
            objects.push((item, self.unconverted(message).map_or(Ok(Bytes::from(object)), Err)));
            ControlFlow::Continue(())
        };
        match &self.parsed.each {
            Some(each) => _ = for_items(each, message, message.budget, |item, row| visit(Some(item), row)),
            None => _ = visit(None, message),
        }
        if is_too_large {
            Outcome::Defect(self.too_large())
        } else if groups.peek().is_some() || objects.is_empty() {
            Outcome::Defect(format!(
                "the route {} can't read the first message of its window again",
                self.name
            ))
        } else {
            Outcome::Selected(objects)
        }
    }
}

/// The first message or item of a group, with the limits of its window.
struct WindowRow<'a> {
    row: &'a dyn Row,
    window: Window,
}

impl Row for WindowRow<'_> {
    fn field(&self, path: &Path) -> Option<Cow<'_, Value>> {
        let time_ms = match path.0.as_slice() {
            [name] if name.eq_ignore_ascii_case("$windowStart") => self.window.start_ms,
            [name] if name.eq_ignore_ascii_case("$windowEnd") => self.window.end_ms,
            _ => return self.row.field(path),
        };
        Some(Cow::Owned(format_time(time_ms).into()))
    }

    fn indexed_field(&self, path: &Path) -> Option<Cow<'_, Value>> {
        self.row.indexed_field(path)
    }

    fn spend(&self, bytes: usize) -> bool {
        self.row.spend(bytes)
    }

    fn note_unconverted(&self, value: Unconverted) {
        self.row.note_unconverted(value);
    }

    fn original(&self, path: &Path) -> Option<&JsonText> {
        self.row.original(path)
    }
}
