//! A store with many groups.

use std::time::Duration;

use anyhow::Result;
use raft_rocks::RaftStore;

use crate::case::{Case, case};
use crate::clock::{mean, once, repeated};
use crate::run::{Run, entries, index, members, noise};

pub const CASES: &[Case] = &[
    case("append to one of N groups", 200, |run| {
        let (store, _groups) = run.groups(run.n)?;
        let group = store.group(1)?;
        mean(200, |number| {
            Ok(group.append(&entries(10 + number..11 + number, 1))?)
        })
    }),
    case("StoreBatch with N groups", 200, |run| {
        let (store, groups) = run.groups(run.n)?;
        mean(5, |number| {
            let entries = entries(10 + number..11 + number, 1);
            let mut batch = store.batch();
            for group in &groups {
                batch = batch.push(group.batch().append(&entries));
            }
            Ok(batch.write()?)
        })
    }),
    case("snapshot and compact N groups", 200, |run| {
        let (store, groups) = run.groups(run.n)?;
        let data = noise(1000);
        once(|| {
            let mut batch = store.batch();
            for group in &groups {
                let part = group.batch().create_snapshot(index(9), &members(), &data);
                batch = batch.push(part.compact(index(10)));
            }
            Ok(batch.write()?)
        })
    }),
    case("create a group next to N", 200, |run| {
        let (store, _groups) = run.groups(run.n)?;
        mean(50, |number| {
            let group = store.group(run.n + 1 + number)?;
            Ok(group.bootstrap(members(), &[])?)
        })
    }),
    case("destroy one of N groups", 200, |run| {
        let (store, _) = run.groups(run.n)?;
        mean(20, |number| Ok(store.destroy_group(1 + number)?))
    }),
    case("create and destroy N groups in turn", 200, |run| {
        let store = run.store()?;
        once(|| {
            for id in 1..=run.n {
                store.group(id)?.bootstrap(members(), &[])?;
                store.destroy_group(id)?;
            }
            Ok(())
        })
    }),
    case("destroy a group of N entries", 5000, |run| {
        let store = run.log(run.n)?.store().clone();
        once(|| Ok(store.destroy_group(0)?))
    }),
    case("open N groups", 200, |run| {
        let (store, _) = run.groups(run.n)?;
        open_again(run, store)
    }),
    case("open N groups with snapshots of 60 KB", 100, |run| {
        let (store, groups) = run.groups(run.n)?;
        for group in groups {
            group.create_snapshot(index(9), &members(), &noise(60_000))?;
        }
        open_again(run, store)
    }),
    case("close N groups", 200, |run| {
        let (store, _) = run.groups(run.n)?;
        once(|| Ok(store.close()?))
    }),
    case("list N groups", 200, |run| {
        query(run, |store| Ok(store.groups()?))
    }),
    case("stats of N groups", 200, |run| {
        query(run, |store| Ok(store.stats()))
    }),
    case("health of N groups", 200, |run| {
        query(run, |store| Ok(store.health()))
    }),
    case("disk_usage of N groups", 200, |run| {
        query(run, |store| Ok(store.disk_usage()?))
    }),
    case("largest_groups: 10 of N", 200, |run| {
        query(run, |store| Ok(store.largest_groups(10)?))
    }),
];

/// Times a call that changes nothing, on a store with N open groups.
fn query<T>(run: &Run, call: fn(&RaftStore) -> Result<T>) -> Result<Duration> {
    let (store, _groups) = run.groups(run.n)?;
    repeated(|| call(&store))
}

/// Closes the store, and times its open with all its groups.
fn open_again(run: &Run, store: RaftStore) -> Result<Duration> {
    store.close()?;
    once(|| {
        let store = run.store()?;
        let groups = store.groups()?.into_iter().map(|id| store.group(id));
        Ok(groups.collect::<Result<Vec<_>, _>>()?)
    })
}
