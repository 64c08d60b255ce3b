//! The path of a blob trigger, such as `images/raw-{name}.{extension}`.
//!
//! As in Azure, a name is matched from its end, so the first parameter gets the longest value, including slashes.

use fleetline_azure::BlobPath;

#[derive(Clone, Debug)]
pub(crate) struct BlobPattern {
    /// The container, and the text before the first parameter.
    pub(crate) prefix: BlobPath,
    /// Each parameter's name, and the text after it.
    parameters: Vec<(String, String)>,
}

impl BlobPattern {
    pub(crate) fn parse(path: &str) -> Result<BlobPattern, String> {
        let (container, mut rest) = path.split_once('/').unwrap_or((path, ""));
        let mut prefix = BlobPath::new(container, "").map_err(|error| error.to_string())?;
        let mut parameters: Vec<(String, String)> = Vec::new();
        while let Some(first) = rest.chars().next() {
            let is_doubled = rest.starts_with("{{") || rest.starts_with("}}");
            if first == '{' && !is_doubled {
                let (name, after) =
                    rest[1..].split_once('}').ok_or_else(|| format!("{path:?} has an unmatched brace"))?;
                parameters.push((name.to_owned(), String::new()));
                rest = after;
            } else {
                parameters.last_mut().map_or(&mut prefix.name, |(_, text)| text).push(first);
                rest = &rest[first.len_utf8() + usize::from(is_doubled)..];
            }
        }
        Ok(BlobPattern { prefix, parameters })
    }

    /// The names and values of the parameters, if a blob's name matches.
    pub(crate) fn matches<'a>(&'a self, blob: &'a str) -> Option<Vec<(&'a str, &'a str)>> {
        let mut rest = blob.strip_prefix(self.prefix.name.as_str())?;
        let Some((_, suffix)) = self.parameters.last() else {
            return (rest.is_empty() || self.prefix.name.is_empty()).then(Vec::new);
        };
        rest = rest.strip_suffix(suffix.as_str())?;
        let mut values = Vec::new();
        for pair in self.parameters.windows(2).rev() {
            let (before, value) = rest.rsplit_once(pair[0].1.as_str())?;
            values.push((pair[1].0.as_str(), value));
            rest = before;
        }
        values.push((self.parameters[0].0.as_str(), rest));
        Some(values)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names() {
        for (path, blob, expected) in [
            ("box", "any", Some(vec![])),
            ("box/one", "one2", None),
            ("box/{name}", "a/b.c", Some(vec![("name", "a/b.c")])),
            ("box/raw-{name}.{type}", "raw-a.b.png", Some(vec![("type", "png"), ("name", "a.b")])),
            ("box/{name}.png", "a.jpg", None),
            ("box/{{1}}-{name}", "{1}-ä", Some(vec![("name", "ä")])),
        ] {
            assert_eq!(BlobPattern::parse(path).unwrap().matches(blob), expected, "{path}");
        }
        assert!(BlobPattern::parse("{box}/a").is_err() && BlobPattern::parse("box/{a").is_err());
    }
}
