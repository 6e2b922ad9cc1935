//! Sizes and times with units. A bare number is refused as ambiguous.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use serde::de::{Deserializer, Error as _, Visitor};
use serde::{Deserialize, Serialize, Serializer};

/// A size in bytes, written `64MiB`, `64M` or `64 mib`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ByteSize(pub u64);

/// A time span, written `30s`, `90 min` or `1h30m`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct TimeSpan(pub Duration);

/// An invalid size or time.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UnitError {
    /// The text has no unit. The second field is an example of a valid value.
    #[error("{0:?} has no unit; write it with one, such as {1}")]
    NoUnit(String, &'static str),
    /// The text is not a number with a unit. The second field describes what is expected.
    #[error("{0:?} is not {1}")]
    Malformed(String, &'static str),
    /// The value overflows 64 bits.
    #[error("{0:?} is too large")]
    TooLarge(String),
}

/// The units in which sizes are shown.
const SIZE_UNITS: [(&str, u64); 5] = [
    ("B", 1),
    ("KiB", 1 << 10),
    ("MiB", 1 << 20),
    ("GiB", 1 << 30),
    ("TiB", 1 << 40),
];
const SIZE_EXAMPLE: &str = "64MiB";
const SIZE_KIND: &str = "a size such as 64MiB (units B; K, M, G, T, P or KiB to PiB; kB to PB for powers of 1000)";

const DAY_NS: u64 = 86_400_000_000_000;
/// The units in which times are shown.
const TIME_UNITS_NS: [(&str, u64); 6] = [
    ("us", 1_000),
    ("ms", 1_000_000),
    ("s", 1_000_000_000),
    ("m", 60_000_000_000),
    ("h", 3_600_000_000_000),
    ("d", DAY_NS),
];
const TIME_EXAMPLE: &str = "30s";
const TIME_KIND: &str = "a time such as 30s or 1h30m (units us, ms, s, m, h, d, w, mo, y)";

impl FromStr for ByteSize {
    type Err = UnitError;

    fn from_str(text: &str) -> Result<Self, UnitError> {
        let terms = terms(text, size_factor, SIZE_EXAMPLE, SIZE_KIND)?;
        match terms[..] {
            [(bytes, _)] => Ok(ByteSize(bytes)),
            _ => Err(UnitError::Malformed(text.trim().into(), SIZE_KIND)),
        }
    }
}

impl FromStr for TimeSpan {
    type Err = UnitError;

    fn from_str(text: &str) -> Result<Self, UnitError> {
        let terms = terms(text, time_factor, TIME_EXAMPLE, TIME_KIND)?;
        // In `1y6m` the second term is hardly meant as minutes, so a unit below a day may not follow years. The units
        // must also be in descending order.
        let has_minutes_for_months = terms
            .windows(2)
            .any(|pair| pair[0].1 == 365 * DAY_NS && pair[1].1 < DAY_NS);
        if has_minutes_for_months || !terms.is_sorted_by(|one, next| one.1 > next.1) {
            return Err(UnitError::Malformed(text.trim().into(), TIME_KIND));
        }
        let ns = terms.iter().try_fold(0_u64, |sum, (ns, _)| sum.checked_add(*ns));
        ns.map(|ns| TimeSpan(Duration::from_nanos(ns)))
            .ok_or_else(|| UnitError::TooLarge(text.trim().into()))
    }
}

/// The bytes in one unit. A letter alone is a power of 1024, as for `df` and `dd`.
fn size_factor(unit: &str) -> Option<u64> {
    // `Mb` may mean bits.
    if unit.starts_with(char::is_uppercase) && unit.ends_with('b') {
        return None;
    }
    let unit = unit.to_ascii_lowercase();
    if matches!(&unit[..], "b" | "byte" | "bytes") {
        return Some(1);
    }
    let (prefix, rest) = unit.split_at_checked(1)?;
    let power = (1..)
        .zip(["k", "m", "g", "t", "p"])
        .find(|(_, known)| *known == prefix)?
        .0;
    match rest {
        "" | "i" | "ib" => Some(1024_u64.pow(power)),
        "b" => Some(1000_u64.pow(power)),
        _ => None,
    }
}

/// The nanoseconds in one unit.
fn time_factor(unit: &str) -> Option<u64> {
    // Some programs take `M` for months, and others for minutes.
    if unit == "M" {
        return None;
    }
    let unit = unit.to_lowercase();
    let short = match &unit[..] {
        "µs" | "μs" | "usec" => "us",
        "msec" => "ms",
        "sec" | "secs" | "second" | "seconds" => "s",
        "min" | "mins" | "minute" | "minutes" => "m",
        "hr" | "hrs" | "hour" | "hours" => "h",
        "day" | "days" => "d",
        "w" | "week" | "weeks" => return Some(7 * DAY_NS),
        "mo" | "month" | "months" => return Some(30 * DAY_NS),
        "y" | "year" | "years" => return Some(365 * DAY_NS),
        other => other,
    };
    TIME_UNITS_NS
        .iter()
        .find(|(name, _)| *name == short)
        .map(|(_, factor)| *factor)
}

/// Splits a text such as `1h30m` into terms, each a number with a unit. Returns each term's value in bytes or
/// nanoseconds, and the factor of its unit. `example` and `kind` are for error messages.
fn terms(
    text: &str,
    factor_of: fn(&str) -> Option<u64>,
    example: &'static str,
    kind: &'static str,
) -> Result<Vec<(u64, u64)>, UnitError> {
    let text = text.trim();
    let (malformed, too_large) = (
        || UnitError::Malformed(text.into(), kind),
        || UnitError::TooLarge(text.into()),
    );
    let is_numeric = |c: char| c.is_ascii_digit() || c == '.';
    match text {
        "" => return Err(malformed()),
        "0" => return Ok(vec![(0, 1)]),
        _ if text.chars().all(is_numeric) => return Err(UnitError::NoUnit(text.into(), example)),
        _ => {}
    }

    let (mut terms, mut rest) = (Vec::new(), text);
    while !rest.is_empty() {
        let (number, after) = rest.split_at(rest.find(|c| !is_numeric(c)).unwrap_or(rest.len()));
        let (unit, after) = after.split_at(after.find(is_numeric).unwrap_or(after.len()));
        let factor = factor_of(unit.trim()).ok_or_else(malformed)?;
        let value = match number.parse::<u64>() {
            Ok(whole) => whole.checked_mul(factor),
            Err(_) => {
                let value = number.parse::<f64>().map_err(|_| malformed())? * factor as f64;
                (value < u64::MAX as f64).then(|| value.round() as u64)
            }
        };
        terms.push((value.ok_or_else(too_large)?, factor));
        rest = after;
    }
    Ok(terms)
}

impl fmt::Display for ByteSize {
    /// Uses the largest binary unit and rounds to one decimal, so the text may not parse back to the same value.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (unit, factor) = SIZE_UNITS
            .iter()
            .rev()
            .find(|(_, factor)| self.0 >= *factor)
            .unwrap_or(&SIZE_UNITS[0]);
        if self.0.is_multiple_of(*factor) {
            write!(f, "{}{unit}", self.0 / factor)
        } else {
            write!(f, "{:.1}{unit}", self.0 as f64 / *factor as f64)
        }
    }
}

impl fmt::Display for TimeSpan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ns = u64::try_from(self.0.as_nanos()).unwrap_or(u64::MAX);
        if ns == 0 {
            return f.write_str("0s");
        }
        let (unit, factor) = TIME_UNITS_NS
            .iter()
            .rev()
            .find(|(_, factor)| ns >= *factor)
            .unwrap_or(&TIME_UNITS_NS[0]);
        if ns.is_multiple_of(*factor) {
            write!(f, "{}{unit}", ns / factor)
        } else {
            write!(f, "{:.1}{unit}", ns as f64 / *factor as f64)
        }
    }
}

/// Deserializes a `T` from a string, and refuses a bare number. The two strings are for error messages: an example of a
/// valid value, and a description of what is expected.
struct FromText<T>(std::marker::PhantomData<T>, &'static str, &'static str);

impl<T: FromStr<Err = UnitError>> Visitor<'_> for FromText<T> {
    type Value = T;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.2)
    }

    fn visit_str<E: serde::de::Error>(self, text: &str) -> Result<T, E> {
        text.parse().map_err(E::custom)
    }

    fn visit_i64<E: serde::de::Error>(self, number: i64) -> Result<T, E> {
        Err(E::custom(UnitError::NoUnit(number.to_string(), self.1)))
    }

    fn visit_f64<E: serde::de::Error>(self, number: f64) -> Result<T, E> {
        Err(E::custom(UnitError::NoUnit(number.to_string(), self.1)))
    }
}

impl<'de> Deserialize<'de> for ByteSize {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let visitor = FromText::<ByteSize>(std::marker::PhantomData, SIZE_EXAMPLE, SIZE_KIND);
        deserializer.deserialize_any(visitor).map_err(D::Error::custom)
    }
}

impl<'de> Deserialize<'de> for TimeSpan {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let visitor = FromText::<TimeSpan>(std::marker::PhantomData, TIME_EXAMPLE, TIME_KIND);
        deserializer.deserialize_any(visitor).map_err(D::Error::custom)
    }
}

impl Serialize for ByteSize {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl Serialize for TimeSpan {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn size(text: &str) -> Result<u64, UnitError> {
        text.parse::<ByteSize>().map(|size| size.0)
    }

    fn span(text: &str) -> Result<Duration, UnitError> {
        text.parse::<TimeSpan>().map(|span| span.0)
    }

    #[test]
    fn sizes_with_units_are_read() {
        assert_eq!(size("64MiB").unwrap(), 64 << 20);
        assert_eq!(size("1.5 GiB").unwrap(), 3 << 29);
        assert_eq!(size("4kB").unwrap(), 4000);
        assert_eq!(size("7B").unwrap(), 7);
        assert_eq!(size("0").unwrap(), 0);
        assert_eq!(
            ["10G", "10g", "10Gi", "10 gib", "10GIB"].map(|text| size(text).unwrap()),
            [10 << 30; 5]
        );
        assert_eq!(
            ["10GB", "10gb", "10000000KB"].map(|text| size(text).unwrap()),
            [10_000_000_000; 3]
        );
        assert_eq!(
            ["1PiB", "1PB"].map(|text| size(text).unwrap()),
            [1 << 50, 1_000_000_000_000_000]
        );
    }

    #[test]
    fn sizes_without_or_with_wrong_unit_are_refused() {
        assert!(matches!(size("64"), Err(UnitError::NoUnit(..))));
        for text in [
            "64Mb", "1,5G", "1G 5M", "1é", "MiB", "", "-1MiB", "1..2MiB", "1MiB 2", "0x10MiB",
        ] {
            assert!(matches!(size(text), Err(UnitError::Malformed(..))), "{text}");
        }
        assert!(matches!(size("99999999TiB"), Err(UnitError::TooLarge(_))));
        assert!(matches!(size("99999999.5TiB"), Err(UnitError::TooLarge(_))));
    }

    #[test]
    fn times_with_units_are_read() {
        assert_eq!(span("30s").unwrap(), Duration::from_secs(30));
        assert_eq!(span("80ms").unwrap(), Duration::from_millis(80));
        assert_eq!(span("0.2ms").unwrap(), Duration::from_micros(200));
        assert_eq!(span("2h").unwrap(), Duration::from_secs(7200));
        assert!(matches!(span("30"), Err(UnitError::NoUnit(..))));
        let seconds = |text| span(text).unwrap().as_secs();
        assert_eq!(
            ["1h30m", "90min", "1 hour 30 minutes", "1.5H", "5400 sec"].map(seconds),
            [5400; 5]
        );
        assert_eq!(
            ["1w", "6mo", "1y", "1y6mo", "2 Days"].map(seconds),
            [7, 180, 365, 545, 2].map(|days| days * 86_400)
        );
        for text in ["6M", "1y6m", "1h30", "30m1h", "1h1h", "h", "-1h", "1h, 30m", "1 2h"] {
            assert!(matches!(span(text), Err(UnitError::Malformed(..))), "{text}");
        }
        assert!(matches!(span("584y400d"), Err(UnitError::TooLarge(_))));
    }

    #[test]
    fn display_reads_back() {
        for text in ["64MiB", "1GiB", "4KiB", "17B", "0B"] {
            assert_eq!(text.parse::<ByteSize>().unwrap().to_string(), text);
        }
        for text in ["30s", "80ms", "200us", "2h", "1d"] {
            assert_eq!(text.parse::<TimeSpan>().unwrap().to_string(), text);
        }
        assert_eq!(ByteSize(1_600_000).to_string(), "1.5MiB");
    }
}
