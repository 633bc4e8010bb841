// Preloaded into the server: delays each close, unlink and munmap of a file or directory in a `data` directory,
// once the file DIR_PATH/slow exists. Each delayed call adds a line with its thread and its name to DIR_PATH/calls.
#define _GNU_SOURCE
#include <dirent.h>
#include <dlfcn.h>
#include <fcntl.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <unistd.h>

static void delay(const char *call, const char *path) {
    const char *data = strstr(path, "/data");
    if (!data || (data[5] && data[5] != '/') || access(DIR_PATH "/slow", F_OK)) return;
    char thread[16] = "";
    prctl(PR_GET_NAME, thread);
    int calls = open(DIR_PATH "/calls", O_WRONLY | O_APPEND | O_CREAT, 0600);
    dprintf(calls, "%s %s %s\n", thread, call, data);
    syscall(SYS_close, calls);
    sleep(3);
}

static void delay_close(int fd) {
    char link[32], path[PATH_MAX] = "";
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    if (readlink(link, path, sizeof path - 1) > 0) delay("close", path);
}

int close(int fd) {
    delay_close(fd);
    return syscall(SYS_close, fd);
}

int closedir(DIR *dir) {
    delay_close(dirfd(dir));
    return ((int (*)(DIR *))dlsym(RTLD_NEXT, "closedir"))(dir);
}

int unlink(const char *path) {
    char resolved[PATH_MAX];
    if (realpath(path, resolved)) delay("unlink", resolved);
    return syscall(SYS_unlinkat, AT_FDCWD, path, 0);
}

int munmap(void *start, size_t bytes) {
    char link[64], path[PATH_MAX] = "";
    snprintf(link, sizeof link, "/proc/self/map_files/%lx-%lx", (long)start, (long)start + bytes);
    if (readlink(link, path, sizeof path - 1) > 0) delay("munmap", path);
    return syscall(SYS_munmap, start, bytes);
}
