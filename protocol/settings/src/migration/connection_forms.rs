//! The conversions of IP rules and of device CAs.

use serde_json::{Value, json};

use super::conversion::Conversion;
use crate::definitions::access::{ACCESS, ALL_ADDRESSES, has_allow_rule, ip_rules, rule_for_all};
use crate::definitions::authorities::{AUTHORITIES, INACTIVE};

/// The member of a deny rule that only nodes of 0.5.0 need.
const IMPLIED: &str = "implied";

/// An address that matched no rule was allowed, even if another rule allowed.
pub(super) const UNMATCHED_ADDRESSES: Conversion = Conversion {
    id: "unmatched-addresses",
    setting: ACCESS.name,
    read: read_rules,
    write: write_rules,
    subject: |access| access["ipRules"].clone(),
    in_every_file: |_| false,
    field: "ipRules",
    edit: "end the list with rules for 0.0.0.0/0 and ::/0 that either allow or deny all other addresses",
    feature: "these IP rules",
    notice: Some(
        "the IP rules have admitted the addresses that no rule matches, so they now end with rules that allow 0.0.0.0/0 or \
         ::/0. If you meant an allowlist, remove those rules",
    ),
};

/// The elements of [`ALL_ADDRESSES`] for which the two forms differ.
fn unmatched(rules: &[Value]) -> Vec<&'static str> {
    ALL_ADDRESSES
        .into_iter()
        .filter(|all| has_allow_rule(rules) && rule_for_all(rules, all).is_none())
        .collect()
}

fn with_all_allowed(rules: &[Value]) -> Vec<Value> {
    let added = unmatched(rules).into_iter().map(|all| json!({ "mask": all, "allow": true }));
    rules.iter().cloned().chain(added).collect()
}

fn read_rules(access: &mut Value) -> bool {
    let Some(rules) = access.get_mut("ipRules").and_then(Value::as_array_mut) else { return false };
    let is_affected = !unmatched(rules).is_empty();
    *rules = with_all_allowed(rules);
    rules.retain(|rule| rule[IMPLIED] != true);
    is_affected
}

fn write_rules(access: &mut Value, is_marked: bool) {
    let rules = ip_rules(access);
    // Without the added rules, the next read marks the setting again.
    let mut shorter =
        (1..=ALL_ADDRESSES.len()).rev().filter_map(|added| rules.get(..rules.len().checked_sub(added)?));
    let former = match shorter.find(|shorter| is_marked && with_all_allowed(shorter) == rules) {
        Some(shorter) => shorter.to_vec(),
        None => {
            let denials =
                unmatched(rules).into_iter().map(|all| json!({ "mask": all, "allow": false, IMPLIED: true }));
            rules.iter().cloned().chain(denials).collect()
        }
    };
    access["ipRules"] = former.into();
}

/// A CA was trusted only after a proof of possession. The health issue `device-authority-inactive` names the CAs without a proof.
pub(super) const VERIFICATION: Conversion = Conversion {
    id: "verification",
    setting: AUTHORITIES.name,
    read: |authority| {
        let Some(fields) = authority.as_object_mut() else { return false };
        let (verified, code) = (fields.remove("verified"), fields.remove("code"));
        if verified.as_ref().is_some_and(|verified| *verified != true) {
            fields.insert(INACTIVE.to_owned(), true.into());
        }
        verified.is_some() || code.is_some()
    },
    write: |authority, _| {
        let inactive = authority.as_object_mut().and_then(|fields| fields.remove(INACTIVE));
        authority["verified"] = (inactive != Some(true.into())).into();
    },
    subject: |_| Value::Null,
    in_every_file: |_| true,
    field: "verified",
    edit: "delete the fields verified and code, because the hub trusts each stored CA. To keep a CA untrusted, delete its entry",
    feature: "these CAs",
    notice: None,
};

#[cfg(test)]
mod tests {
    use fleetline_types::{FEATURE_LEVEL, LEVEL_MIN};

    use super::*;
    use crate::migration::{notices, read_section, to_store};

    fn access(rules: &[(&str, bool)]) -> Value {
        json!({ "ipRules": Value::from_iter(rules.iter().map(|(mask, allow)| json!({ "mask": mask, "allow": allow }))) })
    }

    const EXCEPTION: [(&str, bool); 2] = [("10.1.0.0/16", true), ("10.0.0.0/8", false)];

    #[test]
    fn only_rules_whose_meaning_would_change_get_allow_rules() {
        type Rules = &'static [(&'static str, bool)];
        let rows: [(Rules, Rules); 4] = [
            (&EXCEPTION, &[("0.0.0.0/0", true), ("::/0", true)]),
            (&[("10.0.0.0/8", true), ("0.0.0.0/0", false)], &[("::/0", true)]),
            (&[("10.0.0.0/8", true), ("0.0.0.0/0", false), ("::/0", false)], &[]),
            (&[("10.0.0.0/8", false)], &[]),
        ];
        for (former, added) in rows {
            let stored = access(former).to_string().into_bytes();
            assert_eq!(ACCESS.to_json(&stored)["ipRules"], access(&[former, added].concat())["ipRules"]);
            assert_eq!(notices(ACCESS.name, &stored).len(), usize::from(!added.is_empty()));
        }
    }

    #[test]
    fn an_allowlist_denies_the_rest_on_former_nodes_too() {
        let value = ACCESS.to_stored(access(&[("10.0.0.0/8", true)]), &Value::Null);
        let stored = to_store(ACCESS.name, &value, b"", LEVEL_MIN).unwrap();
        assert_eq!(ACCESS.to_json(&stored), value);
        assert!(notices(ACCESS.name, &stored).is_empty());
        let former: Value = serde_json::from_slice(&stored).unwrap();
        for all in ALL_ADDRESSES {
            assert_eq!(rule_for_all(ip_rules(&former), all).unwrap()["allow"], false);
        }
    }

    #[test]
    fn an_old_file_locks_nobody_out_after_another_field_has_changed() {
        let old = access(&EXCEPTION).to_string().into_bytes();
        let mut value = ACCESS.to_json(&old);
        value["tls13Only"] = true.into();
        for level in [LEVEL_MIN, FEATURE_LEVEL] {
            let (stored, mut file) =
                (to_store(ACCESS.name, &value, &old, level).unwrap(), access(&EXCEPTION));
            assert_eq!(read_section(ACCESS.name, &mut file, &|_| stored.clone()).len(), 1);
            assert_eq!(file["ipRules"], value["ipRules"]);
        }
    }

    #[test]
    fn former_nodes_trust_the_same_cas() {
        let old = json!({ "old": { "pem": "a", "verified": false, "code": "AB", "devices": [] } })
            .to_string()
            .into_bytes();
        let mut value = AUTHORITIES.to_json(&old);
        assert_eq!((&value["old"][INACTIVE], &value["old"]["code"]), (&json!(true), &Value::Null));
        value["old"]["crl"] = "c".into();
        value["new"] = json!({ "pem": "b", "devices": ["*"], INACTIVE: false });
        let value = AUTHORITIES.to_stored(value, &AUTHORITIES.to_json(&old));
        let former: Value =
            serde_json::from_slice(&to_store(AUTHORITIES.name, &value, &old, LEVEL_MIN).unwrap()).unwrap();
        assert_eq!([&former["old"]["verified"], &former["new"]["verified"]], [false, true]);
    }
}
