// A FUSE file that records what a disk with a volatile write cache would receive.
//
// usage: device DIR NAMESPACE
//
// The program mounts itself on DIR/image, and keeps the contents in DIR/blocks. It appends each
// write and each flush to DIR/trace, in the format that trace.rs describes. It prints a line when
// it is ready, and removes DIR when its mount has ended. NAMESPACE is a mount namespace other than
// that of the caller; cache.rs gives the reason.
#define _GNU_SOURCE
#define FUSE_USE_VERSION 31
#include <endian.h>
#include <err.h>
#include <errno.h>
#include <fcntl.h>
#include <fuse.h>
#include <sched.h>
#include <stdint.h>
#include <stdio.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/uio.h>
#include <unistd.h>

enum kind { WRITE = 1, FLUSH = 2 };

static char *blocks;
static size_t size;
static int trace;
static int outer_namespace;

// Appends an event with a single call, because other processes append their marks to the trace.
static int record(enum kind kind, const char *bytes, size_t len, off_t offset) {
    uint64_t header[] = {htole64(kind), htole64(offset), htole64(len), 0};
    struct iovec parts[] = {{header, sizeof header}, {blocks + offset, len}, {(char *)bytes, len}};
    return writev(trace, parts, 3) == sizeof header + 2 * len ? 0 : -EIO;
}

static int on_getattr(const char *path, struct stat *stat, struct fuse_file_info *file) {
    *stat = (struct stat){.st_mode = S_IFREG | 0600, .st_nlink = 1, .st_size = size};
    return 0;
}

static int on_read(const char *path, char *bytes, size_t len, off_t offset,
                   struct fuse_file_info *file) {
    if (offset + len > size) return -EIO;

    memcpy(bytes, blocks + offset, len);
    return len;
}

static int on_write(const char *path, const char *bytes, size_t len, off_t offset,
                    struct fuse_file_info *file) {
    if (offset + len > size) return -ENOSPC;
    if (record(WRITE, bytes, len, offset)) return -EIO;

    memcpy(blocks + offset, bytes, len);
    return len;
}

// A loop device turns each flush into an fsync. It has no FUA, so the kernel sends a flush after
// each write that must bypass the cache.
static int on_fsync(const char *path, int only_data, struct fuse_file_info *file) {
    return record(FLUSH, NULL, 0, 0);
}

static void *on_init(struct fuse_conn_info *connection, struct fuse_config *config) {
    // The kernel must not cache the contents, because the test changes them between two mounts.
    config->direct_io = 1;

    if (setns(outer_namespace, CLONE_NEWNS)) err(1, "cannot leave the mount namespace");
    dprintf(STDOUT_FILENO, "ready\n");
    return NULL;
}

static int open_or_exit(const char *path, int flags) {
    int file = open(path, flags);
    if (file < 0) err(1, "cannot open %s", path);
    return file;
}

int main(int count, char **args) {
    if (count != 3) errx(2, "usage: device DIR NAMESPACE");
    if (chdir(args[1])) err(1, "cannot enter %s", args[1]);
    outer_namespace = open_or_exit(args[2], O_RDONLY);
    trace = open_or_exit("trace", O_WRONLY | O_APPEND);

    int file = open_or_exit("blocks", O_RDWR);
    size = lseek(file, 0, SEEK_END);
    blocks = mmap(NULL, size, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    if (blocks == MAP_FAILED) err(1, "cannot map the blocks");

    struct fuse_operations calls = {
        .init = on_init,
        .getattr = on_getattr,
        .read = on_read,
        .write = on_write,
        .fsync = on_fsync,
    };
    // A single thread (-s) gives the trace the order of the changes.
    char *options[] = {args[0], "image", "-f", "-s"};
    int status = fuse_main(4, options, &calls, NULL);

    rmdir(args[1]);
    return status;
}
