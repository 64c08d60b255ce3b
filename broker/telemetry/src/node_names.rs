//! Adds the names of nodes to log lines: `peer=n3` becomes `peer=n3 peer_name=hub-1`.
//!
//! Raft and the services know nodes only by id. `broker/node` registers the names, and `escaping` adds them to the lines
//! of every crate. Ids are never reused, so a removed node keeps its name.

use std::collections::BTreeMap;
use std::sync::{PoisonError, RwLock};

/// The fields whose value can be a node id.
const FIELDS: [&str; 8] = ["node", "peer", "leader", "from", "to", "target", "old", "new"];

static NAMES: RwLock<BTreeMap<u64, String>> = RwLock::new(BTreeMap::new());

/// Sets the name that log lines show for a node. Characters that no host has are left out.
pub fn name_node(node: u64, name: &str) {
    let name = name.chars().filter(|c| c.is_ascii_alphanumeric() || "-_.:".contains(*c)).collect();
    NAMES.write().unwrap_or_else(PoisonError::into_inner).insert(node, name);
}

pub(crate) fn add_to_text(line: &mut String) {
    add(line, " ", "=", "");
}

pub(crate) fn add_to_json(line: &mut String) {
    add(line, ",", ":", "\"");
}

fn add(line: &mut String, separator: &str, equals: &str, quote: &str) {
    let names = NAMES.read().unwrap_or_else(PoisonError::into_inner);
    if names.is_empty() {
        return;
    }
    for field in FIELDS {
        let prefix = format!("{separator}{quote}{field}{quote}{equals}{quote}n");
        let Some(start) = line.find(&prefix).map(|at| at + prefix.len()) else { continue };
        let terminator = if quote.is_empty() { separator } else { quote };
        let end = line[start..].find(terminator).map_or(line.len(), |length| start + length);
        if let Some(name) = line[start..end].parse::<u64>().ok().and_then(|id| names.get(&id)) {
            let added = format!("{separator}{quote}{field}_name{quote}{equals}{quote}{name}{quote}");
            line.insert_str((end + quote.len()).min(line.len()), &added);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn known_ids_get_their_names() {
        name_node(3, "hub-1\"");
        let mut text = "moved peer=n3 from=n31 node=n3x device=n3 to=n3".to_owned();
        add_to_text(&mut text);
        assert_eq!(text, "moved peer=n3 peer_name=hub-1 from=n31 node=n3x device=n3 to=n3 to_name=hub-1");
        let mut json = r#"{"message":"a,\"to\":\"n3\"","peer":"n3"}"#.to_owned();
        add_to_json(&mut json);
        assert_eq!(json, r#"{"message":"a,\"to\":\"n3\"","peer":"n3","peer_name":"hub-1"}"#);
    }
}
