//! Makes text from callers, peers and stores safe for errors, log lines and terminals.

/// Escapes the characters that end a line, control a terminal or reverse the direction of writing.
///
/// The escapes are those of JSON, so a line of JSON keeps its value. A second call changes nothing.
///
/// ```
/// assert_eq!(raft_rocks::printable("a\nb\x1b[2J"), r"a\nb\u001b[2J");
/// ```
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
