//! Passes the diagnostic messages of raft-rs from `slog` to the `log` crate.

use std::fmt::{Arguments, Write as _};

use slog::{Drain, KV as _, Key, Level, Logger, Never, OwnedKVList, Record, Serializer};

/// Returns the logger of a group. raft-rs reports each step of an election, also as a warning, so
/// only its errors keep their level; the rest is `debug` or `trace`.
pub(in crate::node) fn raft_logger(group: u64) -> Logger {
    Logger::root(ForwardingDrain, slog::o!("group" => group))
}

struct ForwardingDrain;

impl Drain for ForwardingDrain {
    type Ok = ();
    type Err = Never;

    fn log(&self, record: &Record<'_>, context: &OwnedKVList) -> Result<(), Never> {
        let level = match record.level() {
            Level::Critical | Level::Error => log::Level::Error,
            Level::Warning | Level::Info => log::Level::Debug,
            Level::Debug | Level::Trace => log::Level::Trace,
        };

        if log::log_enabled!(target: "raft", level) {
            let mut line = Line(record.msg().to_string());
            // Ignore formatting errors, because a line without some of its values is still useful.
            let _ = record.kv().serialize(record, &mut line);
            let _ = context.serialize(record, &mut line);
            log::log!(target: "raft", level, "{}", line.0);
        }
        Ok(())
    }
}

/// The text of a message, to which `slog` appends its pairs of key and value.
struct Line(String);

impl Serializer for Line {
    fn emit_arguments(&mut self, key: Key, value: &Arguments<'_>) -> slog::Result {
        Ok(write!(self.0, ", {key}: {value}")?)
    }
}
