/* Runs a program, and holds each of its calls of fsync and fdatasync for a while before it begins.
 *
 *     slow_disk DIAL PROGRAM [ARGUMENT...]
 *
 * It uses seccomp, because a preloaded library cannot intercept the system calls of Go. The program
 * keeps this process's id, which becomes the dial's reading. A child holds the calls, and ends with
 * the program. It needs Linux 5.19, but no privileges.
 */
#define _GNU_SOURCE
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <poll.h>
#include <signal.h>
#include <stddef.h>
#include <sys/ioctl.h>
#include <sys/syscall.h>

#include "dial.h"

#define HELD_MAX 1024 /* each thread has at most one call */

#ifndef SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV
#define SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV (1UL << 5)
#endif

/* Returns the descriptor that announces the calls. */
static int intercept_syncs(void) {
    struct sock_filter rules[] = {
        BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, nr)),
        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_fsync, 2, 0),
        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_fdatasync, 1, 0),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ALLOW),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_USER_NOTIF),
    };
    struct sock_fprog filter = {sizeof rules / sizeof *rules, rules};
    if (prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0)) fail("prctl");

    /* As with a real disk, a signal must not interrupt the call, which would restart its delay. */
    long flags = SECCOMP_FILTER_FLAG_NEW_LISTENER | SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV;
    long listener = syscall(SYS_seccomp, SECCOMP_SET_MODE_FILTER, flags, &filter);
    if (listener < 0) fail("seccomp, which needs Linux 5.19");
    return (int)listener;
}

static void hold_syncs(int listener, dial *shared) {
    static struct {
        uint64_t id;
        int64_t since_ns;
    } held[HELD_MAX];
    size_t first = 0, end = 0; /* a ring, in the order of the calls */

    for (;;) {
        int64_t wait_ns = first < end ? remaining_ns(shared, held[first % HELD_MAX].since_ns) : 0;
        if (first < end && !wait_ns) {
            struct seccomp_notif_resp response = {.id = held[first++ % HELD_MAX].id,
                                                  .flags = SECCOMP_USER_NOTIF_FLAG_CONTINUE};
            ioctl(listener, SECCOMP_IOCTL_NOTIF_SEND, &response); /* fails if the caller is dead */
            continue;
        }

        struct pollfd watched = {listener, end - first < HELD_MAX ? POLLIN : 0, 0};
        struct timespec timeout = {0, wait_ns};
        ppoll(&watched, 1, first < end ? &timeout : NULL, NULL);
        struct seccomp_notif call = {0};
        if (watched.revents & POLLIN && !ioctl(listener, SECCOMP_IOCTL_NOTIF_RECV, &call)) {
            held[end % HELD_MAX].id = call.id;
            held[end++ % HELD_MAX].since_ns = now_ns();
        }
    }
}

int main(int count, char **values) {
    if (count < 3) return fputs("usage: slow_disk DIAL PROGRAM [ARGUMENT...]\n", stderr), 2;
    dial *shared = open_dial(values[1]);
    pid_t program = getpid();
    shared->reading = program;

    int listener = intercept_syncs();
    pid_t holder = fork();
    if (holder < 0) fail("fork");
    if (!holder) {
        prctl(PR_SET_PDEATHSIG, SIGKILL);
        if (getppid() != program) return 0;
        sharpen_timers();
        hold_syncs(listener, shared);
    }

    close(listener);
    execvp(values[2], values + 2);
    fail(values[2]);
}
