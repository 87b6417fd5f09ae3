//! Lets tests see the log lines of their nodes. `RUST_LOG` prints them as usual.

use std::cell::{OnceCell, RefCell};
use std::rc::Rc;

use log::{Level, LevelFilter, Log, Metadata, Record};
use parking_lot::Mutex;
use raft_rocks_testkit::until;

type Listener = Box<dyn Fn(&str)>;

thread_local!(static LISTENER: OnceCell<Listener> = OnceCell::new());

/// The warnings of all tests in this process.
static WARNINGS: Mutex<Vec<String>> = Mutex::new(Vec::new());

struct Logger(env_logger::Logger);

impl Log for Logger {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        self.0.enabled(metadata)
    }

    fn log(&self, record: &Record<'_>) {
        self.0.log(record);

        let line = record.args().to_string();
        // `try_with` fails if the thread is exiting.
        let _ = LISTENER.try_with(|listener| listener.get().map(|call| call(&line)));
        if record.level() == Level::Warn {
            WARNINGS.lock().push(line);
        }
    }

    fn flush(&self) {}
}

pub fn install() {
    let printer = env_logger::builder().is_test(true).build();
    log::set_max_level(printer.filter().max(LevelFilter::Debug));

    // Another test of this process may have installed the logger.
    let _ = log::set_boxed_logger(Box::new(Logger(printer)));
}

/// Passes all further lines of this thread to `listener`.
pub fn listen(listener: impl Fn(&str) + 'static) {
    LISTENER.with(|cell| assert!(cell.set(Box::new(listener)).is_ok()));
}

/// Returns a warning with this text and this address, which no other test uses.
pub async fn warning(address: &str, text: &str) -> String {
    let is_wanted = |line: &&String| line.contains(address) && line.contains(text);
    until(text, async || {
        WARNINGS.lock().iter().find(is_wanted).cloned()
    })
    .await
}

/// The lines of the thread of a test, which also runs the connections of its nodes. They serve
/// where a line names no address that would tell it from those of other tests.
pub struct OwnLines(Rc<RefCell<Vec<String>>>);

impl OwnLines {
    pub fn record() -> OwnLines {
        let lines = Rc::new(RefCell::new(Vec::new()));
        let recorded = Rc::clone(&lines);
        listen(move |line| recorded.borrow_mut().push(line.to_owned()));
        OwnLines(lines)
    }

    pub async fn wait_for(&self, text: &str) {
        until(text, async || {
            let lines = self.0.borrow();
            lines.iter().find(|line| line.contains(text)).map(drop)
        })
        .await;
    }
}
