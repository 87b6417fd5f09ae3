//! Output that several commands share.

use anyhow::Result;
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::Value;

/// Returns a progress bar on stderr; it is hidden when stderr is no terminal.
pub fn progress_bar(entries: u64) -> Result<ProgressBar> {
    let style =
        ProgressStyle::with_template("{bar:40} {human_pos}/{human_len} entries, {eta} left")?;
    Ok(ProgressBar::new(entries).with_style(style))
}

/// Formats bytes as hexadecimal digits.
pub fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Prints a document as JSON or, without `--json`, as indented lines of names and values.
pub fn print(is_json: bool, document: &Value) -> Result<()> {
    if is_json {
        outln!("{}", serde_json::to_string_pretty(document)?);
        return Ok(());
    }
    print_text(document, 0)
}

pub fn print_text(value: &Value, depth: usize) -> Result<()> {
    let indent = "  ".repeat(depth);
    let Value::Object(fields) = value else {
        outln!("{indent}{}", plain(value));
        return Ok(());
    };
    for (name, value) in fields {
        match value {
            Value::Object(_) => {
                outln!("{indent}{name}:");
                print_text(value, depth + 1)?;
            }
            Value::Array(items) if items.iter().any(Value::is_object) => {
                outln!("{indent}{name}:");
                for item in items {
                    outln!("{indent}  -");
                    print_text(item, depth + 2)?;
                }
            }
            _ => outln!("{indent}{name}: {}", plain(value)),
        }
    }
    Ok(())
}

fn plain(value: &Value) -> String {
    match value {
        Value::Null => "none".to_owned(),
        Value::String(text) => text.clone(),
        Value::Array(items) => {
            let items: Vec<String> = items.iter().map(plain).collect();
            format!("[{}]", items.join(", "))
        }
        other => other.to_string(),
    }
}
