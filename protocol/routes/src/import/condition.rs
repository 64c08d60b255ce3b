//! Translates the names and numbers in a condition of Azure IoT Hub, and describes where its result can differ here.
//!
//! Azure's side is the routing engine that is published with IoT Edge. In its grammar, a name extends to the next delimiter.
//! Its results for missing values are described and not translated, because the cloud service need not share them.

use fleetline_query::Expression;

/// Azure's names end at these characters, and at white space.
const DELIMITERS: &str = "()<>@,;:\\/?={}|\"'";
/// Azure's names can contain these operators.
const ARITHMETIC: [char; 3] = ['+', '*', '%'];
/// Keywords that are names of properties in Azure.
const KEYWORDS: [&str; 5] = ["BY", "GROUP", "IN", "NIN", "ORDER"];

/// The condition with Azure's unusual names in double brackets. A text that is not valid afterwards stays as it is.
pub(super) fn translate(azure: &str) -> String {
    let tokens = tokens(azure);
    let spelled = |(index, &token): (usize, &&str)| {
        let next = tokens[index + 1..].iter().find(|next| !is_blank(next));
        let is_list_test = next.is_some_and(|next| next.starts_with('['));
        if is_name(token) && !is_list_test {
            name(token)
        } else {
            number(token).unwrap_or_else(|| token.to_owned())
        }
    };
    let translated: String = tokens.iter().enumerate().map(spelled).collect();
    if Expression::parse(&translated).is_ok() { translated } else { azure.to_owned() }
}

/// A sentence for each kind of difference that the condition has.
pub(super) fn differences(azure: &str) -> Vec<&'static str> {
    let mut tokens = tokens(azure);
    tokens.retain(|token| !is_blank(token));
    let has_negation = (0..tokens.len()).any(|index| is_negation_of_missing(&tokens[index..]));
    tokens.retain(|token| !["(", ")"].contains(token));
    let has_word = |word: &str| tokens.iter().any(|token| token.eq_ignore_ascii_case(word));
    let compares_body = |signs: &[&str], with_null: bool| {
        tokens.windows(3).any(|test| {
            let operands = [test[0], test[2]];
            signs.contains(&test[1])
                && operands.iter().any(|operand| has_root(operand, "$body"))
                && operands.iter().any(|operand| operand.eq_ignore_ascii_case("null")) == with_null
        })
    };
    let kinds = [
        (
            compares_body(&["<>", "!="], false),
            "Here, <> and != are false if the field is missing. In Azure they can be true. \
             To match such messages, write NOT (FIELD = VALUE).",
        ),
        (
            compares_body(&["="], true) || has_word("IS_NULL"),
            "Here, a missing field is not null. In Azure it can be. To match such messages, add OR NOT IS_DEFINED(FIELD).",
        ),
        (
            has_negation,
            "Here, NOT is true for a test of a missing value. In Azure it can be undefined, which doesn't match. \
             To leave out such messages, add AND IS_DEFINED(FIELD).",
        ),
        (
            has_word("SUBSTRING"),
            "Here, SUBSTRING stops at the end of the string. In Azure it is undefined if the string is too short.",
        ),
        (
            tokens.iter().any(|token| starts_like_name(token) && token.contains(ARITHMETIC)),
            "Here, + * and % are always operators. Azure can read them as part of the name before them. \
             For such a name, write $body.[[NAME]].",
        ),
    ];
    kinds.into_iter().filter(|(applies, _)| *applies).map(|(_, text)| text).collect()
}

/// Whether the tokens begin with a `NOT` whose operand can be undefined.
fn is_negation_of_missing(tokens: &[&str]) -> bool {
    match tokens {
        [not, "(", test, "(", _, ")", ")", ..] | [not, test, ..] => {
            not.eq_ignore_ascii_case("NOT") && !test.eq_ignore_ascii_case("IS_DEFINED")
        }
        _ => false,
    }
}

/// Splits the text into strings, comments, delimiters and the words between them. Nothing is left out.
fn tokens(mut text: &str) -> Vec<&str> {
    let is_delimiter = |c: char| c.is_ascii_whitespace() || DELIMITERS.contains(c);
    let mut tokens = Vec::new();
    while let Some(first) = text.chars().next() {
        let length = if matches!(first, '\'' | '"') {
            string_length(text, first)
        } else if let Some(comment) = text.strip_prefix("/*") {
            comment.find("*/").map_or(text.len(), |end| end + 4)
        } else if ["!=", "<>", "<=", ">="].into_iter().any(|sign| text.starts_with(sign)) {
            2
        } else if is_delimiter(first) {
            1
        } else {
            let (word, rest) = text.split_at(text.find(is_delimiter).unwrap_or(text.len()));
            word.len() - usize::from(word.ends_with('!') && rest.starts_with('='))
        };
        let (token, rest) = text.split_at(length);
        tokens.push(token);
        text = rest;
    }
    tokens
}

fn string_length(text: &str, quote: char) -> usize {
    let mut is_escaped = false;
    for (at, c) in text.char_indices().skip(1) {
        if c == quote && !is_escaped {
            return at + 1;
        }
        is_escaped = c == '\\' && !is_escaped;
    }
    text.len()
}

fn is_blank(token: &str) -> bool {
    token.trim().is_empty() || token.starts_with("/*")
}

fn starts_like_name(token: &str) -> bool {
    token.starts_with(|c: char| c.is_alphabetic() || "$_#".contains(c))
}

fn is_name(token: &str) -> bool {
    let is_number = number(token).is_some() || token.to_ascii_lowercase().starts_with("0x");
    let starts_with_digit = token.starts_with(|c: char| c.is_ascii_digit());
    (starts_like_name(token) || (starts_with_digit && !is_number && token.contains(char::is_alphabetic)))
        && !token.contains(ARITHMETIC)
        && !token.contains("[[")
}

fn has_root(token: &str, root: &str) -> bool {
    token.split(['.', '[']).next().is_some_and(|first| first.eq_ignore_ascii_case(root))
}

/// Whether the word is one name here, without brackets.
fn is_plain(word: &str) -> bool {
    !word.starts_with(|c: char| c.is_ascii_digit())
        && word.chars().all(|c| c.is_alphanumeric() || "$_-".contains(c))
        && !word.starts_with('-')
        && word.split('-').skip(1).all(|part| part.starts_with(char::is_alphabetic))
}

fn name(token: &str) -> String {
    if has_root(token, "$body") || has_root(token, "$twin") {
        let step = |step: &str| {
            let (name, index) = step.split_at(step.find('[').unwrap_or(step.len()));
            if is_plain(name) { step.to_owned() } else { format!("[[{name}]]{index}") }
        };
        return token.split('.').map(step).collect::<Vec<_>>().join(".");
    }
    let is_keyword = KEYWORDS.iter().any(|keyword| keyword.eq_ignore_ascii_case(token));
    let is_valid = if token.starts_with('$') { is_plain(token) } else { token.split('.').all(is_plain) };
    if token.contains('[') || (is_valid && !is_keyword) { token.to_owned() } else { format!("[[{token}]]") }
}

/// A decimal number as JSON writes it. Azure also accepts `.5` and `007`.
fn number(token: &str) -> Option<String> {
    let (sign, unsigned) = token.split_at(usize::from(token.starts_with('-')));
    if !unsigned.starts_with(|c: char| c.is_ascii_digit() || c == '.') || unsigned.parse::<f64>().is_err() {
        return None;
    }
    let digits = unsigned.trim_start_matches('0');
    let zero = if digits.starts_with(|c: char| c.is_ascii_digit()) { "" } else { "0" };
    Some(format!("{sign}{zero}{digits}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unusual_names_and_numbers_become_syntax_that_every_release_reads() {
        for (azure, expected) in [
            ("IS_DEFINED($body.lwm2m.3303.0.value)", "IS_DEFINED($body.lwm2m.[[3303]].[[0]].value)"),
            (
                "$body.sensor-1[0]>.5 AND $twin.tags.a#b!=007",
                "$body.[[sensor-1]][0]>0.5 AND $twin.tags.[[a#b]]!=7",
            ),
            (
                "group = 'a-1' OR 1st = \"\\\"b-2\" /* c-3 */",
                "[[group]] = 'a-1' OR [[1st]] = \"\\\"b-2\" /* c-3 */",
            ),
            ("{$room-1} = $my.name", "{[[$room-1]]} = [[$my.name]]"),
        ] {
            assert_eq!(translate(azure), expected);
            assert!(Expression::parse(expected).is_ok(), "{expected}");
        }
        for same in [
            "",
            "processing-path = 'hot' AND a.b IN ['x'] AND $dt-subject<>'é'",
            "$body.t - 1 > -0.5 AND $body.t*2 < 0x1F + 1e-3 AND $body.[[a-1]] = $body['b-2']",
            "group = ",
        ] {
            assert_eq!(translate(same), same);
        }
    }

    #[test]
    fn each_difference_is_named_only_where_it_applies() {
        for (azure, expected) in [
            ("$body.type <> 'x'", "Here, <> and !="),
            ("'x'!=($body.type)", "Here, <> and !="),
            ("$body.type = null", "Here, a missing field"),
            ("NOT (IS_DEFINED(a) AND b = 'x')", "Here, NOT"),
            ("substring(a, 0, 3) = 'abc'", "Here, SUBSTRING"),
            ("$body.a+b = 1", "Here, + * and %"),
        ] {
            let found = differences(azure);
            assert!(matches!(found[..], [text] if text.starts_with(expected)), "{azure}: {found:?}");
        }
        for azure in ["level <> 'NOT'", "$body.a != null", "NOT IS_DEFINED(a) OR not (is_defined(b))"] {
            assert!(differences(azure).is_empty(), "{azure}");
        }
    }
}
