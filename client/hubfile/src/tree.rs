//! The values of a hub file with their lines. Scalars stay text until `convert` knows which type their field has.

use std::collections::BTreeMap;

/// A value. The line of a map's entry is the line of its key.
#[derive(Clone, Debug)]
pub(crate) struct Node {
    pub(crate) line: usize,
    pub(crate) content: Content,
}

#[derive(Clone, Debug)]
pub(crate) enum Content {
    Scalar(String, Origin),
    List(Vec<Node>),
    Map(BTreeMap<String, Node>),
    /// A value whose error has been reported already.
    Invalid,
}

/// How a scalar was supplied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    /// Without quotes, so it may be a number, a boolean or null.
    Plain,
    /// In quotes, or as a block of text.
    Quoted,
    /// As the value of `$literal`.
    Literal,
    /// By `$env` or `$file`.
    Reference,
}

impl Node {
    pub(crate) fn is_null(&self) -> bool {
        matches!(&self.content, Content::Scalar(text, Origin::Plain) if matches!(text.as_str(), "" | "~" | "null" | "Null" | "NULL"))
    }

    /// Follows paths such as `routes[2].condition`, one after the other. The error is the last node that exists.
    pub(crate) fn find(&self, paths: &[&str]) -> Result<&Node, &Node> {
        let mut node = self;
        for mut path in paths.iter().copied() {
            while !path.is_empty() {
                let (child, rest) = node.step(path).ok_or(node)?;
                node = child;
                path = rest.strip_prefix('.').unwrap_or(rest);
            }
        }
        Ok(node)
    }

    /// The child with which `path` begins, and the rest of the path. Names may contain dots, so the longest name wins.
    fn step<'p>(&self, path: &'p str) -> Option<(&Node, &'p str)> {
        match &self.content {
            Content::Map(entries) => {
                let separators = path.rmatch_indices(['.', '[']).map(|(end, _)| end);
                let mut ends = std::iter::once(path.len()).chain(separators);
                ends.find_map(|end| Some((entries.get(&path[..end])?, &path[end..])))
            }
            Content::List(items) => {
                let (index, rest) = path.strip_prefix('[')?.split_once(']')?;
                Some((items.get(index.parse::<usize>().ok()?)?, rest))
            }
            _ => None,
        }
    }

    /// The values at or below this node that came from variables and files.
    pub(crate) fn referenced_values(&self) -> Vec<&str> {
        match &self.content {
            Content::Scalar(text, Origin::Reference) => vec![text],
            Content::List(items) => items.iter().flat_map(Node::referenced_values).collect(),
            Content::Map(entries) => entries.values().flat_map(Node::referenced_values).collect(),
            _ => Vec::new(),
        }
    }
}
