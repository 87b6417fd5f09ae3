//! Changes of one value that depend on its old bytes; pure. Each returns the new value and the
//! result of the operation, or an error reply of the Redis protocol.

use bytes::Bytes;
use rust_decimal::Decimal;

use super::entry::VALUE_BYTES_MAX;
use super::result::OperationResult;

pub(crate) const TOO_LONG: &str = "ERR string exceeds maximum allowed size (1048576 bytes)";
const NO_INTEGER: &str = "ERR value is not an integer or out of range";
const OVERFLOW: &str = "ERR increment or decrement would overflow";
const NO_DECIMAL: &str = "ERR value is not a valid float";
const DECIMAL_OVERFLOW: &str = "ERR increment would produce a number of more than 28 digits";

/// Digits after the point in a sum of decimals, as in Redis.
const DECIMAL_PLACES: u32 = 17;
/// With a larger exponent, every decimal becomes 0 or overflows.
const EXPONENT_MAX: u32 = 64;

/// The new value (`None` if it stays as it is) and the operation's result, or an error reply.
pub(crate) type Edited = Result<(Option<Vec<u8>>, OperationResult), &'static str>;

pub(crate) fn increment(old: Option<Vec<u8>>, by: i64) -> Edited {
    let number = match old {
        Some(old) => parse_integer(&old).ok_or(NO_INTEGER)?,
        None => 0,
    };
    let sum = number.checked_add(by).ok_or(OVERFLOW)?;

    let value = sum.to_string().into_bytes();
    Ok((Some(value), OperationResult::Integer(sum)))
}

/// Adds decimal numbers exactly, so that all nodes get the same sum.
pub(crate) fn increment_decimal(old: Option<Vec<u8>>, by: &[u8]) -> Edited {
    let number = match old {
        Some(old) => parse_decimal(&old).ok_or(NO_DECIMAL)?,
        None => Decimal::ZERO,
    };
    let by = parse_decimal(by).ok_or(NO_DECIMAL)?;
    let sum = number.checked_add(by).ok_or(DECIMAL_OVERFLOW)?;

    let text = sum.round_dp(DECIMAL_PLACES).normalize().to_string();
    let result = OperationResult::Value(Some(Bytes::from(text.clone())));
    Ok((Some(text.into_bytes()), result))
}

pub(crate) fn append(old: Option<Vec<u8>>, suffix: &[u8]) -> Edited {
    let mut value = old.unwrap_or_default();
    if value.len() + suffix.len() > VALUE_BYTES_MAX {
        return Err(TOO_LONG);
    }

    value.extend_from_slice(suffix);
    let length = length(&value);
    Ok((Some(value), length))
}

pub(crate) fn set_range(old: Option<Vec<u8>>, offset: u64, part: &[u8]) -> Edited {
    let mut value = old.unwrap_or_default();
    if part.is_empty() {
        return Ok((None, length(&value)));
    }

    let start = usize::try_from(offset).map_err(|_| TOO_LONG)?;
    let end = start.checked_add(part.len());
    let end = end.filter(|end| *end <= VALUE_BYTES_MAX).ok_or(TOO_LONG)?;
    value.resize(value.len().max(end), 0);
    if let Some(place) = value.get_mut(start..end) {
        place.copy_from_slice(part);
    }

    let length = length(&value);
    Ok((Some(value), length))
}

pub(crate) fn set_bit(old: Option<Vec<u8>>, offset: u64, bit: bool) -> Edited {
    let mut value = old.unwrap_or_default();
    let at = usize::try_from(offset / 8).map_err(|_| TOO_LONG)?;
    if at >= VALUE_BYTES_MAX {
        return Err(TOO_LONG);
    }

    value.resize(value.len().max(at + 1), 0);
    // Bit 0 is the highest bit of the first byte.
    let mask = 0x80 >> (offset % 8);
    let mut old_bit = false;
    if let Some(byte) = value.get_mut(at) {
        old_bit = *byte & mask != 0;
        *byte = if bit { *byte | mask } else { *byte & !mask };
    }
    Ok((Some(value), OperationResult::Integer(i64::from(old_bit))))
}

fn length(value: &[u8]) -> OperationResult {
    OperationResult::Integer(i64::try_from(value.len()).unwrap_or(i64::MAX))
}

/// Parses a number like Redis does: without plus sign, leading zeros or spaces.
fn parse_integer(text: &[u8]) -> Option<i64> {
    let text = std::str::from_utf8(text).ok()?;
    let number: i64 = text.parse().ok()?;
    (number.to_string() == text).then_some(number)
}

/// Parses a number with at most 28 digits, possibly with an exponent.
pub(crate) fn parse_decimal(text: &[u8]) -> Option<Decimal> {
    // The library would accept underscores.
    let is_number = |byte: &u8| byte.is_ascii_digit() || b"+-.eE".contains(byte);
    let text = std::str::from_utf8(text).ok()?;
    if !text.as_bytes().iter().all(is_number) {
        return None;
    }

    let Some((mantissa, exponent)) = text.split_once(['e', 'E']) else {
        return text.parse().ok();
    };
    let mut number: Decimal = mantissa.parse().ok()?;
    let exponent: i32 = exponent.parse().ok()?;

    for _ in 0..exponent.unsigned_abs().min(EXPONENT_MAX) {
        number = if exponent < 0 {
            number.checked_div(Decimal::TEN)?
        } else {
            number.checked_mul(Decimal::TEN)?
        };
    }
    Some(number)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parse_integer_accepts_only_canonical_form() {
        for number in [0, 7, -7, i64::MAX, i64::MIN] {
            let written = number.to_string();
            assert_eq!(parse_integer(written.as_bytes()), Some(number));
        }
        for other in [
            "",
            "+1",
            "01",
            "-0",
            " 1",
            "1 ",
            "1.0",
            "9223372036854775808",
        ] {
            assert_eq!(parse_integer(other.as_bytes()), None, "{other:?}");
        }
    }

    #[test]
    fn decimals_are_added_exactly() {
        let sum = |old: &str, by: &str| {
            let edited = increment_decimal(Some(old.into()), by.as_bytes());
            edited.map(|(value, _)| String::from_utf8(value.unwrap()).unwrap())
        };
        for (old, by, expected) in [
            ("0.1", "0.2", "0.3"),
            ("5.0e3", "2.0e2", "5200"),
            ("17179869184", "1.5", "17179869185.5"),
            ("1", "-1.1", "-0.1"),
            ("-0.0", "0", "0"),
            ("1.50", "0", "1.5"),
            ("0.024390243902439025", "-0.024390243902439025", "0"),
            ("+1", ".5", "1.5"),
            // The summand is the result of 0.1 + 0.2 - 0.3 in binary floating point.
            ("1", "5.551115123125783e-17", "1.00000000000000006"),
            ("1", "1e-400", "1"),
        ] {
            assert_eq!(sum(old, by).as_deref(), Ok(expected), "{old} + {by}");
        }

        for other in [" 1", "1 ", "1\0", "", "x", "1_000", "0x10", "nan", "1e99"] {
            assert_eq!(sum(other, "1"), Err(NO_DECIMAL), "{other:?}");
        }

        let largest = Decimal::MAX.to_string();
        assert_eq!(sum(&largest, &largest), Err(DECIMAL_OVERFLOW));
    }

    #[test]
    fn parts_beyond_the_end_are_filled_with_zeros() {
        let edited = set_range(Some(b"foo".to_vec()), 4, b"bar").unwrap();
        assert_eq!(edited.0.unwrap(), b"foo\0bar");

        let edited = set_range(None, 7, b"").unwrap();
        assert_eq!(edited, (None, OperationResult::Integer(0)));

        // `@` is 0x40, and bit 10 is the third highest of the second byte.
        let edited = set_bit(Some(b"@".to_vec()), 10, true).unwrap();
        assert_eq!(edited.0.unwrap(), [0x40, 0x20]);

        // A value cannot grow beyond its limit.
        let last = VALUE_BYTES_MAX as u64;
        assert_eq!(set_range(None, last, b"a"), Err(TOO_LONG));
        assert_eq!(set_range(None, u64::MAX, b"a"), Err(TOO_LONG));
        assert_eq!(set_bit(None, 8 * last, true), Err(TOO_LONG));
        assert!(set_bit(None, 8 * last - 1, true).is_ok());
    }
}
