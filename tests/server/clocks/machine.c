// Preloaded into the server: fakes the wall clock and the boot id. See `Machine` in mod.rs.
#define _GNU_SOURCE
#include <fcntl.h>
#include <stdio.h>
#include <string.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static long long shift_s;

__attribute__((constructor)) static void read_shift(void) {
    FILE *file = fopen(DIR "/shift_s", "r");
    if (file && fscanf(file, "%lld", &shift_s) == 1) fclose(file);
}

int clock_gettime(clockid_t clock, struct timespec *time) {
    int result = syscall(SYS_clock_gettime, clock, time);
    if (clock == CLOCK_REALTIME) time->tv_sec += shift_s;
    return result;
}

int fake_open(const char *path, int flags, mode_t mode) __asm__("open64");
int fake_open(const char *path, int flags, mode_t mode) {
    if (!strcmp(path, "/proc/sys/kernel/random/boot_id")) path = DIR "/boot_id";
    return syscall(SYS_openat, AT_FDCWD, path, flags, mode);
}
