#!/usr/bin/env bash
# RocksDB 11.8.1 (conda-forge): the auto-tuned rate limiter stays near a twentieth of its limit, although the writer
# waits for flushes all the time.
#
# The program writes 1,000 MiB to a RAM disk, with memtables of 16 MiB and a limit of 2,000 MiB/s that is refilled each
# millisecond. The limiter falls to its lowest rate after one interval without a wait. It rises only if a request waits in
# more than 90 % of the refill periods (`GenericRateLimiter::TuneLocked`). But each period lasts a little longer than
# configured, and nothing waits between two flushes. Observed on Linux with two cores:
#
#   fixed limit: 330 MiB/s, auto-tuned: 127 MiB/s
#
# Remedy: choose the limit so that a twentieth of it is enough. Needs micromamba and a C compiler.
set -euo pipefail

dir=$(mktemp -d)
data=$(mktemp -d -p /dev/shm)
trap 'rm -rf "$dir" "$data"' EXIT

micromamba create --yes --quiet --prefix "$dir/env" --override-channels --channel conda-forge rocksdb=11.8.1 >&2
cat >"$dir/main.c" <<'C'
#include <rocksdb/c.h>
#include <stdio.h>
#include <stdlib.h>
#include <time.h>

static double now(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec + time.tv_nsec / 1e9;
}

static double mib_per_second(const char *path, rocksdb_ratelimiter_t *limiter) {
    static char value[64 << 10];
    char key[16], *error = NULL;
    rocksdb_options_t *options = rocksdb_options_create();
    rocksdb_options_set_create_if_missing(options, 1);
    rocksdb_options_set_compression(options, rocksdb_no_compression);
    rocksdb_options_set_write_buffer_size(options, 16 << 20);
    rocksdb_options_set_ratelimiter(options, limiter);
    rocksdb_t *db = rocksdb_open(options, path, &error);
    rocksdb_writeoptions_t *write = rocksdb_writeoptions_create();
    nanosleep(&(struct timespec){.tv_sec = 1}, NULL);
    double start = now();
    for (int number = 0; number < 16000 && !error; number++)
        rocksdb_put(db, write, key, sprintf(key, "%08d", number), value, sizeof value, &error);
    if (error) {
        puts(error);
        exit(2);
    }
    double rate = 1000 / (now() - start);
    rocksdb_close(db);
    return rate;
}

int main(int count, char **paths) {
    double fixed = mib_per_second(paths[1], rocksdb_ratelimiter_create(2000L << 20, 1000, 10));
    double tuned = mib_per_second(paths[2], rocksdb_ratelimiter_create_auto_tuned(2000L << 20, 1000, 10));
    printf("fixed limit: %.0f MiB/s, auto-tuned: %.0f MiB/s\n", fixed, tuned);
    return tuned > 200 || fixed < 2 * tuned;
}
C
cc -o "$dir/main" "$dir/main.c" -I"$dir/env/include" -L"$dir/env/lib" -Wl,-rpath,"$dir/env/lib" -lrocksdb
"$dir/main" "$data/fixed" "$data/tuned"
