//! The totals of the histories with one kind of member.

use std::fmt::Display;

use clap::ValueEnum;

use crate::history::{Counts, History};
use crate::plan::Fault;
use crate::protocol::Kind;

#[derive(Default)]
pub struct Summary {
    /// The counts of each history so far.
    counts: Vec<Counts>,
    /// The faults of all histories so far.
    strikes: Vec<Fault>,
}

impl Summary {
    pub fn add(&mut self, history: &History) {
        self.counts.push(history.counts);
        self.strikes
            .extend(history.strikes.iter().map(|strike| strike.fault));
    }

    pub fn power_cuts(&self) -> usize {
        let cuts = self.strikes.iter().filter(|fault| fault.is_power_cut());
        cuts.count()
    }

    pub fn print(&self, kind: Kind) {
        self.print_faults(kind);

        println!();
        self.print_total("swaps acknowledged", |counts| counts.swaps as u64);
        self.print_total("swaps answered as unknown", |counts| counts.unknown_swaps);
        self.print_total("reads served", |counts| counts.reads as u64);
        self.print_total("snapshots installed", |counts| counts.snapshots);

        match kind {
            Kind::DurableNode | Kind::Hosts => {
                self.print_total("their offers and chunks", |counts| counts.snapshot_messages);
                self.print_total("stops on full disks", |counts| counts.stops_on_full_disks);
                self.print_total("intervals compared", |counts| counts.compared_intervals);
            }
            Kind::RawNodes => {
                self.print_total("snapshots sent", |counts| counts.sent_snapshots);
                self.print_total("batches of several groups", |counts| counts.shared_batches);
                self.print_total("asynchronous fetches", |counts| counts.fetches);
                self.print_total("compactions", |counts| counts.compactions);
            }
            Kind::Grpc => {
                self.print_total("connections interrupted", |counts| counts.interruptions);
                self.print_total("volumes wiped", |counts| counts.wiped_volumes);
                self.print_total("stops on full disks", |counts| counts.stops_on_full_disks);
                self.print_total("intervals compared", |counts| counts.compared_intervals);
            }
        }

        self.print_total("stores verified", |counts| counts.verified_stores);
        print_row("linearizable histories", self.counts.len());
    }

    fn print_faults(&self, kind: Kind) {
        for fault in Fault::value_variants() {
            let strikes = self.strikes.iter().filter(|struck| *struck == fault);
            match strikes.count() {
                0 if fault.applies_to(kind) => print_row(fault, "left out"),
                0 => {}
                count => print_row(fault, count),
            }
        }

        print_row("power cuts in total", self.power_cuts());
    }

    fn print_total(&self, name: &str, count: fn(&Counts) -> u64) {
        print_row(name, self.counts.iter().map(count).sum::<u64>());
    }
}

fn print_row(name: impl Display, value: impl Display) {
    println!("{name:<28}{value:>10}");
}
