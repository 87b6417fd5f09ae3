//! Finds the lines that may call `RawNode::ready`.
//!
//! The types are unknown here, and a type can have an alias. So each `.ready()` without arguments
//! counts, and each path to a `ready` except `future::ready`.

use proc_macro2::{Ident, TokenStream, TokenTree};
use syn::{ExprMethodCall, ExprPath};

pub fn in_method_call(call: &ExprMethodCall) -> Option<usize> {
    // `Batch::ready` has an argument.
    if !call.args.is_empty() {
        return None;
    }
    line_of_ready(&call.method)
}

pub fn in_path(expression: &ExprPath) -> Option<usize> {
    let mut segments = expression.path.segments.iter().rev();
    let name = &segments.next()?.ident;

    match segments.next() {
        Some(owner) if owner.ident == "future" => None,
        // This is a variable, unless it follows `<Type>::`.
        None if expression.qself.is_none() => None,
        _ => line_of_ready(name),
    }
}

/// Searches the tokens of a macro, which `syn` does not parse.
pub fn in_tokens(tokens: TokenStream) -> Vec<usize> {
    let texts = Vec::from_iter(tokens.clone().into_iter().map(|token| token.to_string()));
    let texts = Vec::from_iter(texts.iter().map(String::as_str));

    let mut lines = Vec::new();
    for (position, token) in tokens.into_iter().enumerate() {
        match token {
            TokenTree::Group(group) => lines.extend(in_tokens(group.stream())),
            TokenTree::Ident(name) if is_call(&texts[..position], &texts[position + 1..]) => {
                lines.extend(line_of_ready(&name));
            }
            _ => {}
        }
    }
    lines
}

/// Returns whether a name between these tokens counts as a call.
fn is_call(before: &[&str], after: &[&str]) -> bool {
    match before {
        [.., "."] => after.first() == Some(&"()"),
        [.., owner, ":", ":"] => *owner != "future" && after.first() != Some(&"!"),
        _ => false,
    }
}

fn line_of_ready(name: &Ident) -> Option<usize> {
    (name == "ready").then(|| name.span().start().line)
}
