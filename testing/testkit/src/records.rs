//! Direct access to the raft records of a store's own database.

use std::collections::BTreeMap;
use std::ops::Deref;
use std::path::Path;

use raft_rocks::rocksdb::{AsColumnFamilyRef, DB, Error, IteratorMode, Options};
use raft_rocks::{Row, STATE_COLUMN_FAMILY, keys};

/// Reads and changes records without the engine's checks, each in its column family. An open store does not notice
/// a changed state.
pub struct Records<'a>(pub &'a DB);

#[expect(missing_docs, reason = "the methods of `DB`")]
impl Records<'_> {
    fn states(&self) -> Option<impl AsColumnFamilyRef> {
        self.0.cf_handle(STATE_COLUMN_FAMILY)
    }

    fn states_for(&self, key: &[u8]) -> Option<impl AsColumnFamilyRef + use<'_>> {
        keys::state_of(key).and(self.0.cf_handle(STATE_COLUMN_FAMILY))
    }

    pub fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Vec<u8>>, Error> {
        match self.states_for(key.as_ref()) {
            Some(states) => self.0.get_cf(&states, key),
            None => self.0.get(key),
        }
    }

    pub fn put(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<(), Error> {
        match self.states_for(key.as_ref()) {
            Some(states) => self.0.put_cf(&states, key, value),
            None => self.0.put(key, value),
        }
    }

    pub fn delete(&self, key: impl AsRef<[u8]>) -> Result<(), Error> {
        match self.states_for(key.as_ref()) {
            Some(states) => self.0.delete_cf(&states, key),
            None => self.0.delete(key),
        }
    }

    /// Returns all records in the order of their keys.
    pub fn all(&self) -> Result<Vec<Row>, Error> {
        let states = self.states();
        let states = states
            .iter()
            .flat_map(|of| self.0.iterator_cf(of, IteratorMode::Start));
        let all = self.0.iterator(IteratorMode::Start).chain(states);
        Ok(all
            .collect::<Result<BTreeMap<_, _>, _>>()?
            .into_iter()
            .collect())
    }
}

impl Deref for Records<'_> {
    type Target = DB;

    fn deref(&self) -> &DB {
        self.0
    }
}

/// Changes the records of the closed store in `dir`.
#[expect(clippy::unwrap_used, reason = "a test may panic")]
pub fn tamper<R>(dir: &Path, change: impl FnOnce(&Records) -> R) -> R {
    let (mut options, path) = (Options::default(), dir.join("db"));
    options.set_track_and_verify_wals_in_manifest(true);
    let families = DB::list_cf(&options, &path).unwrap_or_default();
    change(&Records(&DB::open_cf(&options, path, families).unwrap()))
}
