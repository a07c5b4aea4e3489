/*
 * Runs a program on a simulated slow disk: slow-sync [--rate] FILE PROGRAM [ARGUMENT...]
 *
 * Every fsync and fdatasync of the program and its descendants first waits for the milliseconds in
 * FILE, which may be replaced at any time. Concurrent syncs wait in parallel, as on a network disk.
 * The program keeps this process's pid.
 *
 * With --rate, FILE holds the disk's MiB per second instead (0: no limit). A sync waits for the bytes
 * that write and pwrite have passed to its file since the previous sync, and concurrent syncs share
 * the rate equally.
 *
 * Go programs such as etcd bypass the C library, so a preloaded library cannot delay them. Instead,
 * a seccomp filter suspends each sync until a helper process lets it continue. Needs Linux 5.19.
 */
#define _GNU_SOURCE
#include <err.h>
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <poll.h>
#include <signal.h>
#include <stdbool.h>
#include <stddef.h>
#include <stdio.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/prctl.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

/* Further syncs queue in the kernel until one of these continues. */
enum { MAX_DELAYED = 1024 };
/* If two files share a counter, one pays for the other's bytes, and the total stays correct. */
enum { FILE_COUNTERS = 65521 };

struct delayed_sync {
    __u64 id;
    /* The remaining time, if no other sync shares the disk. */
    double seconds;
};

static double now(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec + time.tv_nsec / 1e9;
}

/* Returns the number in a file; 0 if the file is missing or empty. */
static double read_number(const char *path) {
    double number = 0;
    FILE *file = fopen(path, "r");
    if (file) {
        if (fscanf(file, "%lf", &number) != 1) number = 0;
        fclose(file);
    }
    return number;
}

/* Counts a write, or returns the seconds that a sync takes at the rate in `path`. */
static double transfer_seconds(const struct seccomp_notif *request, const char *path) {
    static double unsynced[FILE_COUNTERS];
    char link[64];
    struct stat file;
    snprintf(link, sizeof link, "/proc/%u/fd/%d", request->pid, (int)request->data.args[0]);
    if (stat(link, &file) != 0 || !S_ISREG(file.st_mode)) return 0;
    double *bytes = &unsynced[file.st_ino % FILE_COUNTERS];
    if (request->data.nr == SYS_write || request->data.nr == SYS_pwrite64) {
        *bytes += request->data.args[2];
        return 0;
    }
    double rate = read_number(path) * (1 << 20), seconds = rate > 0 ? *bytes / rate : 0;
    *bytes = 0;
    return seconds;
}

/* Delays the syncs that arrive on `listener`, until all filtered processes have exited. */
static void delay_syncs(int listener, const char *path, bool is_rate) {
    static struct delayed_sync delayed[MAX_DELAYED];
    int count = 0;
    for (double since = now();;) {
        double wait = 60;
        for (int i = count - 1; i >= 0; i--) {
            if (delayed[i].seconds <= 0) {
                struct seccomp_notif_resp response = {.id = delayed[i].id, .flags = SECCOMP_USER_NOTIF_FLAG_CONTINUE};
                /* This fails if the caller was killed meanwhile. */
                ioctl(listener, SECCOMP_IOCTL_NOTIF_SEND, &response);
                delayed[i] = delayed[--count];
            } else if (delayed[i].seconds < wait) {
                wait = delayed[i].seconds;
            }
        }
        int shares = is_rate && count > 0 ? count : 1;
        wait *= shares;
        struct pollfd ready = {.fd = listener, .events = count < MAX_DELAYED ? POLLIN : 0};
        struct timespec timeout = {(time_t)wait, (long)((wait - (time_t)wait) * 1e9)};
        ppoll(&ready, 1, &timeout, NULL);
        double elapsed = now() - since;
        since += elapsed;
        for (int i = 0; i < count; i++) delayed[i].seconds -= elapsed / shares;
        if (ready.revents & POLLHUP) return;
        struct seccomp_notif request = {0};
        if ((ready.revents & POLLIN) && ioctl(listener, SECCOMP_IOCTL_NOTIF_RECV, &request) == 0) {
            double seconds = is_rate ? transfer_seconds(&request, path) : read_number(path) / 1e3;
            delayed[count++] = (struct delayed_sync){request.id, seconds};
        }
    }
}

/* Makes the syncs of this process, and optionally its writes, wait for a response on the returned descriptor. */
static int install_filter(bool with_writes) {
    struct sock_filter code[] = {
        BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, nr)),
        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_fsync, 5, 0),
        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_fdatasync, 4, 0),
        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_write, 2, 0),
        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_pwrite64, 1, 0),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ALLOW),
        BPF_STMT(BPF_RET | BPF_K, with_writes ? SECCOMP_RET_USER_NOTIF : SECCOMP_RET_ALLOW),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_USER_NOTIF),
    };
    struct sock_fprog program = {sizeof code / sizeof *code, code};
    /* With the second flag, a signal does not interrupt a delayed sync and restart its delay. */
    int flags = SECCOMP_FILTER_FLAG_NEW_LISTENER | SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV;
    if (prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) != 0) err(1, "prctl");
    int listener = (int)syscall(SYS_seccomp, SECCOMP_SET_MODE_FILTER, flags, &program);
    if (listener < 0) err(1, "cannot install a seccomp filter (Linux 5.19 or newer is needed)");
    return listener;
}

int main(int argc, char **argv) {
    bool is_rate = argc > 1 && strcmp(argv[1], "--rate") == 0;
    argc -= is_rate;
    argv += is_rate;
    if (argc < 3) errx(2, "usage: slow-sync [--rate] FILE PROGRAM [ARGUMENT...]");

    /* The helper must not be filtered itself, so it forks first and receives the listener. */
    int sockets[2], listener;
    if (socketpair(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0, sockets) != 0) err(1, "socketpair");
    char byte = 0;
    _Alignas(struct cmsghdr) char control[CMSG_SPACE(sizeof listener)] = {0};
    struct iovec data = {&byte, 1};
    struct msghdr message = {.msg_iov = &data, .msg_iovlen = 1, .msg_control = control, .msg_controllen = sizeof control};
    struct cmsghdr *header = CMSG_FIRSTHDR(&message);

    pid_t helper = fork();
    if (helper < 0) err(1, "fork");
    if (helper == 0) {
        close(sockets[0]);
        if (recvmsg(sockets[1], &message, 0) != 1) return 1;
        memcpy(&listener, CMSG_DATA(header), sizeof listener);
        /* Outlive the program's graceful shutdown, but do not keep its output open. */
        signal(SIGINT, SIG_IGN);
        signal(SIGTERM, SIG_IGN);
        close(STDOUT_FILENO);
        close(STDERR_FILENO);
        delay_syncs(listener, argv[1], is_rate);
        return 0;
    }

    listener = install_filter(is_rate);
    *header = (struct cmsghdr){.cmsg_len = CMSG_LEN(sizeof listener), .cmsg_level = SOL_SOCKET, .cmsg_type = SCM_RIGHTS};
    memcpy(CMSG_DATA(header), &listener, sizeof listener);
    if (sendmsg(sockets[0], &message, 0) != 1) err(1, "sendmsg");
    execvp(argv[2], argv + 2);
    err(127, "%s", argv[2]);
}
