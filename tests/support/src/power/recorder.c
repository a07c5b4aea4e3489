// Appends every change below the directory DISK_ROOT to the file DISK_TRACE; see trace.rs.
// One lock covers each operation and its record, so the trace has the order of the real changes.
#define _GNU_SOURCE
#include <fcntl.h>
#include <limits.h>
#include <pthread.h>
#include <signal.h>
#include <stdarg.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <unistd.h>

enum { CREATE, MKDIR, LINK, RENAME, REMOVE, WRITE, RESIZE, SYNC_BEGIN, SYNC_END };

static pthread_mutex_t mutex = PTHREAD_MUTEX_INITIALIZER;
static const char *root, *hold;
static int trace;
static long syncs_until_kill;
// Stores to a shared mapping make no call, so the last such file is compared at every record.
static struct { int file; char path[PATH_MAX], bytes[512]; } mapped = {-1};

__attribute__((constructor)) static void init(void) {
    const char *kill_at = getenv("DISK_KILL_AT_SYNC");
    syncs_until_kill = kill_at ? atol(kill_at) : -1;
    hold = getenv("DISK_HOLD");
    trace = syscall(SYS_openat, AT_FDCWD, getenv("DISK_TRACE"), O_WRONLY | O_APPEND | O_CLOEXEC);
    if (trace < 0) abort();
    root = getenv("DISK_ROOT");
}

static void append(uint64_t kind, const char *path, uint64_t number, const void *data, size_t size) {
    const char *relative = path + strlen(root);
    uint64_t header[] = {kind, number, strlen(relative), size};
    struct iovec parts[] = {{header, sizeof header}, {(void *)relative, header[2]}, {(void *)data, size}};
    if (syscall(SYS_writev, trace, parts, 3) != (long)(sizeof header + header[2] + size)) abort();
}

static void record(uint64_t kind, const char *path, uint64_t number, const void *data, size_t size) {
    char bytes[sizeof mapped.bytes];
    ssize_t length = mapped.file < 0 ? 0 : pread(mapped.file, bytes, sizeof bytes, 0);
    if (length > 0 && memcmp(bytes, mapped.bytes, length)) {
        append(WRITE, mapped.path, 0, memcpy(mapped.bytes, bytes, length), length);
    }
    append(kind, path, number, data, size);
}

// Resolves `name` in the directory `file`, or `file` itself if `name` is empty. Returns whether the
// result is below the root.
static int resolve(int file, const char *name, char *path) {
    char link[32] = "/proc/self/cwd";
    if (file != AT_FDCWD) snprintf(link, sizeof link, "/proc/self/fd/%d", file);
    ssize_t length = *name == '/' ? 0 : readlink(link, path, PATH_MAX - 1);
    if (!root || length < 0) return 0;
    snprintf(path + length, PATH_MAX - length, "%s%s", length && *name ? "/" : "", name);
    size_t prefix = strlen(root);
    return !strncmp(path, root, prefix) && (path[prefix] == '/' || !path[prefix]);
}

// Takes the lock and returns true if the operation is to be recorded.
static int begin(int file, const char *name, char *path) {
    struct stat about;
    if (!*name && (fstat(file, &about) || !(S_ISREG(about.st_mode) || S_ISDIR(about.st_mode)))) return 0;
    pthread_mutex_lock(&mutex);
    if (resolve(file, name, path)) return 1;
    pthread_mutex_unlock(&mutex);
    return 0;
}

// Records a successful operation and releases the lock.
static long end(long result, int kind, const char *path, uint64_t number, const void *data, size_t size) {
    if (result >= 0) record(kind, path, number, data, size);
    pthread_mutex_unlock(&mutex);
    return result;
}

static int open_in(int dir, const char *name, int flags, va_list rest) {
    char path[PATH_MAX];
    int mode = va_arg(rest, int);
    if (!(flags & (O_CREAT | O_TRUNC)) || !begin(dir, name, path)) return syscall(SYS_openat, dir, name, flags, mode);
    int is_new = access(path, F_OK) != 0;
    int file = syscall(SYS_openat, dir, name, flags, mode);
    if (is_new || flags & O_TRUNC) return end(file, is_new ? CREATE : RESIZE, path, 0, "", 0);
    pthread_mutex_unlock(&mutex);
    return file;
}

int open(const char *name, int flags, ...) {
    va_list rest;
    va_start(rest, flags);
    int file = open_in(AT_FDCWD, name, flags, rest);
    va_end(rest);
    return file;
}

int openat(int dir, const char *name, int flags, ...) {
    va_list rest;
    va_start(rest, flags);
    int file = open_in(dir, name, flags, rest);
    va_end(rest);
    return file;
}

ssize_t write(int file, const void *data, size_t size) {
    char path[PATH_MAX];
    if (!begin(file, "", path)) return syscall(SYS_write, file, data, size);
    ssize_t written = syscall(SYS_write, file, data, size);
    return end(written, WRITE, path, lseek(file, 0, SEEK_CUR) - written, data, written);
}

ssize_t pwrite(int file, const void *data, size_t size, off_t offset) {
    char path[PATH_MAX];
    int is_recorded = begin(file, "", path);
    ssize_t written = syscall(SYS_pwrite64, file, data, size, offset);
    return is_recorded ? end(written, WRITE, path, offset, data, written) : written;
}

int ftruncate(int file, off_t length) {
    char path[PATH_MAX];
    int is_recorded = begin(file, "", path), result = syscall(SYS_ftruncate, file, length);
    return is_recorded ? end(result, RESIZE, path, length, "", 0) : result;
}

int mkdir(const char *name, mode_t mode) {
    char path[PATH_MAX];
    int is_recorded = begin(AT_FDCWD, name, path), result = syscall(SYS_mkdirat, AT_FDCWD, name, mode);
    return is_recorded ? end(result, MKDIR, path, 0, "", 0) : result;
}

int unlinkat(int dir, const char *name, int flags) {
    char path[PATH_MAX];
    int is_recorded = begin(dir, name, path), result = syscall(SYS_unlinkat, dir, name, flags);
    return is_recorded ? end(result, REMOVE, path, 0, "", 0) : result;
}

int unlink(const char *name) { return unlinkat(AT_FDCWD, name, 0); }
int rmdir(const char *name) { return unlinkat(AT_FDCWD, name, AT_REMOVEDIR); }

static int add_name(int kind, long call, int from_dir, const char *from, int dir, const char *name, int flags) {
    char path[PATH_MAX], source[PATH_MAX];
    if (!begin(dir, name, path)) return syscall(call, from_dir, from, dir, name, flags);
    if (!resolve(from_dir, from, source)) abort();
    const char *relative = source + strlen(root);
    return end(syscall(call, from_dir, from, dir, name, flags), kind, path, 0, relative, strlen(relative));
}

int linkat(int from_dir, const char *from, int dir, const char *name, int flags) {
    return add_name(LINK, SYS_linkat, from_dir, from, dir, name, flags);
}

int link(const char *from, const char *name) { return linkat(AT_FDCWD, from, AT_FDCWD, name, 0); }

int rename(const char *from, const char *name) {
    return add_name(RENAME, SYS_renameat2, AT_FDCWD, from, AT_FDCWD, name, 0);
}

void *mmap(void *address, size_t size, int protection, int flags, int file, off_t offset) {
    char path[PATH_MAX];
    if (file >= 0 && flags & MAP_SHARED && protection & PROT_WRITE && begin(file, "", path)) {
        if (size > sizeof mapped.bytes) abort();
        if (mapped.file >= 0) close(mapped.file);
        mapped.file = fcntl(file, F_DUPFD_CLOEXEC, 0);
        strcpy(mapped.path, path);
        pthread_mutex_unlock(&mutex);
    }
    return (void *)syscall(SYS_mmap, address, size, protection, flags, file, offset);
}

static int sync_file(long call, int file) {
    char path[PATH_MAX];
    long thread = syscall(SYS_gettid);
    if (!begin(file, "", path)) return syscall(call, file);
    // The lock is kept, so no change is missing from the trace.
    if (--syncs_until_kill == 0) kill(getpid(), SIGKILL);
    end(0, SYNC_BEGIN, path, thread, "", 0);
    // Even on the fastest disk, other threads get to write during an fsync.
    do usleep(300); while (access(hold, F_OK) == 0);
    int result = syscall(call, file);
    pthread_mutex_lock(&mutex);
    return end(result, SYNC_END, path, thread, "", 0);
}

int fsync(int file) { return sync_file(SYS_fsync, file); }
int fdatasync(int file) { return sync_file(SYS_fdatasync, file); }

int open64(const char *, int, ...) __attribute__((alias("open")));
int openat64(int, const char *, int, ...) __attribute__((alias("openat")));
ssize_t pwrite64(int, const void *, size_t, off_t) __attribute__((alias("pwrite")));
int ftruncate64(int, off_t) __attribute__((alias("ftruncate")));
void *mmap64(void *, size_t, int, int, int, off_t) __attribute__((alias("mmap")));
