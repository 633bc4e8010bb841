//! Axis scaling and number formatting.

use std::ops::Range;

use plotters::coord::ranged1d::{KeyPointHint, NoDefaultFormatting, Ranged, ValueFormatter};
use plotters::coord::types::RangedCoordf64;

use super::Scale;

const PERCENTILE_MAX: f64 = 99.9999;

/// Maps values to positions on an axis.
#[derive(Clone)]
pub(super) struct ScaledAxis {
    scale: Scale,
    pub(super) range: Range<f64>,
}

impl ScaledAxis {
    /// An axis that covers all `values`.
    pub(super) fn fit(scale: Scale, values: impl Iterator<Item = f64>) -> Self {
        let is_plottable = |value: &f64| value.is_finite() && (scale != Scale::Log || *value > 0.0);
        let bounds = values.filter(is_plottable).fold(None, |bounds, value| {
            let (low, high) = bounds.unwrap_or((value, value));
            Some((value.min(low), value.max(high)))
        });
        let (low, high) = bounds.unwrap_or((1.0, 1.0));
        let range = match scale {
            Scale::Linear => low.min(0.0)..if high > low.min(0.0) { high } else { 1.0 },
            Scale::Log => {
                // Round to whole decades, so that both ends have labels.
                let (low, high) = (low.log10().floor(), high.log10().ceil());
                10_f64.powf(low)..10_f64.powf(high.max(low + 1.0))
            }
            Scale::Percentile => 0.0..high.clamp(90.0, PERCENTILE_MAX),
        };
        Self { scale, range }
    }

    /// A top-down axis for bars.
    pub(super) fn rows(count: f64) -> Self {
        Self {
            scale: Scale::Linear,
            range: count.max(1.0)..0.0,
        }
    }

    fn transform(&self, value: f64) -> f64 {
        match self.scale {
            Scale::Linear => value,
            Scale::Log => value.max(self.range.start).log10(),
            Scale::Percentile => -(1.0 - value.clamp(0.0, PERCENTILE_MAX) / 100.0).log10(),
        }
    }

    /// The relative position of `value`, from 0 to 1.
    pub(super) fn fraction(&self, value: f64) -> f64 {
        let (start, end) = (
            self.transform(self.range.start),
            self.transform(self.range.end),
        );
        (self.transform(value) - start) / (end - start)
    }
}

impl Ranged for ScaledAxis {
    type FormatOption = NoDefaultFormatting;
    type ValueType = f64;

    fn map(&self, value: &f64, (from, to): (i32, i32)) -> i32 {
        from + (self.fraction(*value) * f64::from(to - from)).round() as i32
    }

    fn key_points<Hint: KeyPointHint>(&self, hint: Hint) -> Vec<f64> {
        let points_max = hint.max_num_points();
        let steps: Vec<f64> = match self.scale {
            Scale::Linear => return RangedCoordf64::from(self.range()).key_points(hint),
            Scale::Log => {
                let decades =
                    self.range.start.log10().round() as i32..=self.range.end.log10().round() as i32;
                let is_fine = decades.clone().count() * 3 <= points_max;
                let multiples = if is_fine {
                    &[1.0, 2.0, 5.0][..]
                } else {
                    &[1.0]
                };
                decades
                    .flat_map(|decade| multiples.iter().map(move |step| step * 10_f64.powi(decade)))
                    .collect()
            }
            Scale::Percentile => vec![0.0, 50.0, 90.0, 99.0, 99.9, 99.99, 99.999, PERCENTILE_MAX],
        };
        let is_plottable = |value: &f64| *value <= self.range.end * (1.0 + 1e-9);
        let steps: Vec<f64> = steps.into_iter().filter(is_plottable).collect();
        let stride = steps.len().div_ceil(points_max.max(1)).max(1);
        steps.into_iter().step_by(stride).collect()
    }

    fn range(&self) -> Range<f64> {
        self.range.clone()
    }
}

impl ValueFormatter<f64> for ScaledAxis {
    fn format_ext(&self, value: &f64) -> String {
        match self.scale {
            Scale::Percentile => value.to_string(),
            Scale::Linear | Scale::Log => format_number(*value),
        }
    }
}

/// Formats a number with three significant digits or, from 100 up, as an integer with commas.
pub fn format_number(value: f64) -> String {
    let size = value.abs();
    if size < 100.0 {
        let decimals = match size {
            0.0 => 0,
            _ => (2 - size.log10().floor() as i32).clamp(0, 9) as usize,
        };
        let text = format!("{value:.decimals$}");
        return match text.contains('.') {
            true => text.trim_end_matches('0').trim_end_matches('.').to_owned(),
            false => text,
        };
    }
    let digits = format!("{size:.0}");
    let mut text = String::new();
    for (index, digit) in digits.chars().enumerate() {
        if index > 0 && (digits.len() - index).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    if value < 0.0 {
        format!("-{text}")
    } else {
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_numbers() {
        let shown = [
            0.0, 0.00125, 0.5, 1.0, 12.345, 99.96, 100.4, 1_234.0, 1e6, -2_500.0,
        ]
        .map(format_number);
        let expected = [
            "0",
            "0.00125",
            "0.5",
            "1",
            "12.3",
            "100",
            "100",
            "1,234",
            "1,000,000",
            "-2,500",
        ];
        assert_eq!(shown, expected);
    }

    #[test]
    fn maps_values_to_positions() {
        let log = ScaledAxis::fit(Scale::Log, [3.0, 300.0, 0.0, f64::NAN].into_iter());
        assert_eq!(log.range(), 1.0..1_000.0);
        assert_eq!(log.map(&10.0, (0, 300)), 100);
        // Zero has no position on a logarithmic axis, so it is drawn at the axis minimum.
        assert_eq!(log.map(&0.0, (0, 300)), 0);
        assert_eq!(log.key_points(4), [1.0, 10.0, 100.0, 1_000.0]);
        let tail = ScaledAxis::fit(Scale::Percentile, [50.0, 99.9].into_iter());
        assert_eq!(tail.map(&90.0, (0, 300)), 100);
        assert_eq!(tail.map(&99.0, (0, 300)), 200);
    }
}
