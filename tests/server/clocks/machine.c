// Preloaded into the server: fakes the wall clock, the boot id and failing writes. See `Machine` in mod.rs.
#define _GNU_SOURCE
#include <errno.h>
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

// Fails a call with the errno in the file of its name, if that exists.
static int is_failing(const char *path) {
    FILE *file = fopen(path, "r");
    int code = 0;
    if (!file) return 0;
    if (fscanf(file, "%d", &code) != 1) code = 0;
    fclose(file);
    errno = code;
    return code;
}

ssize_t pwrite64(int fd, const void *bytes, size_t count, off64_t offset) {
    return is_failing(DIR "/pwrite") ? -1 : syscall(SYS_pwrite64, fd, bytes, count, offset);
}

int fdatasync(int fd) {
    return is_failing(DIR "/fdatasync") ? -1 : syscall(SYS_fdatasync, fd);
}
