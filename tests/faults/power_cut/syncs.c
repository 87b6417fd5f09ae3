// An LD_PRELOAD shim that marks the syncs of the current MANIFEST in the trace of a disk.
//
// It also plays a neighbour: another program whose sync comes between a write of the store and the
// sync of that write. The neighbour commits the journal, so ext4 makes the new length of the
// store's file durable before its data.
//
// recording.rs defines the macros and sets the variables.
#define _GNU_SOURCE
#include <endian.h>
#include <err.h>
#include <fcntl.h>
#include <limits.h>
#include <linux/fs.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

enum { MARK = 3 };

// Appends to a file, and returns its descriptor.
static int append(const char *path, const void *bytes, size_t len) {
    int file = open(path, O_WRONLY | O_APPEND | O_CREAT, 0600);
    if (file < 0 || write(file, bytes, len) != len) err(1, "cannot append to %s", path);
    return file;
}

static void mark(uint64_t key, uint64_t value) {
    uint64_t header[] = {htole64(MARK), htole64(key), htole64(value), 0};
    close(append(getenv("CUT_TRACE"), header, sizeof header));
}

static void sync_neighbour(void) {
    const char *path = getenv("CUT_NEIGHBOUR");
    if (!path) return;

    int file = append(path, "x", 1);
    syscall(SYS_fsync, file);
    close(file);
}

// Returns whether CURRENT names the file. A recovery ignores any other MANIFEST.
static bool is_current_manifest(int file) {
    char link[32];
    char path[PATH_MAX] = "";
    snprintf(link, sizeof link, "/proc/self/fd/%d", file);
    if (readlink(link, path, sizeof path - 1) < 0) return false;

    FILE *current = fopen(getenv("CUT_CURRENT"), "r");
    if (!current) return false;

    char name[32];
    bool is_named = fscanf(current, "%31s", name) == 1 && strcmp(name, basename(path)) == 0;
    fclose(current);
    return is_named;
}

// Returns the number of the disk block that holds the end of a synced file.
static int last_block(int file) {
    struct stat stat;
    if (fstat(file, &stat)) err(1, "cannot measure the MANIFEST");

    int block = (stat.st_size - 1) / BLOCK_BYTES;
    if (ioctl(file, FIBMAP, &block)) err(1, "cannot locate the MANIFEST");
    return block;
}

static int observe_sync(long call, int file) {
    if (!is_current_manifest(file)) {
        if (random() % 4 == 0) sync_neighbour();
        return syscall(call, file);
    }

    sync_neighbour();
    mark(MANIFEST_SYNC_BEGINS, 0);
    if (syscall(call, file)) err(1, "cannot sync the MANIFEST");
    mark(MANIFEST_SYNC_ENDS, last_block(file));
    return 0;
}

int fsync(int file) { return observe_sync(SYS_fsync, file); }

int fdatasync(int file) { return observe_sync(SYS_fdatasync, file); }
