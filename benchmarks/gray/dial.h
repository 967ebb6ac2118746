/* A small file that a helper program shares with the benchmark. `Dial` in site.py is its other end. */
#include <fcntl.h>
#include <stdatomic.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <time.h>
#include <unistd.h>

#define SECOND_NS 1000000000LL

typedef struct {
    _Atomic int64_t delay_ns; /* the benchmark may change it at any time */
    _Atomic int64_t reading;  /* what the helper reports */
} dial;

static void fail(const char *what) {
    perror(what);
    exit(1);
}

static dial *open_dial(const char *path) {
    int file = open(path, O_RDWR);
    if (file < 0) fail(path);
    dial *mapped = mmap(NULL, sizeof(dial), PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    if (mapped == MAP_FAILED) fail(path);
    close(file);
    return mapped;
}

static int64_t now_ns(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec * SECOND_NS + now.tv_nsec;
}

/* The time to wait for something that began at `since_ns`. It is at most 10 ms, so that a change of
 * the delay also applies to what is waiting. */
static int64_t remaining_ns(dial *shared, int64_t since_ns) {
    int64_t left_ns = since_ns + shared->delay_ns - now_ns();
    return left_ns < 0 ? 0 : left_ns > SECOND_NS / 100 ? SECOND_NS / 100 : left_ns;
}

/* By default, Linux lets timers fire 50 microseconds late. */
static void sharpen_timers(void) { prctl(PR_SET_TIMERSLACK, 1); }
