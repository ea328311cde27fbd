// Usage: slow_sync MICROSECONDS COMMAND...
//        slow_sync /CONTROL_FILE COMMAND...
//
// Runs COMMAND in this process, and delays each of its system calls that syncs data to disk. A
// seccomp filter hands these calls to a child process, so the delay also applies to static programs.
// Concurrent calls wait independently. Synchronous writes that a filter cannot recognize are made
// impossible: O_SYNC, O_DSYNC, openat2 and asynchronous I/O fail with ENOSYS. Needs Linux 5.19.
// A control file holds a `struct control`. A change of its delay also applies to the waiting calls.
#define _GNU_SOURCE
#include <err.h>
#include <errno.h>
#include <fcntl.h>
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <pthread.h>
#include <signal.h>
#include <stddef.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/ioctl.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

#define CONCURRENT_SYNCS 32
#define POLL_US 50000
#define DELAY SECCOMP_RET_USER_NOTIF
#define REFUSE (SECCOMP_RET_ERRNO | ENOSYS)
#define LOAD(field) BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, field))
#define RETURN(action) BPF_STMT(BPF_RET | BPF_K, action)
#define ON_CALL(call, action) BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, call, 0, 1), RETURN(action)
// This loads the first half of the argument, which has the flags on a little-endian machine.
#define ON_FLAGS(call, argument, flags, action)                            \
    BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, call, 0, 4), LOAD(args[argument]), \
    BPF_JUMP(BPF_JMP | BPF_JSET | BPF_K, flags, 0, 1), RETURN(action), RETURN(SECCOMP_RET_ALLOW)

static struct sock_filter rules[] = {
    LOAD(nr),
    ON_CALL(SYS_fsync, DELAY),
    ON_CALL(SYS_fdatasync, DELAY),
    ON_CALL(SYS_msync, DELAY),
    ON_CALL(SYS_sync, DELAY),
    ON_CALL(SYS_syncfs, DELAY),
    ON_CALL(SYS_sync_file_range, DELAY),
    ON_FLAGS(SYS_pwritev2, 5, RWF_DSYNC | RWF_SYNC, DELAY),
    ON_FLAGS(SYS_openat, 2, O_DSYNC, REFUSE),  // O_SYNC includes this bit
#ifdef SYS_open
    ON_FLAGS(SYS_open, 1, O_DSYNC, REFUSE),
#endif
    ON_CALL(SYS_openat2, REFUSE),
    ON_CALL(SYS_io_setup, REFUSE),
    ON_CALL(SYS_io_uring_setup, REFUSE),
    RETURN(SECCOMP_RET_ALLOW),
};

static int listener;
static struct control {
    _Atomic int64_t delay_us, delayed_calls;
} fixed, *control = &fixed;

static int64_t now_us(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec * INT64_C(1000000) + now.tv_nsec / 1000;
}

static void wait_for_delay(void) {
    if (control->delay_us) control->delayed_calls++;
    for (int64_t start_us = now_us(), left_us; (left_us = start_us + control->delay_us - now_us()) > 0;) {
        usleep(left_us < POLL_US ? left_us : POLL_US);
    }
}

static void map_control(const char *path) {
    int file = open(path, O_RDWR | O_CLOEXEC);
    if (file < 0) err(1, "cannot open %s", path);
    control = mmap(NULL, sizeof *control, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    if (control == MAP_FAILED) err(1, "cannot map %s", path);
}

// ENOENT means that the caller was interrupted or killed meanwhile.
static void *delay_calls(void *unused) {
    for (;;) {
        struct seccomp_notif call = {0};
        if (ioctl(listener, SECCOMP_IOCTL_NOTIF_RECV, &call) < 0) {
            if (errno == ENOENT || errno == EINTR) continue;
            err(1, "cannot receive a system call");
        }
        wait_for_delay();
        struct seccomp_notif_resp response = {.id = call.id, .flags = SECCOMP_USER_NOTIF_FLAG_CONTINUE};
        if (ioctl(listener, SECCOMP_IOCTL_NOTIF_SEND, &response) < 0 && errno != ENOENT) {
            err(1, "cannot continue a system call");
        }
    }
    return unused;
}

static void serve_until_exit_of(pid_t parent) {
    if (prctl(PR_SET_PDEATHSIG, SIGKILL) < 0) err(1, "cannot watch the parent process");
    if (getppid() != parent) exit(0);
    for (int count = 1; count < CONCURRENT_SYNCS; count++) {
        pthread_t thread;
        if ((errno = pthread_create(&thread, NULL, delay_calls, NULL))) err(1, "cannot start a thread");
    }
    delay_calls(NULL);
}

int main(int argc, char **argv) {
    if (argc < 3) errx(2, "usage: slow_sync MICROSECONDS|/CONTROL_FILE COMMAND...");
    if (argv[1][0] == '/') map_control(argv[1]);
    else fixed.delay_us = atoll(argv[1]);
    struct sock_fprog filter = {sizeof rules / sizeof *rules, rules};
    // Without WAIT_KILLABLE_RECV, the signals of Go's scheduler would restart the delay.
    int flags = SECCOMP_FILTER_FLAG_NEW_LISTENER | SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV | SECCOMP_FILTER_FLAG_SPEC_ALLOW;
    if (prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) < 0 ||
        (listener = syscall(SYS_seccomp, SECCOMP_SET_MODE_FILTER, flags, &filter)) < 0) {
        err(1, "cannot install a seccomp filter, which needs Linux 5.19");
    }
    pid_t parent = getpid(), child = fork();
    if (child < 0) err(1, "cannot fork");
    if (child == 0) serve_until_exit_of(parent);
    execvp(argv[2], argv + 2);
    err(1, "cannot run %s", argv[2]);
}
