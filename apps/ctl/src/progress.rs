//! Progress on stderr. It is hidden when stderr is no terminal, and erased when it is dropped.

use std::cell::RefCell;
use std::sync::LazyLock;
use std::time::Duration;

use indicatif::{MultiProgress, ProgressBar, ProgressStyle};
use raft_rocks::tools::CopyProgress;

const ENTRIES: &str = "{bar:40} {human_pos}/{human_len} entries, {eta} left";
const BYTES: &str = "{bar:40} {bytes}/{total_bytes}, {eta} left";

/// The time between two redraws of a bar that does not advance.
const REDRAW_INTERVAL: Duration = Duration::from_millis(200);

/// All bars that are shown.
static BARS: LazyLock<MultiProgress> = LazyLock::new(MultiProgress::new);

/// Shows a bar that counts entries.
pub fn entries(total: u64) -> ProgressBar {
    show(total, ENTRIES)
}

/// Shows a bar that counts bytes.
fn bytes(total: u64) -> ProgressBar {
    show(total, BYTES)
}

/// Shows the name and the duration of a step whose length is unknown.
pub fn activity(name: &'static str) -> ProgressBar {
    show(0, &format!("{{spinner}} {name}, {{elapsed}}"))
}

/// Erases the bars while `print` writes a message to stderr.
pub fn suspend(print: impl FnOnce()) {
    BARS.suspend(print);
}

fn show(total: u64, template: &str) -> ProgressBar {
    let style = ProgressStyle::with_template(template);
    let style = style.unwrap_or_else(|_| ProgressStyle::default_bar());
    let bar = BARS.add(ProgressBar::new(total).with_style(style));
    if !bar.is_hidden() {
        bar.tick();
        bar.enable_steady_tick(REDRAW_INTERVAL);
    }
    bar
}

/// Shows the present stage of a backup or a restore.
#[derive(Default)]
pub struct CopyStages(RefCell<Option<ProgressBar>>);

impl CopyProgress for CopyStages {
    fn begin_files(&self, total: u64) {
        self.0.replace(Some(bytes(total)));
    }

    fn begin_logs(&self, total: u64) {
        self.0.replace(Some(entries(total)));
    }

    fn begin_checks(&self) {
        self.0.replace(Some(activity("checking the copy")));
    }

    fn advance(&self, count: u64) {
        if let Some(bar) = &*self.0.borrow() {
            bar.inc(count);
        }
    }
}
