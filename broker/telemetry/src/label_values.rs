//! Keeps the backslashes in label values, which users choose.
//!
//! The exporter takes a backslash before another backslash or a quote for an escape that its caller has made. So the values
//! `a\b` and `a\\b` would be one series, unless each backslash is doubled first.

use std::borrow::Cow;

use metrics::{Counter, Gauge, Histogram, Key, KeyName, Label, Metadata, Recorder, SharedString, Unit};

/// A recorder that escapes the backslashes in label values.
pub(crate) struct ExactLabels<R>(pub(crate) R);

/// The key as the exporter's formatting expects it.
pub(crate) fn escaped(key: &Key) -> Cow<'_, Key> {
    if !key.labels().any(|label| label.value().contains('\\')) {
        return Cow::Borrowed(key);
    }
    let labels =
        key.labels().map(|label| Label::new(label.key().to_owned(), label.value().replace('\\', r"\\")));
    Cow::Owned(Key::from_parts(key.name().to_owned(), labels.collect::<Vec<_>>()))
}

impl<R: Recorder> Recorder for ExactLabels<R> {
    fn describe_counter(&self, name: KeyName, unit: Option<Unit>, description: SharedString) {
        self.0.describe_counter(name, unit, description);
    }

    fn describe_gauge(&self, name: KeyName, unit: Option<Unit>, description: SharedString) {
        self.0.describe_gauge(name, unit, description);
    }

    fn describe_histogram(&self, name: KeyName, unit: Option<Unit>, description: SharedString) {
        self.0.describe_histogram(name, unit, description);
    }

    fn register_counter(&self, key: &Key, metadata: &Metadata<'_>) -> Counter {
        self.0.register_counter(&escaped(key), metadata)
    }

    fn register_gauge(&self, key: &Key, metadata: &Metadata<'_>) -> Gauge {
        self.0.register_gauge(&escaped(key), metadata)
    }

    fn register_histogram(&self, key: &Key, metadata: &Metadata<'_>) -> Histogram {
        self.0.register_histogram(&escaped(key), metadata)
    }
}
