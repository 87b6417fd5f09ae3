//! Rights that commands need; pure.

use super::command::{Arguments, escape};
use super::reply::Reply;
use crate::settings::tokens::{Login, Rights};

/// The flags of a command in COMMAND INFO, and the rights that it needs. A command that needs
/// `None` is allowed before authentication.
pub type Kind = (&'static [&'static str], Option<Rights>);

pub const READ: Kind = (&["readonly"], Some(Rights::Read));
pub const WRITE: Kind = (&["write"], Some(Rights::Write));
pub const ADMIN: Kind = (&["admin"], Some(Rights::Admin));
pub const FAST: Kind = (&["fast"], Some(Rights::Read));
pub const NO_FLAGS: Kind = (&[], Some(Rights::Read));
pub const BEFORE_AUTH: Kind = (&["fast", "no_auth"], None);

/// Subcommands that need no more than [`Rights::Read`], unlike the others of their command.
const OPEN_SUBCOMMANDS: [(&str, &[&str]); 2] = [
    ("acl", &["whoami"]),
    (
        "client",
        &["getname", "id", "info", "reply", "setinfo", "setname"],
    ),
];

/// Returns an error unless the client may send a command that needs these rights.
pub fn check(
    command: &str,
    needed: Option<Rights>,
    arguments: &Arguments,
    login: &Login,
) -> Result<(), Reply> {
    let rights = login.rights();
    // `None` is less than all rights.
    if rights >= needed {
        return Ok(());
    }
    if rights.is_none() {
        return Err(Reply::Error("NOAUTH Authentication required.".to_owned()));
    }

    let mut name = command.to_owned();
    if let Some((_, open)) = OPEN_SUBCOMMANDS
        .iter()
        .find(|(parent, _)| *parent == command)
    {
        let subcommand = escape(&arguments.at(0)).to_ascii_lowercase();
        if open.contains(&&subcommand[..]) {
            return Ok(());
        }
        name = format!("{command}|{subcommand}");
    }

    let user = login.name();
    Err(Reply::Error(format!(
        "NOPERM User {user} has no permissions to run the '{name}' command"
    )))
}
