#!/usr/bin/env bash
# SQLite 3.53.4 (conda-forge): with `synchronous = FULL`, the commit of an UPDATE that sets a column to its present
# value syncs nothing, although it reports a changed row.
#
# A program that commits with `synchronous = NORMAL`, and now and then records an index with FULL to make all earlier
# commits durable, thus makes none of them durable whenever that index is unchanged. Observed after an unsynced INSERT:
#
#   same value: 1 changed row, 0 syncs
#   other value: 1 changed row, 1 syncs
#
# Remedy: change a byte in that transaction, such as that of a counter. The script needs micromamba and strace.
set -euo pipefail
for tool in micromamba strace; do
    command -v $tool >/dev/null || { echo "please install $tool" >&2 && exit 2; }
done
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
micromamba create --yes --quiet --prefix "$dir/sqlite" --channel conda-forge sqlite=3.53.4 >/dev/null

# Prints the changed rows and the syncs of an update to this value. The two marks enclose that statement.
update_to() {
    strace -o "$dir/trace" -e trace=fsync,fdatasync,write "$dir/sqlite/bin/sqlite3" "$dir/$1.db" >"$dir/output" <<SQL
PRAGMA journal_mode = WAL;
PRAGMA synchronous = NORMAL;
CREATE TABLE progress (applied);
INSERT INTO progress VALUES (7);
PRAGMA synchronous = FULL;
SELECT 'mark-before';
UPDATE progress SET applied = $1;
SELECT 'mark-after', changes();
SQL
    local syncs
    syncs=$(sed -n '/mark-before/,/mark-after/p' "$dir/trace" | grep -c 'sync(' || true)
    echo "$(sed -n 's/^mark-after|//p' "$dir/output") changed row, $syncs syncs"
}

same=$(update_to 7)
other=$(update_to 8)
echo "same value: $same"
echo "other value: $other"
[[ $same == "1 changed row, 0 syncs" && $other == "1 changed row, 1 syncs" ]]
