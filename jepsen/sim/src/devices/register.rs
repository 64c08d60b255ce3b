//! A versioned register. Each accepted write increments the version, and a write may be conditional on the version.
//! Twins (P9) and identities (P10) are such registers. The linearizability check needs no search, because the versions
//! give the order.

use std::collections::BTreeMap;

use super::history::Span;

/// The request of an operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Request {
    Read,
    /// Each value is written at most once in a run.
    Write {
        value: String,
        if_version: Option<u64>,
    },
}

/// The response to an operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Response {
    /// The version and value after the operation.
    Is(u64, String),
    /// The version didn't match the write's condition.
    OtherVersion,
    Unknown,
}

/// An operation on a register.
#[derive(Clone, Debug)]
pub(crate) struct RegisterOp {
    pub(crate) span: Span,
    pub(crate) request: Request,
    pub(crate) response: Response,
}

impl RegisterOp {
    fn version(&self) -> Option<u64> {
        match &self.response {
            Response::Is(version, _) => Some(*version),
            _ => None,
        }
    }

    fn is_write(&self) -> bool {
        matches!(self.request, Request::Write { .. })
    }
}

/// Checks one register, which begins at the version `first` with an empty value.
pub(crate) fn check_register(first: u64, ops: &[RegisterOp]) -> Result<(), String> {
    let values = one_value_a_version(first, ops)?;
    for op in ops {
        let found = writer(first, ops, op)?;
        if let (Some(writer), Some(completed)) = (found, op.span.completed)
            && writer.span.invoked > completed
        {
            return Err(format!("{op:?} saw what was written later, by {writer:?}"));
        }
        refusal(ops, op)?;
    }
    versions_are_written(first, ops, &values)?;
    real_time(first, ops)
}

fn one_value_a_version(first: u64, ops: &[RegisterOp]) -> Result<BTreeMap<u64, String>, String> {
    let mut values = BTreeMap::from([(first, String::new())]);
    let mut versions = BTreeMap::new();
    for op in ops {
        let Response::Is(version, value) = &op.response else { continue };
        if *version < first {
            return Err(format!("{op:?}, but the first version is {first}"));
        }
        let known = values.entry(*version).or_insert_with(|| value.clone());
        if known != value {
            return Err(format!("version {version} is {known} and {value}"));
        }
        if *versions.entry(value).or_insert(*version) != *version {
            return Err(format!("{value} has two versions, {version} and {}", versions[value]));
        }
    }
    Ok(values)
}

/// The write whose value an operation observed. A write observes its own value.
fn writer<'a>(
    first: u64,
    ops: &'a [RegisterOp],
    seen: &'a RegisterOp,
) -> Result<Option<&'a RegisterOp>, String> {
    let Response::Is(version, value) = &seen.response else { return Ok(None) };
    if *version == first {
        return Ok(None);
    }
    let wrote =
        |op: &&RegisterOp| matches!(&op.request, Request::Write { value: written, .. } if written == value);
    let Some(writer) = ops.iter().find(wrote) else {
        return Err(format!("no write has the value {value}, seen by {seen:?}"));
    };
    if seen.is_write() && !wrote(&seen) {
        return Err(format!("{seen:?} was answered with the value of another write"));
    }
    match (&writer.response, &writer.request) {
        (Response::OtherVersion, _) => Err(format!("{value} was refused, and is seen by {seen:?}")),
        (Response::Is(at, _), _) if at != version => {
            Err(format!("{value} was written at {at}, seen at {version}"))
        }
        (_, Request::Write { if_version: Some(condition), .. }) if condition + 1 != *version => {
            Err(format!("{writer:?} was done at {version}"))
        }
        _ => Ok(Some(writer)),
    }
}

/// A conditional write may be refused only if another write may have raised the version.
fn refusal(ops: &[RegisterOp], refused: &RegisterOp) -> Result<(), String> {
    let (Response::OtherVersion, Request::Write { if_version, .. }) = (&refused.response, &refused.request)
    else {
        return Ok(());
    };
    let Some(condition) = if_version else {
        return Err(format!("{refused:?} had no condition"));
    };
    let may_have = |op: &&RegisterOp| match &op.response {
        Response::Is(version, _) => *version > *condition,
        Response::Unknown => true,
        Response::OtherVersion => false,
    };
    let began = |op: &&RegisterOp| refused.span.completed.is_none_or(|completed| op.span.invoked < completed);
    if ops.iter().filter(|op| op.is_write()).filter(began).any(|op| may_have(&op)) {
        Ok(())
    } else {
        Err(format!("{refused:?}, but no write had changed the version"))
    }
}

/// Each version up to the last must come from a separate write.
fn versions_are_written(
    first: u64,
    ops: &[RegisterOp],
    values: &BTreeMap<u64, String>,
) -> Result<(), String> {
    let last = values.keys().next_back().copied().unwrap_or(first);
    let mut acknowledged: Vec<u64> =
        ops.iter().filter(|op| op.is_write()).filter_map(RegisterOp::version).collect();
    let count = acknowledged.len();
    acknowledged.sort_unstable();
    acknowledged.dedup();
    if acknowledged.len() != count {
        return Err("two writes were acknowledged with one version".to_owned());
    }
    let unknown = ops.iter().filter(|op| op.is_write() && op.response == Response::Unknown).count() as u64;
    let missing = last - first - acknowledged.len() as u64;
    if missing <= unknown {
        Ok(())
    } else {
        Err(format!(
            "up to version {last}, {missing} versions have no acknowledged write, and only {unknown} writes have an unknown outcome"
        ))
    }
}

/// An operation that ended before another began also precedes it in the order of versions.
fn real_time(first: u64, ops: &[RegisterOp]) -> Result<(), String> {
    let mut ended: Vec<(u64, u64)> =
        ops.iter().filter_map(|op| Some((op.span.completed?, op.version()?))).collect();
    ended.sort_unstable();
    let mut begun: Vec<&RegisterOp> = ops.iter().filter(|op| op.version().is_some()).collect();
    begun.sort_unstable_by_key(|op| op.span.invoked);
    let mut position = 0;
    let mut highest = first;
    for op in begun {
        while position < ended.len() && ended[position].0 < op.span.invoked {
            highest = highest.max(ended[position].1);
            position += 1;
        }
        let least = highest + u64::from(op.is_write());
        if op.version().is_some_and(|version| version < least) {
            return Err(format!("{op:?}, but version {highest} had been seen before"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn op(span: (u64, u64), request: Request, response: Response) -> RegisterOp {
        RegisterOp {
            span: Span { invoked: span.0, completed: (span.1 > 0).then_some(span.1) },
            request,
            response,
        }
    }

    fn write(span: (u64, u64), value: &str, if_version: Option<u64>, version: u64) -> RegisterOp {
        let response = if version == 0 { Response::Unknown } else { Response::Is(version, value.to_owned()) };
        op(span, Request::Write { value: value.to_owned(), if_version }, response)
    }

    fn read(span: (u64, u64), version: u64, value: &str) -> RegisterOp {
        op(span, Request::Read, Response::Is(version, value.to_owned()))
    }

    fn refused(span: (u64, u64), if_version: u64) -> RegisterOp {
        op(
            span,
            Request::Write { value: "r".to_owned(), if_version: Some(if_version) },
            Response::OtherVersion,
        )
    }

    /// Overlapping operations may go either way, and an unknown write may have been done.
    #[test]
    fn valid_histories_pass() {
        check_register(1, &[read((1, 2), 1, "")]).unwrap();
        check_register(1, &[write((1, 4), "a", Some(1), 2), read((2, 3), 2, "a"), read((2, 3), 1, "")])
            .unwrap();
        check_register(1, &[write((1, 0), "a", None, 0), read((5, 6), 2, "a"), refused((3, 4), 1)]).unwrap();
        check_register(1, &[write((1, 0), "a", None, 0), write((3, 4), "b", None, 3), read((5, 6), 3, "b")])
            .unwrap();
    }

    /// Each planted violation is found.
    #[test]
    fn violations_are_found() {
        let table = [
            ("two values", vec![write((1, 2), "a", None, 2), write((3, 4), "b", None, 2)]),
            ("lost write", vec![write((1, 2), "a", None, 2), read((3, 4), 1, "")]),
            ("from nowhere", vec![read((1, 2), 2, "x")]),
            ("from the future", vec![read((1, 2), 2, "a"), write((3, 4), "a", None, 2)]),
            ("refused and done", vec![refused((1, 2), 1), write((1, 2), "b", None, 2), read((3, 4), 3, "r")]),
            ("refused without cause", vec![refused((1, 2), 1), write((3, 4), "b", None, 2)]),
            ("condition passed over", vec![write((1, 0), "a", None, 0), write((2, 3), "b", Some(1), 3)]),
            (
                "unknown condition passed over",
                vec![write((1, 2), "a", None, 2), write((1, 0), "b", Some(1), 0), read((3, 4), 3, "b")],
            ),
            ("version left out", vec![write((1, 2), "a", None, 3)]),
            ("stale read", vec![write((1, 2), "a", None, 2), read((3, 4), 2, "a"), read((5, 6), 1, "")]),
            (
                "value twice",
                vec![write((1, 2), "a", None, 2), write((1, 0), "b", None, 0), read((3, 4), 3, "a")],
            ),
        ];
        for (what, ops) in table {
            assert!(check_register(1, &ops).is_err(), "{what}");
        }
    }
}
