//! The client addresses that a workflow's `accessControl` allows.
//!
//! Invariant: a list or a range that can't be read allows nobody. It is only a warning, so that every stored app loads.

use std::net::{IpAddr, Ipv4Addr};
use std::ops::RangeInclusive;

use fleetline_access::networks::Networks;
use fleetline_expression::Value;
use fleetline_workflow::Checked;
use fleetline_workflow::project::{ACCESS_CONTROL, ALLOWED_CALLERS, Problem, Project};

use super::signed_urls::Grant;

/// The address lists of one workflow.
pub(crate) struct AccessControl {
    triggers: Callers,
    actions: Callers,
    /// Who may read the inputs and outputs of runs.
    pub(crate) contents: Callers,
}

/// The end of the warning about an empty list, which is valid.
const EMPTY: &str = "is empty, so these URLs refuse every address";

/// The allowed addresses. `None` allows all addresses.
pub(crate) struct Callers(Option<Vec<AddressRange>>);

enum AddressRange {
    Networks(Networks),
    Between(RangeInclusive<IpAddr>),
}

impl AccessControl {
    /// Reads the rules in a definition, and describes the parts that allow nobody in `warnings`.
    pub(super) fn read(definition: &Value, warnings: &mut Vec<String>) -> AccessControl {
        let mut section = |name| Callers::read(&definition[ACCESS_CONTROL], name, warnings);
        AccessControl {
            triggers: section("triggers"),
            actions: section("actions"),
            contents: section("contents"),
        }
    }

    /// Who may use a signed URL.
    pub(crate) fn callers_of(&self, grant: Grant<'_>) -> &Callers {
        match grant {
            Grant::Trigger(_) | Grant::Response(_) => &self.triggers,
            Grant::Callback { .. } | Grant::Approval { .. } => &self.actions,
            Grant::Content { .. } => &self.contents,
        }
    }
}

impl Callers {
    fn read(rules: &Value, section: &str, warnings: &mut Vec<String>) -> Callers {
        let mut warn = |text: String| warnings.push(format!("{ACCESS_CONTROL}.{section}: {text}"));
        let list = &rules[section][ALLOWED_CALLERS];
        let is_unreadable = |object: &&Value| !object.is_null() && object.as_object().is_none();
        let no_list = (!list.is_null() && list.as_array().is_none()).then_some(list);
        if let Some(value) = [rules, &rules[section]].into_iter().find(is_unreadable).or(no_list) {
            warn(format!("{} can't be read, so no address is allowed", value.to_json()));
            return Callers(Some(Vec::new()));
        }
        // As in Azure, an empty list restricts calls, but not the contents of runs.
        let Some(entries) = list.as_array().filter(|entries| !entries.is_empty() || section != "contents")
        else {
            return Callers(None);
        };
        if entries.is_empty() {
            warn(format!("{ALLOWED_CALLERS} {EMPTY}"));
        }
        let ranges = entries.iter().filter_map(|entry| {
            let text = entry.get("addressRange").unwrap_or(entry);
            let range = text.as_str().and_then(AddressRange::parse);
            if range.is_none() {
                warn(format!("{} is not an address range, and allows no address", text.to_json()));
            }
            range
        });
        Callers(Some(ranges.collect()))
    }

    /// Whether a client is allowed. An unknown client has the address `0.0.0.0`, and needs a range of all IPv4 addresses.
    pub(crate) fn allows(&self, client: IpAddr) -> bool {
        // Azure's manual advises `0.0.0.0-0.0.0.0` to allow nobody.
        let last = if client.is_unspecified() { Ipv4Addr::BROADCAST.into() } else { client };
        self.0
            .as_ref()
            .is_none_or(|ranges| ranges.iter().any(|range| range.contains(client) && range.contains(last)))
    }
}

impl AddressRange {
    /// Parses a CIDR range, a single address, or `FIRST-LAST`.
    fn parse(text: &str) -> Option<AddressRange> {
        let Some((first, last)) = text.split_once('-') else {
            return text
                .parse()
                .ok()
                .filter(|networks| *networks != Networks::default())
                .map(AddressRange::Networks);
        };
        let address = |text: &str| Some(text.trim().parse::<IpAddr>().ok()?.to_canonical());
        let (first, last) = (address(first)?, address(last)?);
        (first.is_ipv4() == last.is_ipv4() && first <= last).then_some(AddressRange::Between(first..=last))
    }

    fn contains(&self, address: IpAddr) -> bool {
        match self {
            AddressRange::Networks(networks) => networks.contains(address),
            AddressRange::Between(range) => range.contains(&address.to_canonical()),
        }
    }
}

/// Notes the address lists that are empty, and the parts that can't be read.
pub(super) fn check(project: &Project, checked: &mut Checked) {
    for file in project.workflows.iter().filter(|file| !file.definition[ACCESS_CONTROL].is_null()) {
        let mut messages = Vec::new();
        AccessControl::read(&file.definition, &mut messages);
        for message in messages {
            let list = if message.ends_with(EMPTY) { &mut checked.warnings } else { &mut checked.ignored };
            list.push(Problem { file: file.file.clone(), line: 1, step: None, message });
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// The rules, and the number of their warnings.
    fn read(rules: serde_json::Value) -> (AccessControl, usize) {
        let mut warnings = Vec::new();
        let access = AccessControl::read(&json!({ ACCESS_CONTROL: rules }).into(), &mut warnings);
        (access, warnings.len())
    }

    fn only(range: &str) -> (Callers, usize) {
        let (access, warnings) =
            read(json!({ "triggers": { ALLOWED_CALLERS: [{ "addressRange": range }] } }));
        (access.triggers, warnings)
    }

    #[test]
    fn all_forms_of_ranges() {
        for (range, inside, outside) in [
            ("192.168.12.0/23", "192.168.13.255", "192.168.14.0"),
            ("10.0.0.7", "::ffff:10.0.0.7", "10.0.0.8"),
            ("10.0.0.9-10.0.1.2", "10.0.0.9", "10.0.0.8"),
            ("10.0.0.9 - 10.0.1.2", "::ffff:10.0.1.2", "10.0.1.3"),
            ("2001:0db8::/64", "2001:db8::1", "2001:db8:0:1::1"),
            ("2001:db8::1-2001:db8::ff", "2001:db8::ff", "10.0.0.1"),
            ("0.0.0.0/0", "0.0.0.0", "::1"),
            ("0.0.0.0-255.255.255.255", "0.0.0.0", "::1"),
            ("0.0.0.0-0.0.0.1", "0.0.0.1", "0.0.0.0"),
        ] {
            let (callers, warnings) = only(range);
            let allowed = [inside, outside].map(|address| callers.allows(address.parse().unwrap()));
            assert_eq!((allowed, warnings), ([true, false], 0), "{range}");
        }
    }

    #[test]
    fn unreadable_rules_allow_nobody() {
        let client = IpAddr::from([10, 0, 0, 1]);
        for range in
            ["", "LogicApps", "10.0.0.0/33", "10.0.0.9-10.0.0.1", "10.0.0.0-ff::", "[parameters('a')]"]
        {
            let (callers, warnings) = only(range);
            assert_eq!((callers.allows(client), warnings), (false, 1), "{range}");
        }
        for rules in [json!("x"), json!({ "triggers": "x" }), json!({ "triggers": { ALLOWED_CALLERS: "x" } })]
        {
            let (access, warnings) = read(rules);
            assert!(!access.triggers.allows(client) && warnings > 0);
        }
    }

    #[test]
    fn an_empty_list_refuses_calls_but_hides_no_contents() {
        let allowed = |section: serde_json::Value| {
            let (access, warnings) =
                read(json!({ "triggers": section, "actions": section, "contents": section }));
            (
                [access.triggers, access.actions, access.contents]
                    .map(|list| list.allows([10, 0, 0, 1].into())),
                warnings,
            )
        };
        assert_eq!(allowed(json!({ ALLOWED_CALLERS: [] })), ([false, false, true], 2));
        assert_eq!(allowed(json!({})), ([true; 3], 0));
    }
}
