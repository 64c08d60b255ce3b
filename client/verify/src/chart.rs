//! Charts over the time of a run, as SVG text that needs no script. The reports of `fleetline verify` and of the
//! fault-injection campaigns use them.
//!
//! The charts of a [`Drawing`] share one horizontal axis, so that simultaneous events line up.

use std::fmt::Write;

use serde::Serialize;

/// The style sheet of a page with these charts.
pub const STYLE: &str = include_str!("chart.css");
/// The explanation of the lines in [`Drawing::latency`], as HTML.
pub const LATENCY_LEGEND: &str = "Latency: <i class=key style=\"background:#009e73\"></i>median \
    <i class=key style=\"background:#cc79a7\"></i>99th percentile.";

/// The width of everything, in the units of the drawing.
const WIDTH: f64 = 1160.0;
/// Where the time axis begins. The names of rows are left of it.
const LEFT: f64 = 110.0;
const ROW: f64 = 18.0;
const CHART: f64 = 150.0;

/// The acknowledgements of one interval.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Sample {
    /// How many there were.
    pub acked: u64,
    /// The median latency in milliseconds, or 0 if there is none.
    pub p50_ms: f64,
    /// The 99th percentile.
    pub p99_ms: f64,
}

/// A period in a row of a drawing.
pub struct Span {
    /// Its start, in seconds.
    pub from_s: f64,
    /// Its end.
    pub to_s: f64,
    /// Its tooltip.
    pub title: String,
    /// Its color. Without a color it marks trouble, and also shades the charts below it.
    pub color: Option<&'static str>,
}

/// Escapes text for HTML.
pub fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&quot;")
}

/// A grid of figures with their names, as HTML.
pub fn tiles(figures: &[(String, &str)]) -> String {
    let tile =
        |(value, name): &(String, &str)| format!("<div><b>{}</b><span>{name}</span></div>", escape(value));
    format!("<div class=tiles>{}</div>", figures.iter().map(tile).collect::<String>())
}

/// A drawing that grows from top to bottom. Writing to a `String` can't fail, so results are dropped.
pub struct Drawing {
    seconds: f64,
    top: f64,
    text: String,
    /// The left edge and the width of each period of trouble.
    bands: Vec<(f64, f64)>,
    /// Where the first chart begins.
    bands_top: Option<f64>,
}

impl Drawing {
    /// An empty drawing of a run with this length.
    pub fn new(seconds: f64) -> Drawing {
        Drawing {
            seconds: seconds.max(1.0),
            top: 20.0,
            text: String::new(),
            bands: Vec::new(),
            bands_top: None,
        }
    }

    /// Adds a heading, and named rows of periods.
    pub fn rows(&mut self, heading: &str, rows: impl IntoIterator<Item = (String, Vec<Span>)>) {
        self.heading(heading);
        for (name, spans) in rows {
            let (x, y) = (LEFT - 8.0, self.top + 13.0);
            let _ = write!(self.text, "<text class=r x={x} y={y:.1}>{}</text>", escape(&name));
            spans.iter().for_each(|span| self.span(span));
            self.top += ROW;
        }
        self.top += 10.0;
    }

    /// Adds a chart of the acknowledgements per second. Each sample covers `interval_s` seconds.
    pub fn throughput(&mut self, heading: &str, samples: &[Sample], interval_s: f64) {
        self.bands_top.get_or_insert(self.top);
        self.heading(heading);
        let values: Vec<f64> = samples.iter().map(|sample| sample.acked as f64 / interval_s).collect();
        let top = nice(values.iter().copied().fold(1.0, f64::max));
        self.grid(&[0.0, top / 2.0, top], |value| value / top, &short);
        let bottom = self.top + CHART;
        let mut path = format!("M{LEFT} {bottom:.1}");
        for (index, value) in values.iter().enumerate() {
            path.push_str(&self.step('L', index, interval_s, bottom - CHART * value / top));
        }
        let end = self.x(samples.len() as f64 * interval_s);
        let _ = write!(self.text, "<path class=a d=\"{path}L{end:.1} {bottom:.1}Z\" />");
        self.top = bottom + 20.0;
    }

    /// Adds a chart of the median and the 99th percentile. Each sample covers `interval_s` seconds.
    pub fn latency(&mut self, heading: &str, samples: &[Sample], interval_s: f64) {
        self.bands_top.get_or_insert(self.top);
        self.heading(heading);
        // Logarithmic, from 1 ms to 100 s.
        let place = |ms: f64| (ms.max(1.0).log10() / 5.0).min(1.0);
        let label = |ms: f64| if ms < 1000.0 { format!("{ms} ms") } else { format!("{} s", ms / 1000.0) };
        self.grid(&[1.0, 10.0, 100.0, 1e3, 1e4, 1e5], place, &label);
        let bottom = self.top + CHART;
        let of = |quantile: fn(&Sample) -> f64| samples.iter().map(quantile).collect::<Vec<f64>>();
        for (class, values) in [("p99", of(|sample| sample.p99_ms)), ("p50", of(|sample| sample.p50_ms))] {
            let mut path = String::new();
            let mut pen = 'M';
            for (index, value) in values.into_iter().enumerate() {
                // Nothing was acknowledged: the line is interrupted.
                if value == 0.0 {
                    pen = 'M';
                    continue;
                }
                path.push_str(&self.step(pen, index, interval_s, bottom - CHART * place(value)));
                pen = 'L';
            }
            let _ = write!(self.text, "<path class={class} d=\"{path}\" />");
        }
        self.top = bottom + 20.0;
    }

    /// Adds the time axis, and returns the SVG element. `label` describes it for screen readers.
    pub fn finish(mut self, label: &str) -> String {
        let top = self.bands_top.unwrap_or(self.top);
        let band = |(x, width): &(f64, f64)| {
            format!("<rect class=b x={x:.1} y={top:.1} width={width:.1} height={:.1} />", self.top - top)
        };
        let bands: String = self.bands.iter().map(band).collect();
        self.axis();
        let (height, label, text) = (self.top + 10.0, escape(label), self.text);
        format!(
            "<svg viewBox=\"0 0 {WIDTH} {height:.0}\" role=\"img\" aria-label=\"{label}\">{bands}{text}</svg>"
        )
    }

    fn x(&self, second: f64) -> f64 {
        LEFT + (WIDTH - LEFT - 10.0) * (second / self.seconds).clamp(0.0, 1.0)
    }

    /// The horizontal piece of a path that shows one sample.
    fn step(&self, pen: char, index: usize, interval_s: f64, y: f64) -> String {
        let from = index as f64 * interval_s;
        format!("{pen}{:.1} {y:.1}L{:.1} {y:.1}", self.x(from), self.x(from + interval_s))
    }

    fn heading(&mut self, text: &str) {
        let _ = write!(self.text, "<text class=h x=0 y={:.1}>{}</text>", self.top + 12.0, escape(text));
        self.top += 24.0;
    }

    fn span(&mut self, span: &Span) {
        let (x, y) = (self.x(span.from_s), self.top + 3.0);
        let width = (self.x(span.to_s) - x).max(if span.color.is_some() { 0.5 } else { 2.0 });
        let paint = match span.color {
            Some(color) => format!("fill=\"{color}\""),
            None => {
                self.bands.push((x, width));
                "class=f rx=2".to_owned()
            }
        };
        let title = escape(&span.title);
        let _ = write!(
            self.text,
            "<rect {paint} x={x:.1} y={y:.1} width={width:.1} height=12><title>{title}</title></rect>"
        );
    }

    fn axis(&mut self) {
        let step = nice(self.seconds / 10.0).max(1.0);
        let mut second = 0.0;
        while second <= self.seconds {
            let x = self.x(second);
            let y = self.top + 12.0;
            let label = if self.seconds > 600.0 {
                format!("{:.1} min", second / 60.0)
            } else {
                format!("{second} s")
            };
            let _ = write!(self.text, "<text class=t x={x:.1} y={y:.1}>{label}</text>");
            second += step;
        }
        self.top += 20.0;
    }

    fn grid(&mut self, values: &[f64], place: impl Fn(f64) -> f64, label: &dyn Fn(f64) -> String) {
        for value in values {
            let y = self.top + CHART * (1.0 - place(*value));
            let _ = write!(
                self.text,
                "<line class=g x1={LEFT} x2={:.1} y1={y:.1} y2={y:.1} /><text class=r x={:.1} y={:.1}>{}</text>",
                WIDTH - 10.0,
                LEFT - 8.0,
                y + 4.0,
                label(*value)
            );
        }
    }
}

/// The next number of 1, 2, 5, 10, 20, …
fn nice(value: f64) -> f64 {
    let decade = 10f64.powf(value.max(1e-9).log10().floor());
    [1.0, 2.0, 5.0, 10.0].into_iter().map(|step| step * decade).find(|step| *step >= value).unwrap_or(value)
}

/// 250000 as 250k.
fn short(value: f64) -> String {
    match value {
        value if value >= 1e6 => format!("{}M", value / 1e6),
        value if value >= 1e3 => format!("{}k", value / 1e3),
        value => format!("{value}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Axes end at round numbers that hold everything.
    #[test]
    fn axes_end_at_round_numbers() {
        for (value, expected) in [(1.0, 1.0), (1.1, 2.0), (130_000.0, 200_000.0), (0.3, 0.5), (7.0, 10.0)] {
            assert!((nice(value) - expected).abs() < 1e-9, "{value}");
        }
        assert_eq!((short(250_000.0), short(2e6), short(7.0)), ("250k".into(), "2M".into(), "7".into()));
    }
}
