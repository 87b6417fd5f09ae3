#!/usr/bin/env bash
# rocksdb 0.23.0: an exact version of the crate does not fix the major version of RocksDB.
#
# librocksdb-sys 0.17.1 contains RocksDB 9.9.3, and 0.17.3, which cargo considers compatible, 10.4.2. With
# `rocksdb = "=0.23.0"`, a `cargo update` therefore replaces the program that writes the application's files. It gets
# the same RocksDB as rocksdb 0.24.0, so a build script cannot tell the two crates apart by it. Observed:
#
#   rocksdb 0.23.0, lowest:  0.17.1+9.9.3
#   rocksdb 0.23.0, updated: 0.17.3+10.4.2
#   rocksdb 0.24.0:          0.17.3+10.4.2
#
# Compiles nothing.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
touch lib.rs

# resolve VERSION [ARGUMENT...]: prints the version of librocksdb-sys after `cargo update` with the arguments.
resolve() {
    printf '[package]\nname = "probe"\nedition = "2021"\n[lib]\npath = "lib.rs"\n' >Cargo.toml
    printf '[dependencies]\nrocksdb = "=%s"\n[workspace]\n' "$1" >>Cargo.toml
    cargo update --quiet
    (($# == 1)) || cargo update --quiet "${@:2}"
    sed -n '/^name = "librocksdb-sys"/{n;s/.*"\(.*\)"/\1/p;}' Cargo.lock
}

lowest=$(resolve 0.23.0 librocksdb-sys --precise 0.17.1)
updated=$(resolve 0.23.0)
next=$(resolve 0.24.0)
echo "rocksdb 0.23.0, lowest:  $lowest"
echo "rocksdb 0.23.0, updated: $updated"
echo "rocksdb 0.24.0:          $next"
[[ $lowest == *+9.9.3 && $updated == *+10.4.2 && $next == "$updated" ]]
