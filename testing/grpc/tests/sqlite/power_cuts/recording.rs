//! The disks of a node, the requests that they have received, and the cuts among these.
//!
//! Each disk has its own trace, and all get the same marks. A mark separates each call of the
//! machine from the store's writes, so neither disk waits for the other between two marks. A cut
//! thus has any moment of one disk, and the preceding mark of the other.

use std::cell::{Cell, RefCell};
use std::path::PathBuf;
use std::rc::Rc;

use raft_rocks_testkit::disk::FileSystem;
use raft_rocks_testkit::disk::cache::CacheDisk;
use raft_rocks_testkit::disk::trace::{Event, Image, Marker};

const DISK_BYTES: u64 = 512 << 20;

/// The work of the node at a cut.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Phase {
    Start,
    Commands,
    Snapshot,
    Restore,
    Backup,
}

pub const PHASES: [Phase; 5] = [
    Phase::Start,
    Phase::Commands,
    Phase::Snapshot,
    Phase::Restore,
    Phase::Backup,
];

/// The state of the node at a mark.
#[derive(Clone, Copy, Debug, Default)]
pub struct Progress {
    /// `None` while no node runs.
    pub phase: Option<Phase>,
    /// The number of commands that the node has reported as applied.
    pub applied: usize,
    /// The number of commands in the completed backup, or 0.
    pub backed_up: usize,
}

/// Writes the marks, and keeps the progress at each.
pub struct Marks {
    markers: Vec<Marker>,
    current: Cell<Progress>,
    all: RefCell<Vec<Progress>>,
}

impl Marks {
    pub fn mark(&self) {
        self.all.borrow_mut().push(self.current.get());
        for marker in &self.markers {
            marker.mark(0, 0).unwrap();
        }
    }

    pub fn update(&self, change: impl FnOnce(&mut Progress)) {
        let mut progress = self.current.get();
        change(&mut progress);
        self.current.set(progress);
        self.mark();
    }

    /// Begins a phase, and returns the former one.
    pub fn enter(&self, phase: Option<Phase>) -> Option<Phase> {
        let former = self.current.get().phase;
        self.update(|progress| progress.phase = phase);
        former
    }
}

/// One disk for everything, or one for the store and one for the database.
pub struct Disks(Vec<CacheDisk>);

impl Disks {
    pub fn new_or_skip(system: FileSystem, count: usize) -> Option<Disks> {
        let disks = (0..count).map(|_| CacheDisk::new_or_skip(system, DISK_BYTES));
        disks.collect::<Option<_>>().map(Disks)
    }

    pub fn store(&self) -> PathBuf {
        self.0[0].mount_point().join("node")
    }

    pub fn database(&self) -> PathBuf {
        self.0.last().unwrap().mount_point().join("node")
    }

    pub fn backup(&self) -> PathBuf {
        self.0[0].mount_point().join("backup")
    }

    /// Sends random dirty pages to the caches, as the kernel does under memory pressure.
    pub fn write_back_some(&self, random: &mut fastrand::Rng) {
        for disk in &self.0 {
            disk.write_back_some(random).unwrap();
        }
    }

    /// Records `work` on the empty disks, which are empty again afterwards.
    pub fn record(&self, work: impl FnOnce(Rc<Marks>)) -> Recording {
        let open_marker = |disk: &CacheDisk| Marker::open(&disk.trace_path()).unwrap();
        let marks = Rc::new(Marks {
            markers: self.0.iter().map(open_marker).collect(),
            current: Cell::default(),
            all: RefCell::default(),
        });

        let traces = record_all(&self.0, Box::new(|| work(Rc::clone(&marks)))).unwrap();
        Recording {
            traces,
            marks: marks.all.take(),
        }
    }

    /// Runs `check` on an image of each disk. Returns `None` if one does not mount.
    pub fn with_images<T>(&self, images: &[Image], check: impl FnOnce() -> T) -> Option<T> {
        for (disk, image) in self.0.iter().zip(images) {
            disk.apply(image).unwrap();
        }

        let mut result = None;
        record_all(&self.0, Box::new(|| result = Some(check())));

        for (disk, image) in self.0.iter().zip(images) {
            disk.revert(image).unwrap();
        }
        result
    }
}

/// Mounts all disks, runs `work`, and returns their traces, or `None` if one does not mount.
fn record_all(disks: &[CacheDisk], work: Box<dyn FnOnce() + '_>) -> Option<Vec<Vec<Event>>> {
    let Some((last, others)) = disks.split_last() else {
        work();
        return Some(Vec::new());
    };

    let mut traces = None;
    let trace = last.record(|| traces = record_all(others, work)).unwrap();
    let mut traces = traces?;
    traces.push(trace.ok()?);
    Some(traces)
}

pub struct Recording {
    traces: Vec<Vec<Event>>,
    marks: Vec<Progress>,
}

pub struct Cut<'a> {
    pub images: Vec<Image<'a>>,
    pub progress: Progress,
}

/// The moment before an event of one disk.
#[derive(Clone, Copy)]
struct Moment {
    disk: usize,
    position: usize,
    /// The number of the last mark before it.
    mark: usize,
}

impl Recording {
    /// Returns a random cut in a phase. Most are just before a flush completes, and the others
    /// follow a mark, because a phase can have no flush.
    pub fn choose_cut(&self, phase: Phase, random: &mut fastrand::Rng) -> Cut<'_> {
        let (mut before_flushes, mut after_marks) = self.moments();
        let all_marks = after_marks.clone();
        for moments in [&mut before_flushes, &mut after_marks] {
            moments.retain(|moment| self.marks[moment.mark].phase == Some(phase));
        }

        let is_at_mark = before_flushes.is_empty() || random.u8(..4) == 0;
        let moments = if is_at_mark {
            after_marks
        } else {
            before_flushes
        };
        let chosen = random.choice(moments).unwrap();

        let mut images = Vec::new();
        for at_mark in all_marks.iter().filter(|moment| moment.mark == chosen.mark) {
            let moment = if at_mark.disk == chosen.disk {
                &chosen
            } else {
                at_mark
            };
            let mut image = Image::after(&self.traces[moment.disk][..moment.position]);
            image.lose_some(random);
            images.push(image);
        }

        Cut {
            images,
            progress: self.marks[chosen.mark],
        }
    }

    /// Returns the moments before the flushes, and those after the marks, ordered by disk.
    fn moments(&self) -> (Vec<Moment>, Vec<Moment>) {
        let mut before_flushes = Vec::new();
        let mut after_marks = Vec::new();

        for (disk, trace) in self.traces.iter().enumerate() {
            let mut last_mark = None;
            for (position, event) in trace.iter().enumerate() {
                match (event, last_mark) {
                    (Event::Flush, Some(mark)) => before_flushes.push(Moment {
                        disk,
                        position,
                        mark,
                    }),
                    (Event::Mark(..), _) => {
                        let mark = last_mark.map_or(0, |mark| mark + 1);
                        after_marks.push(Moment {
                            disk,
                            position,
                            mark,
                        });
                        last_mark = Some(mark);
                    }
                    _ => {}
                }
            }
        }
        (before_flushes, after_marks)
    }
}
