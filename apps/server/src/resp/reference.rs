//! The reply to COMMAND DOCS, made from the command reference; pure.

use bytes::Bytes;

use super::reply::Reply;

const PAGE: &str = include_str!("../../docs/commands.md");

/// A command on the page.
struct Row {
    name: &'static str,
    group: &'static str,
    summary: &'static str,
}

/// Returns the rows of the page's tables. The first cell names the command, the last cell is its
/// summary, and the heading above the table is its group.
fn rows() -> impl Iterator<Item = Row> {
    let sections = PAGE.split("\n## ").filter_map(|text| text.split_once('\n'));
    sections.flat_map(|(group, table)| {
        table.lines().filter_map(move |line| {
            let (name, rest) = line.strip_prefix("| `")?.split_once('`')?;
            let (_, summary) = rest.strip_suffix(" |")?.rsplit_once("| ")?;
            Some(Row {
                name,
                group,
                summary,
            })
        })
    })
}

/// Describes the commands with these names, or all commands if there are no names.
pub fn describe(names: &[Bytes]) -> Reply {
    let is_wanted = |row: &Row| {
        let is_named = |name: &Bytes| name.eq_ignore_ascii_case(row.name.as_bytes());
        names.is_empty() || names.iter().any(is_named)
    };

    let described = rows().filter(is_wanted).map(|row| {
        let fields = vec![
            (Reply::text("summary"), Reply::text(row.summary)),
            (Reply::text("group"), Reply::text(row.group.to_lowercase())),
        ];
        (Reply::text(row.name.to_lowercase()), Reply::Map(fields))
    });
    Reply::Map(described.collect())
}
