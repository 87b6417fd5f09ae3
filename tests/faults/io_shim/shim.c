// Stands between a process and its files (LD_PRELOAD): counts the calls that change or open
// something below one directory, and lets one of them fail, or the process die at it.
//
// IO_SHIM_ROOT    the directory; calls on anything else pass
// IO_SHIM_TRACE   a file outside the root: one line for each point, "function:kind"
// IO_SHIM_AT      the point at which the fault happens, "function:kind:number", numbers from 1
// IO_SHIM_FAULT   eio, enospc, full (from there on), die, or short (half a write, then death)
// IO_SHIM_MARK    a file outside the root, created at the fault, with the name of the thread
// IO_SHIM_DURABLE a directory outside the root: what a power cut would leave, see below
// IO_SHIM_SECONDS after which a process that hangs prints the stacks of its threads and ends
// IO_SHIM_WAL_SYNC_MS the delay of each sync of a WAL
//
// Points are numbered for each function and kind of file apart, because background threads
// write between the others: the seventeenth write to a WAL stays the seventeenth.
//
// What is durable is modelled as strictly as POSIX allows: the bytes that a file had when it was
// synced, under the names that its directory had when that was synced, and nothing else. After a
// sync that was made to fail the same bytes never become durable, although later syncs of the
// file succeed: the kernel has dropped the pages (PostgreSQL's "fsyncgate").
#define _GNU_SOURCE
#include <dirent.h>
#include <dlfcn.h>
#include <errno.h>
#include <execinfo.h>
#include <fcntl.h>
#include <linux/magic.h>
#include <poll.h>
#include <pthread.h>
#include <semaphore.h>
#include <signal.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/sendfile.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <sys/vfs.h>
#include <unistd.h>

#define DIED 77     // the exit code of an injected death
#define ESCAPED 78  // the exit code after I/O that the shim cannot follow

// The function of libc that the shim's function of this name hides.
#define REAL(name) ((__typeof__(&name))real(#name))
#define PATH_LEN 4096
#define KEYS_MAX 512

static void *real(const char *name) { return dlsym(RTLD_NEXT, name); }

static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;
static const char *root, *durable, *mark, *at;
static size_t root_len;
static int trace_fd = -1;
static enum { NONE, EIO_ONCE, ENOSPC_ONCE, FULL, DIE, SHORT } fault;
static int hit;
// The action for a call. A positive action is the errno with which the call fails.
// - SHORT_WRITE: write half of the data, and die.
// - PASS: the path is outside the root, so only forward the call.
// - GO: the call is a point, but gets no fault.
enum { SHORT_WRITE = -3, PASS = -2, GO = -1 };

static struct { char key[64]; unsigned count; } keys[KEYS_MAX];

static void escaped(const char *what) {
    dprintf(2, "the shim cannot follow %s\n", what);
    _exit(ESCAPED);
}

static sem_t printed;

static void print_stack(int number) {
    void *frames[24];
    backtrace_symbols_fd(frames, backtrace(frames, 24), 2);
    sem_post(&printed);
}

// Prints the stack of each thread, and ends the process. The calls here are not safe in a signal
// handler, so a second alarm ends the process if one of them blocks.
static void report_hang(int number) {
    alarm(10);
    sem_init(&printed, 0, 0);
    signal(SIGUSR2, print_stack);
    DIR *threads = opendir("/proc/self/task");
    for (struct dirent *thread; threads && (thread = readdir(threads));) {
        int id = atoi(thread->d_name);
        if (!id) continue;
        dprintf(2, "thread %d:\n", id);
        if (!syscall(SYS_tgkill, getpid(), id, SIGUSR2)) sem_wait(&printed);
    }
    raise(number);
}

__attribute__((constructor)) static void start(void) {
    const char *kind = getenv("IO_SHIM_FAULT"), *trace = getenv("IO_SHIM_TRACE");
    const char *seconds = getenv("IO_SHIM_SECONDS");
    durable = getenv("IO_SHIM_DURABLE");
    mark = getenv("IO_SHIM_MARK");
    at = getenv("IO_SHIM_AT");
    if (kind) {
        const char *names[] = {"", "eio", "enospc", "full", "die", "short"};
        for (int n = 1; n < 6; n++)
            if (!strcmp(kind, names[n])) fault = n;
    }
    if (trace) trace_fd = REAL(open)(trace, O_WRONLY | O_CREAT | O_APPEND | O_CLOEXEC, 0644);
    if (seconds) {
        struct sigaction once = {.sa_handler = report_hang, .sa_flags = SA_RESETHAND | SA_NODEFER};
        sigaction(SIGALRM, &once, NULL);
        alarm(atoi(seconds));
    }
    root = getenv("IO_SHIM_ROOT");
    root_len = root ? strlen(root) : 0;
}

static int below(const char *path) {
    return root_len && !strncmp(path, root, root_len) &&
           (path[root_len] == '/' || path[root_len] == 0);
}

// The path behind an open file; empty when there is none.
static const char *path_of(int fd, char *out) {
    char link[64];
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    ssize_t len = root_len ? readlink(link, out, PATH_LEN - 1) : 0;
    out[len > 0 ? len : 0] = 0;
    char *gone = strstr(out, " (deleted)");
    if (gone) *gone = 0;
    return out;
}

static const char *path_at(int dir, const char *path, char *out) {
    if (path[0] == '/') return path;
    if (dir == AT_FDCWD) {
        if (!getcwd(out, PATH_LEN)) out[0] = 0;
    } else {
        path_of(dir, out);
    }
    size_t len = strlen(out);
    snprintf(out + len, PATH_LEN - len, "/%s", path);
    return out;
}

static int ends_with(const char *text, const char *end) {
    size_t len = strlen(text), end_len = strlen(end);
    return len >= end_len && !strcmp(text + len - end_len, end);
}

static const char *kind_of(const char *path) {
    const char *name = strrchr(path, '/');
    name = name ? name + 1 : path;
    const char *begins[][2] = {
        {"MANIFEST", "manifest"}, {"CURRENT", "current"}, {"OPTIONS", "options"},
        {"IDENTITY", "identity"}, {"LOG", "info-log"},    {"LOCK", "lock"},
        {"lock", "lock"},         {"sync-marker", "marker"}, {"reserve", "reserve"},
    };
    const char *ends[][2] = {
        {".log", "wal"},       {".sst", "table"},         {".dbtmp", "dbtmp"},
        {".snap", "snapshot"}, {".snap.tmp", "snapshot"}, {"/db", "db-dir"},
        {"/snapshots", "snapshots-dir"},
    };
    if (!path[root_len]) return "root-dir";
    for (size_t n = 0; n < sizeof ends / sizeof *ends; n++)
        if (ends_with(path, ends[n][0])) return ends[n][1];
    for (size_t n = 0; n < sizeof begins / sizeof *begins; n++)
        if (!strncmp(name, begins[n][0], strlen(begins[n][0]))) return begins[n][1];
    return strchr(path + root_len + 1, '/') ? "other" : "store-dir";
}

static unsigned count(const char *key) {
    for (int n = 0; n < KEYS_MAX; n++) {
        if (!keys[n].key[0]) strcpy(keys[n].key, key);
        if (!strcmp(keys[n].key, key)) return ++keys[n].count;
    }
    escaped("so many kinds of points");
    return 0;
}

static int takes_space(const char *function) {
    const char *names[] = {"write", "write-zeros", "pwrite", "writev", "pwritev", "fwrite",
                           "create", "mkdir", "fallocate", "link", "rename"};
    for (size_t n = 0; n < sizeof names / sizeof *names; n++)
        if (!strcmp(function, names[n])) return 1;
    return 0;
}

static void leave_mark(void) {
    char name[16] = "";
    pthread_getname_np(pthread_self(), name, sizeof name);
    int fd = REAL(open)(mark, O_WRONLY | O_CREAT | O_CLOEXEC, 0644);
    REAL(write)(fd, name, strlen(name));
    close(fd);
}

// Counts and traces a call, and returns its action. Unless that is PASS, the caller holds the lock
// until it calls `leave`.
static int enter(const char *function, const char *path) {
    if (!below(path)) return PASS;
    pthread_mutex_lock(&lock);
    char key[64], line[80];
    snprintf(key, sizeof key, "%s:%s", function, kind_of(path));
    snprintf(line, sizeof line, "%s:%u", key, count(key));
    if (trace_fd >= 0) {
        strcat(key, "\n");
        REAL(write)(trace_fd, key, strlen(key));
    }
    if (fault == FULL && hit && takes_space(function)) return ENOSPC;
    if (!at || strcmp(at, line)) return GO;
    hit = 1;
    if (mark) leave_mark();
    switch (fault) {
        case EIO_ONCE: return EIO;
        case ENOSPC_ONCE: case FULL: return ENOSPC;
        case DIE: _exit(DIED);
        case SHORT: return SHORT_WRITE;
        default: return GO;
    }
}

static void leave(int action) {
    if (action == PASS) return;
    int kept = errno;
    pthread_mutex_unlock(&lock);
    errno = kept;
}

#include "durable.c"

// ---- The calls.

#define FAIL(action, failed) \
    if ((action) > 0) { leave(action); errno = (action); return failed; }

// Returns how much of a write reaches the file: half before ENOSPC or a death within the call,
// nothing before another error, and otherwise all.
static size_t taken(int action, size_t len) {
    if (action == ENOSPC || action == SHORT_WRITE) return len / 2;
    return action > 0 ? 0 : len;
}

// The body of a function that writes `len` bytes, or parts of a vector. `call` must use the length
// `len_`, which a fault may have shortened.
#define WRITE(function, path, len, call) \
    int action = enter(function, path); \
    size_t len_ = taken(action, len); \
    ssize_t done = len_ || !(len) ? (ssize_t)(call) : 0; \
    if (action == SHORT_WRITE) _exit(DIED); \
    FAIL(action, -1) \
    leave(action); \
    return done;
#define PATH_OF(fd) path_of(fd, (char[PATH_LEN]){0})

// The zeros that lengthen a WAL have points of their own, because the store outlives their failure.
// RocksDB opens no WAL with O_APPEND for its records.
ssize_t write(int fd, const void *data, size_t len) {
    const char *path = PATH_OF(fd);
    int has_zeros = ends_with(path, ".log") && (fcntl(fd, F_GETFL) & O_APPEND);
    WRITE(has_zeros ? "write-zeros" : "write", path, len, REAL(write)(fd, data, len_))
}
ssize_t pwrite(int fd, const void *data, size_t len, off_t place) {
    WRITE("pwrite", PATH_OF(fd), len, REAL(pwrite)(fd, data, len_, place))
}
ssize_t pwrite64(int fd, const void *data, size_t len, off64_t place) {
    WRITE("pwrite", PATH_OF(fd), len, REAL(pwrite64)(fd, data, len_, place))
}
ssize_t writev(int fd, const struct iovec *parts, int n) {
    WRITE("writev", PATH_OF(fd), n, REAL(writev)(fd, parts, len_))
}
ssize_t pwritev(int fd, const struct iovec *parts, int n, off_t place) {
    WRITE("pwritev", PATH_OF(fd), n, REAL(pwritev)(fd, parts, len_, place))
}
ssize_t pwritev64(int fd, const struct iovec *parts, int n, off64_t place) {
    WRITE("pwritev", PATH_OF(fd), n, REAL(pwritev64)(fd, parts, len_, place))
}
ssize_t pwritev2(int fd, const struct iovec *parts, int n, off_t place, int flags) {
    WRITE("pwritev", PATH_OF(fd), n, REAL(pwritev2)(fd, parts, len_, place, flags))
}
ssize_t pwritev64v2(int fd, const struct iovec *parts, int n, off64_t place, int flags) {
    WRITE("pwritev", PATH_OF(fd), n, REAL(pwritev64v2)(fd, parts, len_, place, flags))
}

// The shim's `fopen` turns buffering off, so the data reaches the file within this call.
size_t fwrite(const void *data, size_t size, size_t n, FILE *file) {
    int action = enter("fwrite", PATH_OF(fileno(file)));
    size_t whole = taken(action, n);
    size_t done = whole ? REAL(fwrite)(data, size, whole, file) : 0;
    if (action == SHORT_WRITE) _exit(DIED);
    FAIL(action, done)
    leave(action);
    return done;
}

int fprintf(FILE *file, const char *format, ...) {
    if (below(PATH_OF(fileno(file)))) escaped("fprintf");
    va_list values;
    va_start(values, format);
    int done = vfprintf(file, format, values);
    va_end(values);
    return done;
}

static void delay_sync(const char *path) {
    const char *delay_ms = getenv("IO_SHIM_WAL_SYNC_MS");
    if (delay_ms && below(path) && strstr(path, ".log")) poll(NULL, 0, atoi(delay_ms));
}

#define SYNC(name) \
    int name(int fd) { \
        delay_sync(PATH_OF(fd)); \
        int action = enter(#name, PATH_OF(fd)); \
        if (action == SHORT_WRITE) _exit(DIED); \
        if (action > 0) dropped(fd); \
        FAIL(action, -1) \
        int done = REAL(name)(fd); \
        if (!done && action == GO) synced(fd); \
        leave(action); \
        return done; \
    }
SYNC(fsync)
SYNC(fdatasync)

#define CALL(function, path, type, call) \
    int action = enter(function, path); \
    if (action == SHORT_WRITE) _exit(DIED); \
    FAIL(action, (type)-1) \
    type done = (call); \
    leave(action); \
    return done;

// Records nothing as durable, because this call syncs neither a file's length nor the disk's cache.
int sync_file_range(int fd, off64_t from, off64_t len, unsigned flags) {
    CALL("sync_file_range", PATH_OF(fd), int, REAL(sync_file_range)(fd, from, len, flags))
}
int ftruncate(int fd, off_t len) {
    CALL("ftruncate", PATH_OF(fd), int, REAL(ftruncate)(fd, len))
}
int ftruncate64(int fd, off64_t len) {
    CALL("ftruncate", PATH_OF(fd), int, REAL(ftruncate64)(fd, len))
}
int fallocate(int fd, int mode, off_t from, off_t len) {
    CALL("fallocate", PATH_OF(fd), int, REAL(fallocate)(fd, mode, from, len))
}
int fallocate64(int fd, int mode, off64_t from, off64_t len) {
    CALL("fallocate", PATH_OF(fd), int, REAL(fallocate64)(fd, mode, from, len))
}

// From one file to another within the kernel: Rust's `fs::copy`.
ssize_t copy_file_range(int in, off64_t *from, int out, off64_t *to, size_t len, unsigned flags) {
    WRITE("write", PATH_OF(out), len, REAL(copy_file_range)(in, from, out, to, len_, flags))
}
ssize_t sendfile64(int out, int in, off64_t *from, size_t len) {
    WRITE("write", PATH_OF(out), len, REAL(sendfile64)(out, in, from, len_))
}
ssize_t splice(int in, off64_t *from, int out, off64_t *to, size_t len, unsigned flags) {
    WRITE("write", PATH_OF(out), len, REAL(splice)(in, from, out, to, len_, flags))
}

// These two functions return the error number instead of -1.
int posix_fallocate(int fd, off_t from, off_t len) {
    int action = enter("fallocate", PATH_OF(fd));
    FAIL(action, action)
    int done = REAL(posix_fallocate)(fd, from, len);
    leave(action);
    return done;
}
int posix_fallocate64(int fd, off64_t from, off64_t len) { return posix_fallocate(fd, from, len); }

// The new name determines the kind of file for a rename or a link, and the old one for a deletion.
#define PATH_AT(dir, path) path_at(dir, path, (char[PATH_LEN]){0})
int rename(const char *from, const char *to) {
    CALL("rename", PATH_AT(AT_FDCWD, to), int, REAL(rename)(from, to))
}
int renameat(int from_dir, const char *from, int dir, const char *to) {
    CALL("rename", PATH_AT(dir, to), int, REAL(renameat)(from_dir, from, dir, to))
}
int renameat2(int from_dir, const char *from, int dir, const char *to, unsigned flags) {
    CALL("rename", PATH_AT(dir, to), int, REAL(renameat2)(from_dir, from, dir, to, flags))
}
int link(const char *from, const char *to) {
    CALL("link", PATH_AT(AT_FDCWD, to), int, REAL(link)(from, to))
}
int linkat(int from_dir, const char *from, int dir, const char *to, int flags) {
    CALL("link", PATH_AT(dir, to), int, REAL(linkat)(from_dir, from, dir, to, flags))
}
int unlink(const char *path) {
    CALL("unlink", PATH_AT(AT_FDCWD, path), int, REAL(unlink)(path))
}
int unlinkat(int dir, const char *path, int flags) {
    CALL("unlink", PATH_AT(dir, path), int, REAL(unlinkat)(dir, path, flags))
}
int remove(const char *path) {
    CALL("unlink", PATH_AT(AT_FDCWD, path), int, REAL(remove)(path))
}
int rmdir(const char *path) {
    CALL("unlink", PATH_AT(AT_FDCWD, path), int, REAL(rmdir)(path))
}
int mkdir(const char *path, mode_t mode) {
    int action = enter("mkdir", PATH_AT(AT_FDCWD, path));
    if (action == SHORT_WRITE) _exit(DIED);
    FAIL(action, -1)
    int done = REAL(mkdir)(path, mode);
    if (!done && action == GO) created(path);
    leave(action);
    return done;
}

// All ways to open a file.
static int open_at(int dir, const char *path, int flags, mode_t mode) {
    char buffer[PATH_LEN] = {0};
    const char *whole = path_at(dir, path, buffer);
    int is_new = (flags & O_CREAT) && below(whole) && access(whole, F_OK);
    const char *function = is_new ? "create" : (flags & O_ACCMODE) ? "open" : "open-to-read";
    int action = enter(function, whole);
    if (action == SHORT_WRITE) _exit(DIED);
    FAIL(action, -1)
    int fd = REAL(openat)(dir, path, flags, mode);
    if (fd >= 0 && is_new && action == GO) created(whole);
    leave(action);
    return fd;
}

static mode_t mode_in(int flags, va_list values) {
    return flags & (O_CREAT | __O_TMPFILE) ? va_arg(values, mode_t) : 0;
}
#define OPEN(name, dir, ...) \
    int name(__VA_ARGS__, int flags, ...) { \
        va_list values; \
        va_start(values, flags); \
        mode_t mode = mode_in(flags, values); \
        va_end(values); \
        return open_at(dir, path, flags, mode); \
    }
OPEN(open, AT_FDCWD, const char *path)
OPEN(open64, AT_FDCWD, const char *path)
OPEN(openat, dir, int dir, const char *path)
OPEN(openat64, dir, int dir, const char *path)
int creat(const char *path, mode_t mode) {
    return open_at(AT_FDCWD, path, O_WRONLY | O_CREAT | O_TRUNC, mode);
}
int creat64(const char *path, mode_t mode) { return creat(path, mode); }

static FILE *without_buffer(FILE *file, int action) {
    if (file && action != PASS) setvbuf(file, NULL, _IONBF, 0);
    return file;
}
#define FOPEN(name) \
    FILE *name(const char *path, const char *how) { \
        char buffer[PATH_LEN] = {0}; \
        const char *whole = path_at(AT_FDCWD, path, buffer); \
        int is_new = *how != 'r' && below(whole) && access(whole, F_OK); \
        int action = enter(is_new ? "create" : *how == 'r' ? "open-to-read" : "open", whole); \
        if (action == SHORT_WRITE) _exit(DIED); \
        FAIL(action, NULL) \
        FILE *file = REAL(name)(path, how); \
        if (file && is_new && action == GO) created(whole); \
        leave(action); \
        return *how == 'r' ? file : without_buffer(file, action); \
    }
FOPEN(fopen)
FOPEN(fopen64)
FILE *fdopen(int fd, const char *how) {
    FILE *file = REAL(fdopen)(fd, how);
    return *how != 'r' && below(PATH_OF(fd)) ? without_buffer(file, GO) : file;
}

// Ends the process at a writable shared mapping, because writes to it would bypass the shim.
static void check_mapping(int protection, int flags, int fd) {
    if (root_len && fd >= 0 && (protection & PROT_WRITE) && (flags & MAP_SHARED) &&
        below(PATH_OF(fd)))
        escaped("a shared mapping that can be written");
}
void *mmap(void *address, size_t len, int protection, int flags, int fd, off_t from) {
    check_mapping(protection, flags, fd);
    CALL("mmap", fd < 0 ? "" : PATH_OF(fd), void *,
         REAL(mmap)(address, len, protection, flags, fd, from))
}
void *mmap64(void *address, size_t len, int protection, int flags, int fd, off64_t from) {
    return mmap(address, len, protection, flags, fd, from);
}

// Reports ext4 for the root, which is usually in memory. The store would lengthen no WAL there.
int statfs64(const char *path, struct statfs64 *system) {
    int done = REAL(statfs64)(path, system);
    if (!done && below(path)) system->f_type = EXT4_SUPER_MAGIC;
    return done;
}

// Limits sleeps to 1 ms, because RocksDB sleeps for a second after each failure in the background.
int usleep(useconds_t micros) {
    return REAL(usleep)(root_len && micros > 1000 ? 1000 : micros);
}

// Ends the process at file I/O through `syscall`, which would bypass the functions above.
long syscall(long number, ...) {
    long v[6];
    va_list values;
    va_start(values, number);
    for (int n = 0; n < 6; n++) v[n] = va_arg(values, long);
    va_end(values);
    const long files[] = {
        SYS_write, SYS_pwrite64, SYS_writev, SYS_pwritev, SYS_pwritev2, SYS_fsync, SYS_fdatasync,
        SYS_sync_file_range, SYS_renameat, SYS_renameat2, SYS_linkat, SYS_unlinkat, SYS_ftruncate,
        SYS_truncate, SYS_fallocate, SYS_openat, SYS_openat2, SYS_mkdirat, SYS_sendfile,
        SYS_splice, SYS_copy_file_range, SYS_io_submit, SYS_io_uring_setup,
    };
    for (size_t n = 0; root_len && n < sizeof files / sizeof *files; n++)
        if (number == files[n]) escaped("I/O by the system call's number");
    return REAL(syscall)(number, v[0], v[1], v[2], v[3], v[4], v[5]);
}
