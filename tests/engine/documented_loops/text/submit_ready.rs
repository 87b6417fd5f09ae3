use std::sync::mpsc::Sender;

/// The number of a Ready, its messages, and the result of its write.
type Written = (u64, Vec<Message>, raft_rocks::Result<()>);

impl Node {
    /// Submits each Ready. Pass all that `done` receives to `on_written`, on this thread.
    fn submit_readies(&mut self, done: &Sender<Written>) -> Result<()> {
        while self.raw.has_ready() {
            let mut ready = self.raw.ready();
            let number = ready.number();
            let mut messages = ready.take_messages();
            messages.extend(ready.take_persisted_messages());
            let done = done.clone();
            self.raw.store().submit_ready(&ready, move |result| {
                // The node may be gone.
                let _ = done.send((number, messages, result));
            })?;

            let has_snapshot = !ready.snapshot().is_empty();
            let committed = ready.take_committed_entries();
            self.raw.advance_append_async(ready);

            // raft-rs cannot count a snapshot as applied before it is durable.
            if has_snapshot {
                self.raw.store().wait_until_durable()?;
                self.raw.on_persist_ready(number);
                (_, self.text) = restore(self.raw.store())?;
            }

            for entry in &committed {
                self.apply(entry)?;
            }
            self.raw.advance_apply();
        }
        self.compact()
    }

    fn on_written(&mut self, written: Written, send: impl FnMut(Message)) -> Result<()> {
        let (number, messages, result) = written;
        result?;
        self.raw.on_persist_ready(number);
        messages.into_iter().for_each(send);
        Ok(())
    }

    /// Replaces `tick`, because raft-rs requires a durable log from a new leader.
    fn tick_if_safe(&mut self) {
        let log = &self.raw.raft.raft_log;
        if self.raw.raft.state == StateRole::Leader || log.persisted == log.last_index() {
            self.tick();
        }
    }
}
