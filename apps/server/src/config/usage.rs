//! Makes the usage errors of clap safe for a terminal.

use clap::error::{ContextKind, ContextValue};
use raft_rocks::printable;

/// Escapes the arguments that a usage error quotes.
pub fn printable_usage_error(mut error: clap::Error) -> clap::Error {
    for kind in [ContextKind::InvalidArg, ContextKind::InvalidValue] {
        if let Some(ContextValue::String(text)) = error.get(kind)
            && printable(text) != *text
        {
            error.insert(kind, ContextValue::String(printable(text)));
            // A tip would quote the argument again.
            error.insert(ContextKind::Suggested, ContextValue::None);
        }
    }
    error
}
