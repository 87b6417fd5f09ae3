//! Checks that the options of a borrowed database are known to be safe for raft's records.
//!
//! RocksDB's C interface cannot read the options of an open database. But at each open and each
//! change of an option, RocksDB writes them to a new `OPTIONS` file. The check parses the newest of
//! these files, and looks each option up in [`table`]. An unsafe value fails the open at once.
//! Doubtful values and unknown options are collected, and fail the open together unless the caller
//! lists them in `StoreOptions::accepted_db_options`.
//!
//! Invariants:
//! 1. An option passes only if [`table`] allows its value, or if the caller has accepted it by
//!    name.
//! 2. The caller cannot accept a value of the class [`Class::Unsafe`], the breach of a
//!    requirement that RocksDB documents, or a combination that is known to hide writes or to
//!    prevent an open.
//! 3. An option with restricted values does not pass by being absent: RocksDB omits a filter
//!    without a name, and the file may be truncated.

mod table;

use std::collections::BTreeMap;
use std::path::Path;

use rocksdb::{DB, ErrorKind, WriteBatch};

use super::options::table::{Class, OptionClasses, classes};
use crate::db::rocks::options::database_error;
use crate::error::{Error, Reason, Result, RocksOp};
use crate::rocksdb_files::options_file::newest_options;

/// The name with which a caller accepts a database whose options cannot be read.
const UNREADABLE_OPTIONS: &str = "OPTIONS";

/// The names and values in a section of the file.
type Section<'a> = BTreeMap<&'a str, &'a str>;

/// Checks the options of the open database at `path` for a store in `family`. `accepted` has the
/// names of the doubtful or unknown options whose risk the caller accepts.
///
/// # Errors
/// [`Reason::InvalidArgument`]; [`Reason::Io`]: the options cannot be read.
pub(crate) fn check(path: &Path, family: &str, accepted: &[String]) -> Result<()> {
    let text = read_options(path)?;
    let mut sections = sections(&text);
    let mut doubts = Doubts::default();

    // Check all options of the database and of the store's family. `field` is the argument of the
    // open that an error names.
    let escaped_family = escaped(family);
    let sst_header = format!("TableOptions/BlockBasedTable \"{escaped_family}\"");
    for (header, field, rows) in [
        ("DBOptions".to_owned(), "db", table::DATABASE),
        (family_header(family), "column_family", table::FAMILY),
        (sst_header, "column_family", table::TABLE),
    ] {
        let Some(section) = sections.remove(header.as_str()) else {
            let risk = format!("no OPTIONS file in {} has [{header}]", path.display());
            doubts.add(UNREADABLE_OPTIONS, risk);
            continue;
        };

        doubts.check_values(field, &header, &section, rows)?;
        check_partitioned_filters(field, &header, &section)?;
        check_memtable(field, &header, &section)?;
        check_recovery(field, &header, &section)?;
        doubts.add_unknown_options(&header, section, rows);
    }

    // Of the application's families, check only the few options that affect the store.
    for (header, section) in sections {
        if header.starts_with("CFOptions ") {
            doubts.check_values("db", header, &section, table::OTHER_FAMILY)?;
            check_memtable("db", header, &section)?;
        }
    }

    doubts.refuse_unless(accepted)
}

/// Returns the recorded options of a family by their names. There are none if the database at
/// `path` has no `OPTIONS` file.
pub(crate) fn of_family(path: &Path, family: &str) -> Result<BTreeMap<String, String>> {
    let text = read_options(path)?;
    let section = sections(&text).remove(family_header(family).as_str());

    let options = section.into_iter().flatten();
    Ok(options
        .map(|(name, value)| (name.to_owned(), value.to_owned()))
        .collect())
}

/// Returns the text of the newest `OPTIONS` file, or an empty text if there is none.
fn read_options(path: &Path) -> Result<String> {
    let Some(file) = newest_options(path)? else {
        return Ok(String::new());
    };
    let bytes = std::fs::read(&file).map_err(|e| Error::io("read", &file, e))?;

    // Paths in the file need not be UTF-8.
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Returns the header of the section with the options of a family.
fn family_header(family: &str) -> String {
    format!("CFOptions \"{}\"", escaped(family))
}

/// Checks the requirement that RocksDB's `table.h` documents for partitioned filters.
fn check_partitioned_filters(
    field: &'static str,
    header: &str,
    section: &Section<'_>,
) -> Result<()> {
    let required = "kTwoLevelIndexSearch";
    if section.get("partition_filters") == Some(&"true")
        && section.get("index_type") != Some(&required)
    {
        let reason = format!(
            "[{header}] has partition_filters, for which RocksDB's documentation requires index_type={required}; set it"
        );
        return Err(Error(Reason::InvalidArgument { field, reason }));
    }
    Ok(())
}

/// Refuses RocksDB's memory checks unless the memtable is a skip list, the only kind that
/// implements them. With any other kind, RocksDB 11.8 discards the status "not supported" and
/// treats the memtable as empty (`MemTable::GetFromTable`).
fn check_memtable(field: &'static str, header: &str, section: &Section<'_>) -> Result<()> {
    let checks = [
        "paranoid_memory_checks",
        "memtable_verify_per_key_checksum_on_seek",
    ];
    let check = checks
        .into_iter()
        .find(|name| section.get(name) == Some(&"true"));

    match (check, section.get("memtable_factory")) {
        (Some(check), Some(memtable)) if !memtable.contains("SkipListFactory") => {
            let reason = format!(
                "[{header}] has {check}=true and memtable_factory={memtable}: reads then miss the latest writes; \
                 open the database with {check}=false"
            );
            Err(Error(Reason::InvalidArgument { field, reason }))
        }
        _ => Ok(()),
    }
}

/// Refuses recycled WALs together with `optimize_manifest_for_recovery`. With both, RocksDB 11.8.1
/// can report an intact database as corrupt after a clean close.
fn check_recovery(field: &'static str, header: &str, section: &Section<'_>) -> Result<()> {
    let option = "optimize_manifest_for_recovery";
    let recycles_wals = section
        .get("recycle_log_file_num")
        .is_some_and(|count| *count != "0");

    if recycles_wals && section.get(option) == Some(&"true") {
        let reason = format!(
            "[{header}] has {option}=true and recycle_log_file_num above 0: RocksDB may then refuse \
             its next open; open the database with {option}=false"
        );
        return Err(Error::invalid(field, reason));
    }
    Ok(())
}

/// The options that the caller has to accept, with their risks.
#[derive(Default)]
struct Doubts<'a> {
    risks: BTreeMap<&'a str, String>,
}

impl<'a> Doubts<'a> {
    /// Records the risk of an option, unless one is recorded already.
    fn add(&mut self, name: &'a str, risk: String) {
        self.risks.entry(name).or_insert(risk);
    }

    /// Adds the options of a section that `rows` does not classify.
    fn add_unknown_options(&mut self, header: &str, section: Section<'a>, rows: OptionClasses) {
        let known_options: BTreeMap<_, _> = classes(rows).collect();
        for (name, value) in section {
            if !known_options.contains_key(name) {
                let risk = format!("[{header}] has the unknown option {name}={value}");
                self.add(name, risk);
            }
        }
    }

    /// Checks the options of a section whose values `rows` restricts. Fails at an unsafe value, and
    /// records a doubt for a doubtful value or a missing option (invariant 3).
    ///
    /// `field` is the argument of the open that the error names.
    fn check_values(
        &mut self,
        field: &'static str,
        header: &str,
        section: &Section<'_>,
        rows: OptionClasses,
    ) -> Result<()> {
        for (name, class) in classes(rows) {
            let (Class::Doubtful(tested_values, why) | Class::Unsafe(tested_values, why)) = class
            else {
                continue;
            };
            let Some(value) = section.get(name) else {
                self.add(name, format!("[{header}] in the OPTIONS file lacks {name}"));
                continue;
            };
            if tested_values.contains(value) {
                continue;
            }

            let risk = format!("[{header}] has {name}={value}: {why}");
            if matches!(class, Class::Unsafe(..)) {
                let tested_values = tested_values.join(" or ");
                let reason = format!("{risk}; open the database with {name}={tested_values}");
                return Err(Error(Reason::InvalidArgument { field, reason }));
            }
            self.add(name, risk);
        }
        Ok(())
    }

    /// Fails unless the caller has accepted every doubtful option. The error names all missing
    /// options, so that the caller has to correct its code only once.
    fn refuse_unless(mut self, accepted: &[String]) -> Result<()> {
        for name in accepted {
            self.risks.remove(name.as_str());
        }
        if self.risks.is_empty() {
            return Ok(());
        }

        let (names, risks): (Vec<_>, Vec<_>) = self.risks.into_iter().unzip();
        Err(Error(Reason::InvalidArgument {
            field: "accepted_db_options",
            reason: format!(
                "{}; open the database with RocksDB's defaults, or accept the risk with \
                 StoreOptions::with_accepted_db_options({names:?})",
                risks.join("; ")
            ),
        }))
    }
}

/// Checks that the database can delete ranges, and returns whether it is writable. A read-only
/// database passes the check.
///
/// RocksDB refuses range deletions if it has a row cache, so the first compaction of a log would
/// poison the store. The `OPTIONS` file does not show a row cache. This function therefore tries to
/// delete a range that contains no record.
///
/// # Errors
/// [`Reason::InvalidArgument`]: RocksDB has refused the batch before writing it. [`Reason::Rocks`].
pub(crate) fn check_range_deletion(rocks: &DB, family: &str) -> Result<bool> {
    let mut batch = WriteBatch::default();
    if let Some(family) = rocks.cf_handle(family) {
        // The store's keys in a borrowed family begin with `/`, so they lie above this range.
        batch.delete_range_cf(&family, [0], [1]);
    }
    #[cfg(rust_rocksdb)]
    let batch = &batch;

    match rocks.write(batch) {
        Ok(()) => Ok(true),
        Err(e) if !is_unsupported(&e) => Err(database_error(RocksOp::Write, rocks.path())(e)),
        // A read-only database is safe: the store can be read, and will never acknowledge a write.
        Err(_) if is_read_only(rocks) => Ok(false),
        Err(e) => Err(Error(Reason::InvalidArgument {
            field: "db",
            reason: format!(
                "RocksDB refuses to delete a range of entries ({e}); open the database without row_cache"
            ),
        })),
    }
}

/// Returns whether the database is read-only, which shows in its refusal of a sync.
pub(crate) fn is_read_only(rocks: &DB) -> bool {
    let sync = true;
    rocks.flush_wal(sync).is_err_and(|e| is_unsupported(&e))
}

fn is_unsupported(error: &rocksdb::Error) -> bool {
    error.kind() == ErrorKind::NotSupported
}

/// Escapes a name as RocksDB does (`EscapeOptionString`).
fn escaped(name: &str) -> String {
    let mut out = String::new();
    for c in name.chars() {
        match c {
            '\n' => out.push_str("\\n"),
            '\r' => out.push_str("\\r"),
            '\\' | '#' | ':' => out.extend(['\\', c]),
            _ => out.push(c),
        }
    }
    out
}

/// Returns the sections of an `OPTIONS` file by their headers.
fn sections(text: &str) -> BTreeMap<&str, Section<'_>> {
    let sections = text.split("\n[").filter_map(|section| {
        let mut lines = section.lines();
        let header = lines.next()?.strip_suffix(']')?;
        let options = lines.filter_map(|line| line.trim().split_once('='));
        Some((header, options.collect()))
    });
    sections.collect()
}
