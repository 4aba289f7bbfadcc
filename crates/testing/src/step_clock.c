/* Preloaded into a redis-server under test, to shift or stop its wall clock. Other clocks are unchanged.
   The file named by STEP_CLOCK holds the settings below; changes apply at once.
   libfaketime would do the same, but hangs when Redis is linked with jemalloc. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <sys/time.h>
#include <time.h>
#include <unistd.h>

/* In microseconds. The clock runs while `stopped_at` is 0. */
static volatile const struct { int64_t offset, stopped_at; } *settings;

/* libc's, which needs no system call. An allocator may ask for the time before it is known. */
static int (*real_gettime)(clockid_t, struct timespec *);

__attribute__((constructor)) static void map_settings(void) {
    real_gettime = dlsym(RTLD_NEXT, "clock_gettime");
    const char *path = getenv("STEP_CLOCK");
    int file = path ? open(path, O_RDONLY) : -1;
    if (file < 0) return;
    void *map = mmap(NULL, sizeof *settings, PROT_READ, MAP_SHARED, file, 0);
    if (map != MAP_FAILED) settings = map;
    close(file);
}

int clock_gettime(clockid_t id, struct timespec *to) {
    int failed = real_gettime ? real_gettime(id, to) : (int)syscall(SYS_clock_gettime, id, to);
    if (failed || !settings || (id != CLOCK_REALTIME && id != CLOCK_REALTIME_COARSE)) return failed;
    int64_t us = (int64_t)to->tv_sec * 1000000 + to->tv_nsec / 1000 + settings->offset;
    if (settings->stopped_at) us = settings->stopped_at;
    to->tv_sec = us / 1000000;
    to->tv_nsec = us % 1000000 * 1000 + to->tv_nsec % 1000;
    return 0;
}

int gettimeofday(struct timeval *to, void *zone) {
    struct timespec now;
    (void)zone;
    if (clock_gettime(CLOCK_REALTIME, &now)) return -1;
    to->tv_sec = now.tv_sec;
    to->tv_usec = now.tv_nsec / 1000;
    return 0;
}

time_t time(time_t *to) {
    struct timespec now = {0};
    clock_gettime(CLOCK_REALTIME, &now);
    if (to) *to = now.tv_sec;
    return now.tv_sec;
}
