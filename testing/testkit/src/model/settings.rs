//! The options and the subset of operations that a script draws.

use std::fmt;
use std::path::Path;
use std::time::Duration;

use raft_rocks::FsyncPolicy::{Always, Interval, Never};
use raft_rocks::{
    CorruptionCallback, CorruptionPolicy, MemoryBudget, ScrubPolicy, StoreOptions,
    SyncMarkerPolicy, VerifyOnOpen,
};

use super::database::{ACCEPTED, APPLICATION_FAMILY, DOUBTFUL, UNSAFE};

/// The length of the encoded settings at the start of a script.
pub const SETTINGS_BYTES: usize = 40;

/// The length of the first part of the settings, in which each option of the store has one byte.
const OPTION_BYTES: usize = 28;

/// Defines `draw`, which selects a value for each field by one byte, and a pattern of all fields.
macro_rules! options {
    (|$dir:ident| $($field:ident: $values:expr,)*; excused: $($excused:ident),*) => {
        const FIELDS: usize = [$(stringify!($field)),*].len();

        fn draw(bytes: [u8; OPTION_BYTES], $dir: &Path) -> StoreOptions {
            let [$($field,)* ..] = bytes;
            let mut options = StoreOptions::default();
            $(options.$field = pick($field, &$values).unwrap_or(options.$field);)*
            with_required_scrub(options)
        }

        /// Expands to a pattern of the fields of `StoreOptions` that scripts draw or excuse. Only
        /// the engine can match the struct exhaustively, so one of its unit tests does.
        #[macro_export]
        macro_rules! drawn_fields {
            ($type:ident) => { $type { $($field: _,)* $($excused: _,)* } };
        }
    };
}

// Files are small, because the directory may be in memory, where allocation is slow.
options! { |dir|
    entry_cache_bytes: [None, Some(0), Some(400), Some(4_000), Some(32 << 20)],
    verify: [VerifyOnOpen::Full, VerifyOnOpen::Quick, VerifyOnOpen::Checksums],
    snapshot_inline_bytes_max: [100, 0, 100, 64 << 10],
    fsync: [Never, Always, Interval(Duration::from_millis(1))],
    sync_marker: [SyncMarkerPolicy::Background, SyncMarkerPolicy::Strict],
    write_queue_bytes: [64 << 20, 64 << 10],
    memtable_bytes: [Some(64 << 10), Some(64 << 10), Some(1 << 20), None],
    memory: [None, Some(MemoryBudget::new(64 << 10, 16 << 10))],
    compress_bytes_min: [None, Some(0), Some(500)],
    snapshot_dir: [None, Some(dir.join("snapshots"))],
    column_families: [names(&[APPLICATION_FAMILY]), names(&["unused", APPLICATION_FAMILY])],
    wal_dir: [None, None, None, None, Some(dir.join("logs")), Some(dir.join("other-logs"))],
    recycle_wal: [true, false],
    reserve_bytes: [Some(0), Some(64 << 10)],
    block_cache_bytes: [None, Some(0)],
    corruption_policy: [CorruptionPolicy::Stop, CorruptionPolicy::Continue],
    scrub: [
        ScrubPolicy::Off,
        ScrubPolicy::OnDemand,
        ScrubPolicy::Continuous { bytes_per_second: 32 << 20 },
    ],
    // Recycling is safe because no script ingests files. The recovery options matter only after
    // corruption, and the last name must have no effect.
    accepted_db_options: [
        names(&["recycle_log_file_num"]),
        names(&["recycle_log_file_num", "wal_recovery_mode", "paranoid_checks", "best_efforts_recovery"]),
    ],
    on_corruption: [None, Some(CorruptionCallback::new(|_| {}))],
    open_files_max: [None, Some(20)],
    ; excused:
}

/// Adds a scrub to options that the store would refuse without one.
fn with_required_scrub(mut options: StoreOptions) -> StoreOptions {
    if options.corruption_policy == CorruptionPolicy::Continue && options.scrub == ScrubPolicy::Off
    {
        options.scrub = ScrubPolicy::Continuous {
            bytes_per_second: 1 << 20,
        };
    }
    options
}

fn pick<T: Clone>(byte: u8, values: &[T]) -> Option<T> {
    values.get(usize::from(byte) % values.len()).cloned()
}

/// Returns the names in a text such as `a=1;b=2`.
fn option_names(choice: &str) -> impl Iterator<Item = &str> {
    choice
        .split(';')
        .filter_map(|option| option.split('=').next())
}

fn names(names: &[&str]) -> Vec<String> {
    names.iter().map(|name| (*name).to_owned()).collect()
}

/// The way in which an open store stops.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stop {
    /// Every handle is dropped.
    Drop,
    /// `close` is called.
    Close,
    /// The files remain as they are at this moment, as if the process were killed.
    Kill,
}

/// The options of a script's store, and the operations that it omits.
#[derive(Clone, PartialEq, Eq)]
pub struct Settings {
    options: [u8; OPTION_BYTES],
    /// The options of the application's database for [`open_database`](super::open_database);
    /// `None` if the store has its own.
    pub database: Option<String>,
    /// A bit for each omitted kind of operation.
    pub(super) omitted: u16,
    /// Whether all steps use one group, which then has a longer history.
    pub(super) has_one_group: bool,
    /// How the store stops before the last comparison.
    pub end: Stop,
}

impl Settings {
    pub(super) fn from_bytes(bytes: [u8; SETTINGS_BYTES]) -> Settings {
        let [
            options @ ..,
            a,
            b,
            c,
            d,
            e,
            f,
            owner,
            risk,
            subset,
            high,
            low,
            end,
        ] = bytes;

        // Each of six bytes selects a set of database options, or none if it is 0.
        let accepted = [a, b, c, d, e, f].map(|byte| pick(byte.checked_sub(1)?, ACCEPTED));
        // A refused database costs little, and few scripts reveal a wrongly accepted one.
        let risk = match risk {
            0..=79 => None,
            80..=95 => pick(risk, DOUBTFUL),
            96..=255 => pick(risk, UNSAFE),
        };

        // The options of one choice belong together, so no other choice may replace one of them.
        let mut database: Vec<&str> = Vec::new();
        for choice in [risk].into_iter().chain(accepted).flatten() {
            let mut taken = database.iter().copied().flat_map(option_names);
            if !taken.any(|taken| option_names(choice).any(|name| name == taken)) {
                database.push(choice);
            }
        }

        // Three in four scripts use an application's database, and as many omit operations.
        let borrows_database = owner % 4 != 0;
        let omitted = match subset % 4 {
            0 => 0,
            _ => u16::from_be_bytes([high, low]),
        };
        let end = match end % 2 {
            0 => Stop::Close,
            _ => Stop::Kill,
        };
        Settings {
            options,
            database: borrows_database.then(|| database.join(";")),
            omitted,
            has_one_group: subset >= 128,
            end,
        }
    }

    /// Returns the options of a store in `dir/store`.
    pub(super) fn options(&self, dir: &Path) -> StoreOptions {
        draw(self.options, dir)
    }

    /// Returns whether the handles of the groups use snapshot references. The byte after those of
    /// the store's options decides that.
    pub(super) fn has_references(&self) -> bool {
        self.options.get(FIELDS).is_some_and(|byte| byte % 4 == 3)
    }

    /// Draws the option `number` again from `byte`. Returns the options for the next open of a
    /// store that had `old`.
    pub(super) fn change(
        &mut self,
        number: u8,
        byte: u8,
        dir: &Path,
        old: &StoreOptions,
    ) -> StoreOptions {
        if let Some(option) = self.options.get_mut(usize::from(number) % (FIELDS + 1)) {
            *option = byte;
        }

        let mut new = self.options(dir);
        // The store does not move its snapshots, and the database keeps its options.
        new.snapshot_dir.clone_from(&old.snapshot_dir);
        new.accepted_db_options.clone_from(&old.accepted_db_options);
        if old.wal_dir.is_some() {
            new.wal_dir.get_or_insert_with(|| dir.join("store/db"));
        }
        new
    }
}

impl fmt::Debug for Settings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let options = self.options(Path::new(""));
        writeln!(f, "{options:?}\nreferences: {}", self.has_references())?;
        write!(f, "with_db: {:?}", self.database)
    }
}
