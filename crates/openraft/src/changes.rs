//! Finds a type name or a number that has changed on its way through a codec.
//!
//! serde reads an untagged enum as the first variant that fits. It thus reads `Withdraw(Withdraw)`
//! as an earlier `Deposit(Deposit)` with the same fields, and rounds an `f64` to an earlier `f32`.
//!
//! A part that is only dropped with its data, as by `skip_deserializing`, does not count.

use std::collections::BTreeMap;
use std::fmt;

/// The value of a number, whatever its type.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Number {
    Integer {
        is_negative: bool,
        magnitude: u128,
    },
    /// The bits of an `f64` that no integer type can hold.
    Float(u64),
    /// Any element of a sequence from 0 to 255. A type may compress or encrypt itself into such a
    /// sequence, which can differ between equal values.
    Byte,
}

impl From<u128> for Number {
    #[inline]
    fn from(magnitude: u128) -> Self {
        Number::Integer {
            is_negative: false,
            magnitude,
        }
    }
}

impl From<i128> for Number {
    #[inline]
    fn from(value: i128) -> Self {
        Number::Integer {
            is_negative: value < 0,
            magnitude: value.unsigned_abs(),
        }
    }
}

impl From<f64> for Number {
    #[inline]
    fn from(value: f64) -> Self {
        if value.is_nan() {
            return Number::Float(f64::NAN.to_bits());
        }
        if value.fract() != 0.0 || value.abs() >= u128::MAX as f64 {
            return Number::Float(value.to_bits());
        }
        Number::Integer {
            is_negative: value < 0.0,
            magnitude: value.abs() as u128,
        }
    }
}

impl fmt::Display for Number {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Number::Integer {
                is_negative,
                magnitude,
            } => write!(f, "{}{magnitude}", if is_negative { "-" } else { "" }),
            Number::Float(bits) => write!(f, "{:?}", f64::from_bits(bits)),
            Number::Byte => f.write_str("a byte"),
        }
    }
}

/// The name of a struct, or those of an enum and its variant.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct TypeName(pub &'static str, pub Option<&'static str>);

impl fmt::Display for TypeName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            TypeName(name, None) => f.write_str(name),
            TypeName(name, Some(variant)) => write!(f, "{name}::{variant}"),
        }
    }
}

/// Counts how often each type name and each number occurs in a value, at any depth.
#[derive(Default, PartialEq)]
pub(crate) struct Counts {
    pub names: BTreeMap<TypeName, usize>,
    pub numbers: BTreeMap<Number, usize>,
    /// The number of values without parts, except for `None`, units and the keys of maps.
    pub leaves: usize,
}

impl Counts {
    /// Describes a type name that `read` has in place of that of this value.
    pub(crate) fn changed_name(&self, read: &Counts) -> Option<String> {
        let lost = surplus(&self.names, &read.names);
        let gained = surplus(&read.names, &self.names);
        let has_all_data = read.leaves >= self.leaves;

        match (lost, gained) {
            (Some(lost), Some(gained)) => Some(format!("its {lost} returns as {gained}")),
            (Some(lost), None) if has_all_data => {
                Some(format!("its {lost} returns as another type"))
            }
            (None, Some(gained)) => Some(format!("a part of another type returns as {gained}")),
            _ => None,
        }
    }

    /// Describes a number that `read` has in place of that of this value.
    pub(crate) fn changed_number(&self, read: &Counts) -> Option<String> {
        let lost = surplus(&self.numbers, &read.numbers)?;
        let gained = surplus(&read.numbers, &self.numbers)?;
        Some(format!("its number {lost} returns as {gained}"))
    }
}

/// Returns a key that `counts` has more often than `others`.
fn surplus<'a, K: Ord>(
    counts: &'a BTreeMap<K, usize>,
    others: &BTreeMap<K, usize>,
) -> Option<&'a K> {
    let (key, _) = counts
        .iter()
        .find(|(key, count)| others.get(key) < Some(count))?;
    Some(key)
}
