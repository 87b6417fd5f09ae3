//! Output that several commands share.

use anyhow::Result;
use serde_json::Value;

use crate::args::Common;

/// Formats bytes as hexadecimal digits.
pub fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Prints a document in the format that `--json` selects.
pub fn print(common: &Common, document: &Value) -> Result<()> {
    if common.json {
        print_json(document)
    } else {
        print_text(document)
    }
}

pub fn print_json(document: &Value) -> Result<()> {
    for line in serde_json::to_string_pretty(document)?.lines() {
        outln!("{line}");
    }
    Ok(())
}

/// Prints a document as indented lines of names and values.
pub fn print_text(document: &Value) -> Result<()> {
    print_indented(document, 0)
}

fn print_indented(value: &Value, depth: usize) -> Result<()> {
    let indent = "  ".repeat(depth);
    let Value::Object(fields) = value else {
        outln!("{indent}{}", inline_text(value));
        return Ok(());
    };

    for (name, value) in fields {
        match value {
            Value::Object(_) => {
                outln!("{indent}{name}:");
                print_indented(value, depth + 1)?;
            }
            Value::Array(items) if items.iter().any(Value::is_object) => {
                outln!("{indent}{name}:");
                for item in items {
                    outln!("{indent}  -");
                    print_indented(item, depth + 2)?;
                }
            }
            _ => outln!("{indent}{name}: {}", inline_text(value)),
        }
    }
    Ok(())
}

fn inline_text(value: &Value) -> String {
    match value {
        Value::Null => "none".to_owned(),
        Value::String(text) => text.clone(),
        Value::Array(items) => {
            let items: Vec<String> = items.iter().map(inline_text).collect();
            format!("[{}]", items.join(", "))
        }
        other => other.to_string(),
    }
}
