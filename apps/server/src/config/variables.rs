//! The check for variables that look like options, but are none.
//!
//! A misspelt name would leave its option at the default. For the directory, that starts an empty
//! node, whose clients find their keys missing.

use std::ffi::OsString;

const PREFIX: &str = "RAFT_ROCKS_";

/// The variable of `raft-rocks-ctl` that is no option of the server. Both often share a file.
const TOOL_VARIABLE: &str = "RAFT_ROCKS_NODE";

/// Returns the variable of the option with this id.
pub fn name_of(option: &str) -> String {
    format!("{PREFIX}{}", option.to_uppercase())
}

/// Returns the first variable that has the prefix of the options, but is not among `known`.
pub fn find_unknown(
    variables: impl IntoIterator<Item = (OsString, OsString)>,
    known: &[String],
) -> Option<String> {
    variables.into_iter().find_map(|(name, value)| {
        let name = name.to_string_lossy().into_owned();
        let is_harmless = known.contains(&name)
            || name == TOOL_VARIABLE
            || is_of_kubernetes(&name, &value.to_string_lossy());
        (has_prefix(&name) && !is_harmless).then_some(name)
    })
}

/// Also accepts lower case, and a space or a byte order mark before the prefix.
fn has_prefix(name: &str) -> bool {
    let name = name.trim_start_matches(|letter: char| !letter.is_alphanumeric());
    name.to_uppercase().starts_with(PREFIX)
}

/// Returns whether Kubernetes derives such a variable from a service. For `raft-rocks`, these are
/// `RAFT_ROCKS_SERVICE_HOST`, `RAFT_ROCKS_SERVICE_PORT_REDIS`, `RAFT_ROCKS_PORT_7481_TCP_ADDR`, and
/// `RAFT_ROCKS_PORT` with a value such as `tcp://10.0.0.1:7481`.
fn is_of_kubernetes(name: &str, value: &str) -> bool {
    let mut after_port = name.split("_PORT_").skip(1);
    let names_port_number = after_port.any(|rest| rest.starts_with(char::is_numeric));

    names_port_number
        || name.ends_with("_SERVICE_HOST")
        || name.contains("_SERVICE_PORT")
        || (name.ends_with("_PORT") && value.contains("://"))
}
