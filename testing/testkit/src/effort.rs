//! Slow tests in two variants: a brief one for `make test`, and a thorough one for `make check`.

/// The variant of a test. It chooses only cases and sizes, so both variants have the same
/// assertions. The brief variant keeps a case that shows the test's regression.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effort {
    /// Few cases or rounds.
    Brief,
    /// All cases and rounds.
    Thorough,
}

impl Effort {
    /// Returns the value for this variant.
    pub fn choose<T>(self, brief: T, thorough: T) -> T {
        match self {
            Effort::Brief => brief,
            Effort::Thorough => thorough,
        }
    }

    /// Returns the first case in the brief variant, and all cases in the thorough one.
    pub fn first_or_all<T>(self, cases: impl IntoIterator<Item = T>) -> impl Iterator<Item = T> {
        cases.into_iter().take(self.choose(1, usize::MAX))
    }
}

/// Defines the tests `NAME::brief` and `NAME::thorough`, which call the function `NAME` with their
/// [`Effort`]. `.config/nextest.toml` leaves the second one to `make check`.
#[macro_export]
macro_rules! brief_and_thorough {
    ($name:ident) => {
        mod $name {
            #[test]
            fn brief() {
                super::$name($crate::Effort::Brief);
            }

            #[test]
            fn thorough() {
                super::$name($crate::Effort::Thorough);
            }
        }
    };
}
