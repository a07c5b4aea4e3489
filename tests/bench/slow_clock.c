/* A library for LD_PRELOAD that makes a small machine look like a large one (see emulation.py).
 *
 * It slows the clock of every process that loads it by a common factor, so the CPU seems that many times faster. It
 * also adds a delay to each fsync and read, and shows a process $EMULATED_CORES cores. The file $EMULATED_CLOCK holds
 * a `struct control`, which the driver changes while the processes run. Go bypasses libc, so this cannot slow etcd.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <linux/futex.h>
#include <poll.h>
#include <pthread.h>
#include <sched.h>
#include <stdarg.h>
#include <stdlib.h>
#include <sys/epoll.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <sys/time.h>
#include <time.h>
#include <unistd.h>

/* Declares `real`, the function that this library overrides. */
#define REAL(name)                  \
    static __typeof__(name) *real; \
    if (!real) real = dlsym(RTLD_NEXT, #name)

#define SECOND 1000000000L
#define CONTROL_BYTES 4096

/* A time in which the clock has one speed. Its start is given in nanoseconds of both clocks. */
struct period {
    long real_start, slow_start, factor;
};

struct control {
    /* The distance from the monotonic clock to the wall clock, in nanoseconds. */
    long wall_offset;
    long sync_us, read_us;
    long period_count;
    struct period periods[];
};

static const volatile struct control *control;

__attribute__((constructor)) static void map_control(void) {
    const char *path = getenv("EMULATED_CLOCK");
    int file = path ? open(path, O_RDONLY | O_CLOEXEC) : -1;
    void *mapped = file < 0 ? MAP_FAILED : mmap(0, CONTROL_BYTES, PROT_READ, MAP_SHARED, file, 0);
    if (mapped == MAP_FAILED) abort();
    control = mapped;
}

static long factor(void) { return control->periods[control->period_count - 1].factor; }

static __int128 to_nanos(const struct timespec *time) { return (__int128)time->tv_sec * SECOND + time->tv_nsec; }

/* Saturates at both ends, because callers wait for times in the past, and forever. */
static struct timespec from_nanos(__int128 nanos) {
    if (nanos < 0) return (struct timespec){0, 0};
    if (nanos >> 62) return (struct timespec){1L << 32, 0};
    return (struct timespec){nanos / SECOND, nanos % SECOND};
}

static int read_real_clock(clockid_t clock, struct timespec *time) {
    REAL(clock_gettime);
    return real(clock, time);
}

int clock_gettime(clockid_t clock, struct timespec *time) {
    int is_cpu_time = clock < 0 || clock == CLOCK_PROCESS_CPUTIME_ID || clock == CLOCK_THREAD_CPUTIME_ID;
    if (!control || is_cpu_time) return read_real_clock(clock, time);
    read_real_clock(CLOCK_MONOTONIC, time);
    long now = to_nanos(time);
    /* The driver announces a period before it begins. */
    const volatile struct period *period = &control->periods[control->period_count - 1];
    while (now < period->real_start) period--;
    long slow = period->slow_start + (now - period->real_start) / period->factor;
    if (clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE) slow += control->wall_offset;
    *time = from_nanos(slow);
    return 0;
}

int gettimeofday(struct timeval *time, void *zone) {
    (void)zone;
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    *time = (struct timeval){now.tv_sec, now.tv_nsec / 1000};
    return 0;
}

/* Waits: each converts its timeout from the slow clock to the real one. */

static struct timespec real_duration(const struct timespec *slow) { return from_nanos(to_nanos(slow) * factor()); }

static struct timespec real_deadline(clockid_t clock, const struct timespec *slow) {
    struct timespec slow_now, real_now;
    clock_gettime(clock, &slow_now);
    read_real_clock(clock, &real_now);
    return from_nanos(to_nanos(&real_now) + (to_nanos(slow) - to_nanos(&slow_now)) * factor());
}

static int real_millis(int slow) {
    if (slow <= 0) return slow;
    long millis = slow * factor();
    return millis > 1 << 30 ? 1 << 30 : millis;
}

int epoll_wait(int file, struct epoll_event *events, int count, int millis) {
    REAL(epoll_wait);
    return real(file, events, count, real_millis(millis));
}

int poll(struct pollfd *files, nfds_t count, int millis) {
    REAL(poll);
    return real(files, count, real_millis(millis));
}

int nanosleep(const struct timespec *duration, struct timespec *rest) {
    REAL(nanosleep);
    (void)rest;
    struct timespec wait = real_duration(duration);
    return real(&wait, 0);
}

int clock_nanosleep(clockid_t clock, int flags, const struct timespec *time, struct timespec *rest) {
    REAL(clock_nanosleep);
    (void)rest;
    struct timespec wait = flags & TIMER_ABSTIME ? real_deadline(clock, time) : real_duration(time);
    return real(clock, flags, &wait, 0);
}

int pthread_cond_timedwait(pthread_cond_t *condition, pthread_mutex_t *mutex, const struct timespec *deadline) {
    REAL(pthread_cond_timedwait);
    struct timespec until = real_deadline(CLOCK_REALTIME, deadline);
    return real(condition, mutex, &until);
}

/* Rust's standard library and parking_lot wait on futexes directly. */
long syscall(long number, ...) {
    REAL(syscall);
    long arguments[6];
    va_list list;
    va_start(list, number);
    for (int index = 0; index < 6; index++) arguments[index] = va_arg(list, long);
    va_end(list);

    int command = arguments[1] & FUTEX_CMD_MASK;
    const struct timespec *timeout = (const struct timespec *)arguments[3];
    struct timespec wait;
    if (number == SYS_futex && timeout && (command == FUTEX_WAIT || command == FUTEX_WAIT_BITSET)) {
        clockid_t clock = arguments[1] & FUTEX_CLOCK_REALTIME ? CLOCK_REALTIME : CLOCK_MONOTONIC;
        wait = command == FUTEX_WAIT ? real_duration(timeout) : real_deadline(clock, timeout);
        arguments[3] = (long)&wait;
    }
    return real(number, arguments[0], arguments[1], arguments[2], arguments[3], arguments[4], arguments[5]);
}

/* The disk: it serves any number of operations at once, each after a fixed delay. */

static void delay(long micros) {
    struct timespec duration = from_nanos(micros * 1000);
    if (micros) nanosleep(&duration, 0);
}

int fsync(int file) {
    REAL(fsync);
    delay(control->sync_us);
    return real(file);
}

int fdatasync(int file) {
    REAL(fdatasync);
    delay(control->sync_us);
    return real(file);
}

ssize_t pread(int file, void *data, size_t size, off_t offset) {
    REAL(pread);
    delay(control->read_us);
    return real(file, data, size, offset);
}

ssize_t pread64(int file, void *data, size_t size, off64_t offset) {
    REAL(pread64);
    delay(control->read_us);
    return real(file, data, size, offset);
}

int sched_getaffinity(pid_t process, size_t size, cpu_set_t *set) {
    REAL(sched_getaffinity);
    const char *cores = getenv("EMULATED_CORES");
    if (!cores) return real(process, size, set);
    CPU_ZERO_S(size, set);
    for (int core = 0; core < atoi(cores); core++) CPU_SET_S(core, size, set);
    return 0;
}
