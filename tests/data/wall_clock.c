/* An LD_PRELOAD shim that skews the wall clock of one process by WALL_CLOCK_AHEAD seconds. The monotonic clock is
 * unaffected, as on a machine whose clock was set wrong. SIGUSR1 adds 20 more minutes. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <signal.h>
#include <stdlib.h>
#include <time.h>

static volatile sig_atomic_t jumps;

static void jump(int) {
    jumps++;
}

[[gnu::constructor]] static void install() {
    signal(SIGUSR1, jump);
}

int clock_gettime(clockid_t clock, struct timespec *time) {
    static int (*real)(clockid_t, struct timespec *);
    static long ahead;
    if (!real) {
        const char *text = getenv("WALL_CLOCK_AHEAD");
        ahead = text ? atol(text) : 0;
        real = (int (*)(clockid_t, struct timespec *))dlsym(RTLD_NEXT, "clock_gettime");
    }
    int result = real(clock, time);
    if (result == 0 && clock == CLOCK_REALTIME) {
        time->tv_sec += ahead + jumps * 20 * 60;
    }
    return result;
}
