//! The little HTML that mails and chat messages need.

/// Escapes text for an element or a quoted attribute.
pub(super) fn escape(text: &str) -> String {
    escape_markup(text).replace('"', "&quot;")
}

/// Escapes the three characters that have a meaning in an element, and in Slack's messages.
pub(super) fn escape_markup(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}

/// The text of the HTML that a designer's editor writes. A link's target follows its text in brackets.
pub(super) fn to_text(html: &str) -> String {
    let mut pieces = html.split('<');
    let mut text = pieces.next().unwrap_or_default().to_owned();
    let mut link = None;
    for piece in pieces {
        let is_tag =
            piece.starts_with(|first: char| first.is_ascii_alphabetic() || matches!(first, '/' | '!'));
        let Some((tag, after)) = piece.split_once('>').filter(|_| is_tag) else {
            text.extend(["<", piece]);
            continue;
        };
        let name = tag.split_whitespace().next().unwrap_or_default().trim_end_matches('/');
        match name.to_ascii_lowercase().as_str() {
            "style" | "script" => continue,
            "br" | "/p" | "/div" | "/li" | "/tr" | "/h1" | "/h2" | "/h3" | "/h4" => text.push('\n'),
            "/td" | "/th" => text.push(' '),
            "li" => text.push_str("- "),
            "a" => link = tag.split_once("href=").and_then(|(_, value)| value.split(['"', '\'']).nth(1)),
            "/a" => {
                if let Some(target) = link.take().filter(|target| !text.ends_with(*target)) {
                    text.extend([" <", target, ">"]);
                }
            }
            _ => {}
        }
        text.push_str(after);
    }
    let entities =
        [("&nbsp;", " "), ("&lt;", "<"), ("&gt;", ">"), ("&quot;", "\""), ("&#39;", "'"), ("&amp;", "&")];
    entities.iter().fold(text.trim().to_owned(), |text, (entity, character)| text.replace(entity, character))
}
