//! Makes text from flags, clients and peers safe for errors and log lines.

use clap::error::{ContextKind, ContextValue};

/// Escapes the characters that end a line, control a terminal or reverse the direction of writing.
///
/// The escapes are those of JSON, so a line of JSON keeps its value. A second call changes nothing.
pub fn printable(text: &str) -> String {
    let mut printed = String::with_capacity(text.len());
    for character in text.chars() {
        let changes_layout = matches!(character, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}');

        if character == '\n' {
            printed += "\\n";
        } else if character.is_control() || changes_layout {
            printed += &format!("\\u{:04x}", u32::from(character));
        } else {
            printed.push(character);
        }
    }
    printed
}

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
