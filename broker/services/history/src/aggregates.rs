//! The aggregates of the readings of one series in one step of a downsampled history.

use fleetline_routes::readings::number;

/// About the size of a row of JSON without its fields, and of a field without its numbers.
const BASE_BYTES: usize = 56;

/// The aggregates of one field.
#[derive(Clone, Debug, Default)]
pub(crate) struct Aggregate {
    /// The values that are numbers.
    pub(crate) count: u64,
    /// The values that aren't numbers.
    pub(crate) skipped: u64,
    /// The least number, and its text.
    pub(crate) min: Option<(f64, String)>,
    /// The greatest number, and its text.
    pub(crate) max: Option<(f64, String)>,
    sum: f64,
}

impl Aggregate {
    fn add(&mut self, json: &str, has_all_numbers: bool) {
        let is_number = json.starts_with(|c: char| c == '-' || c.is_ascii_digit());
        let Some(value) = number(json).filter(|_| is_number || has_all_numbers) else {
            self.skipped += 1;
            return;
        };
        let text = || if is_number { json.to_owned() } else { value.to_string() };
        self.count += 1;
        self.sum += value;
        if self.min.as_ref().is_none_or(|(min, _)| value < *min) {
            self.min = Some((value, text()));
        }
        if self.max.as_ref().is_none_or(|(max, _)| value > *max) {
            self.max = Some((value, text()));
        }
    }

    /// The mean, unless there is no number or the sum has overflowed.
    pub(crate) fn average(&self) -> Option<f64> {
        Some(self.sum / self.count as f64).filter(|average| average.is_finite())
    }
}

/// One series in one step.
#[derive(Debug)]
pub(crate) struct Bucket {
    pub(crate) readings: u64,
    /// One for each selected field.
    pub(crate) fields: Vec<Aggregate>,
}

impl Bucket {
    pub(crate) fn new(fields: usize) -> Bucket {
        Bucket { readings: 0, fields: vec![Aggregate::default(); fields] }
    }

    /// Adds a reading, given the JSON text of each field. With `has_all_numbers`, booleans and quoted numbers count too.
    pub(crate) fn add(&mut self, values: &[Option<String>], has_all_numbers: bool) {
        self.readings += 1;
        for (aggregate, value) in self.fields.iter_mut().zip(values) {
            if let Some(json) = value {
                aggregate.add(json, has_all_numbers);
            }
        }
    }

    /// About the size of its row.
    pub(crate) fn bytes(&self) -> usize {
        let extremes = self.fields.iter().flat_map(|field| [&field.min, &field.max]).flatten();
        BASE_BYTES * (1 + self.fields.len()) + extremes.map(|(_, text)| text.len()).sum::<usize>()
    }
}
