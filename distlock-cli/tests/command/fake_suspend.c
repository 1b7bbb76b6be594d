// A `clock_gettime` for LD_PRELOAD that imitates a suspend, which `CLOCK_BOOTTIME` counts and `CLOCK_MONOTONIC` does not.
//
// The host has slept for a day once the file $FAKE_SUSPEND exists.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdlib.h>
#include <time.h>
#include <unistd.h>

int clock_gettime(clockid_t clock, struct timespec *time) {
    __typeof__(clock_gettime) *real = dlsym(RTLD_NEXT, "clock_gettime");
    int result = real(clock, time);
    if (result == 0 && clock == CLOCK_BOOTTIME && access(getenv("FAKE_SUSPEND"), F_OK) == 0) time->tv_sec += 24 * 3600;
    return result;
}
