//! Passes the log lines of a thread to its test.

use std::cell::RefCell;
use std::rc::Rc;

use log::{Level, LevelFilter, Log, Metadata, Record};

type Listener = Box<dyn Fn(&Record<'_>)>;

thread_local!(static LISTENER: RefCell<Option<Listener>> = RefCell::default());

struct ToListener;

impl Log for ToListener {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.target().starts_with("raft_rocks")
    }

    fn log(&self, record: &Record<'_>) {
        // `try_with` fails if the thread is exiting, and has already destroyed its listener.
        let _ = LISTENER.try_with(|listener| listener.borrow().as_ref().map(|call| call(record)));
    }

    fn flush(&self) {}
}

/// Replaces the listener of this thread.
pub fn listen(listener: impl Fn(&Record<'_>) + 'static) {
    // Another test of this process may have installed the logger.
    let _ = log::set_logger(&ToListener);
    log::set_max_level(LevelFilter::Trace);
    LISTENER.set(Some(Box::new(listener)));
}

/// Returns the warnings and errors that `calls` log on this thread.
pub fn warnings(calls: impl FnOnce()) -> Vec<String> {
    lines(Level::Warn, calls)
}

/// Returns the lines of at least this level that `calls` log on this thread.
pub fn lines(level: Level, calls: impl FnOnce()) -> Vec<String> {
    let lines = Rc::new(RefCell::new(Vec::new()));
    let shared = Rc::clone(&lines);
    listen(move |record| {
        if record.level() <= level {
            shared.borrow_mut().push(record.args().to_string());
        }
    });
    calls();
    lines.take()
}
