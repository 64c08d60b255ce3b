//! [`Decimal`], the parser of numbers in messages. It converts digit by digit, because a float would round them.

/// The finite number in a text such as `21.5`.
pub fn parse_float(text: &str) -> Option<f64> {
    Decimal::parse(text)?.to_float()
}

/// The whole number of 64 bits in a text such as `12`, `1.0` or `1e3`.
pub fn parse_integer(text: &str) -> Option<i64> {
    Decimal::parse(text)?.to_integer()?.try_into().ok()
}

/// A decimal number such as `-12`, `+1.0`, `.5` or `1.5e3`. A comma can have two meanings, so it is never accepted.
#[derive(Clone, Copy, Debug)]
pub struct Decimal<'a> {
    text: &'a str,
    whole: &'a str,
    fraction: &'a str,
    exponent: i32,
}

impl<'a> Decimal<'a> {
    /// Returns `None` if the text isn't a number. White space around the number is ignored.
    pub fn parse(text: &'a str) -> Option<Decimal<'a>> {
        let text = text.trim();
        let unsigned = text.strip_prefix(['-', '+']).unwrap_or(text);
        let (digits, exponent) = unsigned.split_once(['e', 'E']).unwrap_or((unsigned, "0"));
        let (whole, fraction) = digits.split_once('.').unwrap_or((digits, ""));
        let is_empty = whole.is_empty() && fraction.is_empty();
        if is_empty || !whole.bytes().chain(fraction.bytes()).all(|byte| byte.is_ascii_digit()) {
            return None;
        }
        Some(Decimal { text, whole, fraction, exponent: exponent.parse().ok()? })
    }

    /// The number, if it is a whole number of 128 bits. `1.0` and `1e3` are whole numbers.
    pub fn to_integer(self) -> Option<i128> {
        self.scaled(0).filter(|(_, is_exact)| *is_exact).map(|(value, _)| value)
    }

    /// The nearest float. Returns `None` if the number is too large.
    pub fn to_float(self) -> Option<f64> {
        self.text.parse().ok().filter(|number: &f64| number.is_finite())
    }

    /// The text of the number with this many decimal places. A half is rounded away from zero. Returns `None` if the result
    /// has more than 37 digits.
    pub fn rounded(self, places: i32) -> Option<String> {
        let (tenths, _) = self.scaled(i64::from(places) + 1)?;
        let digits = tenths.checked_add(5 * tenths.signum())? / 10;
        Some(format!("{digits}e{}", places.checked_neg()?))
    }

    /// The number times ten to the `power`, without its fraction. Returns `None` if that is too large.
    pub fn times_power_of_ten(self, power: u32) -> Option<i128> {
        Some(self.scaled(power.into())?.0)
    }

    /// The number times ten to the `power` without its fraction, and whether that fraction is zero.
    fn scaled(self, power: i64) -> Option<(i128, bool)> {
        let mut places = self.whole.len() as i64 + i64::from(self.exponent) + power;
        let (mut value, mut is_exact) = (0_i128, true);
        for digit in self.whole.bytes().chain(self.fraction.bytes()) {
            if places > 0 {
                value = value.checked_mul(10)?.checked_add(i128::from(digit - b'0'))?;
                places -= 1;
            } else {
                is_exact &= digit == b'0';
            }
        }
        if places > 0 && value != 0 {
            value = value.checked_mul(10_i128.checked_pow(u32::try_from(places).ok()?)?)?;
        }
        Some((if self.text.starts_with('-') { -value } else { value }, is_exact))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whole_numbers_are_exact_in_any_spelling() {
        for (text, expected) in [
            ("1.0", 1),
            ("-1.50e+2", -150),
            ("1200E-2", 12),
            ("0e999", 0),
            ("9007199254740993.0", 9_007_199_254_740_993),
        ] {
            assert_eq!(parse_integer(text), Some(expected), "{text}");
        }
        for text in
            ["", "-", "1e", "x", "1.5", "1.00000000000000000001", "1e-9", "9223372036854775808", "1e999"]
        {
            assert_eq!(parse_integer(text), None, "{text}");
        }
    }

    #[test]
    fn a_float_has_only_digits_a_point_and_an_exponent() {
        for (text, expected) in [(" 21.5\n", 21.5), ("+1", 1.0), ("-.5", -0.5), ("5.", 5.0), ("007E-1", 0.7)]
        {
            assert_eq!(parse_float(text), Some(expected), "{text}");
        }
        for text in ["", ".", "+-1", "12,5", "1,000", "1 000", "1_0", "0x10", "NaN", "inf", "1e999", "5 kW"] {
            assert_eq!(parse_float(text), None, "{text}");
        }
    }

    #[test]
    fn rounding_uses_the_written_digits() {
        for (text, places, expected) in [
            ("1.005", 2, 1.01),
            ("1.00499999999999999999", 2, 1.0),
            ("-2.5", 0, -3.0),
            ("0.04", 0, 0.0),
            ("1250", -2, 1300.0),
            ("1.5e-20", 20, 2e-20),
        ] {
            let rounded = Decimal::parse(text).unwrap().rounded(places).unwrap();
            assert_eq!(parse_float(&rounded), Some(expected), "{text}");
        }
    }
}
