//! The work that continues after its future was dropped.

use parking_lot::Mutex;
use tokio::sync::watch;

use crate::model::ids::GroupId;

/// Reports the end of some work, by `true` or by the drop of its sender.
pub(super) type End = watch::Receiver<bool>;

/// The [`End`] of each abandoned piece of work, with its group, or with `None` if it concerns the
/// whole store. The application has no handle to wait for such work, so later operations wait for
/// it.
#[derive(Default)]
pub(super) struct Abandoned(Mutex<Vec<(Option<GroupId>, End)>>);

impl Abandoned {
    pub fn add(&self, group: Option<GroupId>, end: End) {
        self.0.lock().push((group, end));
    }

    /// Waits until the abandoned work of a group has ended, or all work for `None`.
    pub async fn wait(&self, group: Option<GroupId>) {
        while let Some(mut end) = self.next_unfinished(group) {
            let _ = end.wait_for(|has_ended| *has_ended).await;
        }
    }

    /// Forgets all finished work, and returns a remaining piece of this group, or of any for
    /// `None`.
    fn next_unfinished(&self, group: Option<GroupId>) -> Option<End> {
        let mut unfinished = self.0.lock();
        unfinished.retain(|(_, end)| {
            let has_sender = end.has_changed().is_ok();
            has_sender && !*end.borrow()
        });

        unfinished
            .iter()
            .find(|(owner, _)| group.is_none() || *owner == group)
            .map(|(_, end)| end.clone())
    }
}

/// Calls a function when it is dropped, unless it is disarmed.
pub(super) struct OnDrop<F: FnOnce()>(Option<F>);

impl<F: FnOnce()> OnDrop<F> {
    pub fn new(call: F) -> Self {
        OnDrop(Some(call))
    }

    pub fn disarm(mut self) {
        self.0 = None;
    }
}

impl<F: FnOnce()> Drop for OnDrop<F> {
    fn drop(&mut self) {
        if let Some(call) = self.0.take() {
            call();
        }
    }
}
