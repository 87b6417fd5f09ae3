//! The options of a supervised store.

use std::time::Duration;

use raft_rocks::StoreOptions;

/// The options of [`supervise`](super::supervise).
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct RecoveryOptions {
    /// The options of the store, before [`store_options`](crate::store_options). A
    /// [`snapshot_dir`](StoreOptions::snapshot_dir) is refused.
    pub store: StoreOptions,
    /// Whether a corrupt store may be changed. If not, the host still helps corrupt members.
    /// Default: yes.
    pub is_enabled: bool,
    /// Whether every state machine is [`DataLocation::Store`](crate::DataLocation::Store). A repair
    /// may then delete any corrupt entry that was applied, otherwise only those before the
    /// snapshot. Default: no.
    pub machines_in_store: bool,
    /// The maximum number of repairs and verifications within 24 hours. More corruption suggests a
    /// failing disk. Default: 4.
    pub repairs_max: usize,
    /// The maximum number of replacements within 24 hours. Default: 2.
    pub replacements_max: usize,
    /// The time for which a repair waits for entries from other members. A replacement waits
    /// equally long for an intact majority. Default: 60 s.
    pub members_timeout: Duration,
}

impl Default for RecoveryOptions {
    fn default() -> Self {
        RecoveryOptions {
            store: StoreOptions::default(),
            is_enabled: true,
            machines_in_store: false,
            repairs_max: 4,
            replacements_max: 2,
            members_timeout: Duration::from_secs(60),
        }
    }
}
