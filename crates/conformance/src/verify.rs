//! Runs single checks by their names.

use super::catalogue::checks;
use super::check::Check;
use super::store::StoreUnderTest;

/// A check that a store is known to fail.
#[derive(Clone, Copy, Debug)]
pub struct Deviation {
    /// The name of the check.
    pub check: &'static str,
    /// A part of the failure's text: the check must fail in the known way.
    pub shows: &'static str,
}

/// Runs the check with this name, as the tests of
/// [`conformance_tests!`](crate::conformance_tests) do.
///
/// # Panics
/// The check fails, or does not exist.
pub fn verify<S: StoreUnderTest>(name: &str) {
    expect_outcome(&checks::<S>(), name, &[]);
}

/// Runs the check with this name on a store with known deviations: a listed check must fail as
/// described, any other must pass.
///
/// # Panics
/// The check has another outcome, or does not exist.
pub fn verify_deviating<S: StoreUnderTest>(name: &str, deviations: &[Deviation]) {
    expect_outcome(&checks::<S>(), name, deviations);
}

/// Runs the check `name`, and panics unless it passes or fails as `deviations` predict.
pub(crate) fn expect_outcome(checks: &[Check], name: &str, deviations: &[Deviation]) {
    let Some(check) = checks.iter().find(|check| check.name == name) else {
        panic!("there is no conformance check called {name}");
    };
    let known = deviations.iter().find(|known| known.check == name);
    match (check.run(), known) {
        (Ok(()), None) => {}
        (Err(failure), None) => panic!("{failure}"),
        (Ok(()), Some(known)) => panic!(
            "{name} passes, but is listed as a deviation ({:?}); remove it from the list",
            known.shows
        ),
        (Err(failure), Some(known)) => assert!(
            failure.0.contains(known.shows),
            "{name} is a known deviation, but does not show {:?}:\n{failure}",
            known.shows
        ),
    }
}
