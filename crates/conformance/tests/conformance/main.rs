//! The suite on raft-rs's `MemStorage` with its known deviations, and on stores with one defect
//! each, which prove that every check can fail.
#![allow(clippy::expect_used, reason = "a test may panic")]

mod faults;
mod faulty;
mod faulty_async;
mod memory;

use std::fmt::Debug;

use raft_storage_conformance::{ASYNC_RULES, Check, RULES, Rule, async_checks, checks};

raft_storage_conformance::conformance_tests!(
    mem_storage,
    crate::memory::Memory,
    deviations = crate::memory::DEVIATIONS
);

#[test]
fn every_rule_has_a_check_and_every_check_is_named_after_its_rule() {
    check_names(RULES, &checks::<crate::memory::Memory>());
    check_names(
        ASYNC_RULES,
        &async_checks::<crate::faulty_async::FaultyAsync>(),
    );
    let numbers = |rules: &[Rule]| rules.iter().map(|rule| rule.number).collect::<Vec<_>>();
    assert_eq!(
        numbers(RULES),
        [1, 2, 3, 4, 5, 9, 10, 11, 12, 13, 14, 15, 18, 20]
    );
    assert_eq!(numbers(ASYNC_RULES), [6, 7, 8, 16, 19]);
}

fn check_names(rules: &[Rule], checks: &[Check]) {
    for rule in rules {
        let prefix = format!("rule_{:02}_", rule.number);
        let named = checks
            .iter()
            .filter(|check| check.name().starts_with(&prefix));
        let ruled = checks.iter().filter(|check| check.rule() == *rule);
        assert!(
            named.clone().count() > 0,
            "rule {} has no check",
            rule.number
        );
        assert!(
            named
                .map(|check| check.name())
                .eq(ruled.map(|check| check.name())),
            "a check of rule {} is named after another",
            rule.number
        );
    }
}

#[test]
fn every_check_can_fail() {
    use faults::{Fault, NOTICED_BY};
    use faulty::{Faulty, break_rule};

    check_faults(&checks::<Faulty>(), Fault::None, NOTICED_BY, break_rule);
}

#[test]
fn every_asynchronous_check_can_fail() {
    use faulty_async::{Fault, FaultyAsync, NOTICED_BY, break_rule};

    let checks = async_checks::<FaultyAsync>();
    check_faults(&checks, Fault::None, NOTICED_BY, break_rule);
}

/// Asserts that all checks pass without a fault, that `noticed_by` lists each check, and that each
/// fault makes its listed checks fail.
fn check_faults<F: Copy + Debug>(
    checks: &[Check],
    none: F,
    noticed_by: &[(F, &[&str])],
    break_rule: fn(F),
) {
    break_rule(none);
    for check in checks {
        check.run().expect("the sound store keeps every rule");
        assert!(
            noticed_by
                .iter()
                .any(|(_, names)| names.contains(&check.name())),
            "no fault shows that {} can fail",
            check.name()
        );
    }

    for (fault, names) in noticed_by {
        break_rule(*fault);
        for name in *names {
            let check = checks.iter().find(|check| check.name() == *name);
            let outcome = check.expect("the table names checks of the suite").run();
            assert!(outcome.is_err(), "{name} does not notice {fault:?}");
        }
    }
}

#[test]
fn a_failure_names_rule_check_finding_and_reason() {
    let failing = "rule_15_a_fresh_store_has_no_snapshot";
    let checks = checks::<crate::memory::Memory>();
    let check = checks
        .iter()
        .find(|check| check.name() == failing)
        .expect("the check exists");
    let text = check.run().expect_err("MemStorage fails it").to_string();
    for part in [
        "rule 15",
        check.rule().title,
        failing,
        "returned 0@0",
        check.reason(),
    ] {
        assert!(text.contains(part), "{part:?} is missing in: {text}");
    }
}
