//! The responses to writes, each of which appends a distinct number to one list.

use std::collections::{BTreeMap, BTreeSet};
use std::num::ParseIntError;

/// A write that is in neither field has an unknown outcome, and may be in the list once.
#[derive(Clone, Default)]
pub struct Ledger {
    /// The acknowledged writes with their positions in the list, from 1 on.
    pub positions: BTreeMap<u64, usize>,
    pub refused: BTreeSet<u64>,
}

impl Ledger {
    /// Counts the faults in the lists of all nodes.
    pub fn check(&self, lists: &[String]) -> Result<[(&'static str, usize); 3], ParseIntError> {
        let mut lost = 0;
        let mut twice = 0;
        let mut refused = 0;

        for list in lists {
            let list: Vec<u64> = list
                .split_whitespace()
                .map(str::parse)
                .collect::<Result<_, _>>()?;
            let distinct = BTreeSet::from_iter(list.iter().copied());

            for (value, position) in &self.positions {
                if list.get(position.wrapping_sub(1)) != Some(value) {
                    lost += 1;
                }
            }
            twice += list.len() - distinct.len();
            refused += distinct.intersection(&self.refused).count();
        }

        Ok([
            ("acknowledged writes lost", lost),
            ("writes applied twice", twice),
            ("refused writes applied", refused),
        ])
    }
}

/// The writes 7 and 8 were acknowledged, 9 was refused, and the outcome of 5 is unknown.
#[test]
fn check_finds_each_kind_of_fault() {
    let ledger = Ledger {
        positions: [(7, 1), (8, 2)].into(),
        refused: [9].into(),
    };
    let counts = |list: &str| {
        ledger
            .check(&[list.into()])
            .unwrap()
            .map(|(_, count)| count)
    };

    // The counts are those of lost, repeated and refused writes.
    assert_eq!(counts("7 8 5"), [0, 0, 0]);
    assert_eq!(counts("7 5"), [1, 0, 0]);
    assert_eq!(counts("7 8 5 5"), [0, 1, 0]);
    assert_eq!(counts("7 8 9"), [0, 0, 1]);
}
