// Prints why this machine cannot run local nodes, or nothing. A node makes the same checks in
// src/node/src/server/preflight.rs, but takes minutes to compile.

#define _GNU_SOURCE
#include <errno.h>
#include <linux/io_uring.h>
#include <stdio.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/resource.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <unistd.h>

// IORING_FEAT_NATIVE_WORKERS, the newest feature that a node needs. Older headers lack its name.
#define NATIVE_WORKERS (1U << 9)
// The demo and the largest tests run three nodes of four shards. The usual limit of 8 MiB fits that twice, which
// leaves enough for `make cluster-up`.
#define EXECUTORS_MAX (3 * (4 + 1))
// As in src/node/src/limits.rs.
#define EXECUTOR_BYTES ((220 << 10) + 9 * (size_t)getpagesize())
#define MEMLOCK_MIN_BYTES (512 << 10)
// The kernel frees the memory of nodes that have just exited in the background.
#define MEMLOCK_ATTEMPTS 10
#define MEMLOCK_RETRY_US 100000

static int probe_io_uring(size_t bytes);
static void explain_io_uring(int error);
static void explain_memlock(size_t limit_bytes, size_t needed_bytes);

int main(void) {
    // A node also raises its soft limit.
    struct rlimit limit;
    getrlimit(RLIMIT_MEMLOCK, &limit);
    limit.rlim_cur = limit.rlim_max;
    setrlimit(RLIMIT_MEMLOCK, &limit);

    size_t bytes = EXECUTORS_MAX * EXECUTOR_BYTES;
    int error = probe_io_uring(bytes);
    for (int attempt = 1; error == ENOMEM && limit.rlim_max >= bytes && attempt < MEMLOCK_ATTEMPTS; attempt++) {
        usleep(MEMLOCK_RETRY_US);
        error = probe_io_uring(bytes);
    }
    if (error != 0 && error != ENOMEM) explain_io_uring(error);
    if (error == ENOMEM || limit.rlim_max < MEMLOCK_MIN_BYTES) explain_memlock(limit.rlim_max, bytes);
    return 0;
}

// Makes each io_uring system call, and locks `bytes` as a node does. Returns 0 or the error code.
// Trying is more reliable than reading the limit, which root may exceed and the user's other processes share.
static int probe_io_uring(size_t bytes) {
    struct io_uring_params params = {0};
    int ring = syscall(__NR_io_uring_setup, 1, &params);
    if (ring < 0) return errno;
    struct iovec buffer = {mmap(NULL, bytes, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0), bytes};
    // A huge page would count in full.
    madvise(buffer.iov_base, bytes, MADV_NOHUGEPAGE);
    int error = 0;
    if (!(params.features & NATIVE_WORKERS)) {
        error = EOPNOTSUPP;
    } else if (syscall(__NR_io_uring_enter, ring, 0, 0, 0, NULL, 0) < 0 ||
               syscall(__NR_io_uring_register, ring, IORING_REGISTER_BUFFERS, &buffer, 1) < 0 ||
               syscall(__NR_io_uring_register, ring, IORING_UNREGISTER_BUFFERS, NULL, 0) < 0) {
        error = errno;
    }
    munmap(buffer.iov_base, bytes);
    close(ring);
    return error;
}

static void explain_io_uring(int error) {
    FILE *sysctl = fopen("/proc/sys/kernel/io_uring_disabled", "r");
    int is_disabled = sysctl != NULL && fgetc(sysctl) != '0';
    printf("io_uring is unavailable (%s); ", strerror(error));
    if (error == EOPNOTSUPP) {
        puts("upgrade to Linux 5.12 or later.");
    } else if (error == EACCES) {
        puts("allow it in the SELinux or AppArmor policy.");
    } else if (error == EPERM && is_disabled) {
        puts("run sysctl -w kernel.io_uring_disabled=0 on the host. In Docker, also pass "
             "--security-opt seccomp=unconfined.");
    } else {
        puts("in Docker or Podman, pass --security-opt seccomp=unconfined. Elsewhere, use Linux 5.12 or later "
             "with CONFIG_IO_URING.");
    }
}

static void explain_memlock(size_t limit_bytes, size_t needed_bytes) {
    printf("Local nodes need %zu KiB of locked memory, but the limit is %zu KiB",
           needed_bytes >> 10, limit_bytes >> 10);
    printf(limit_bytes < needed_bytes ? "; " : ", and this user's other processes use too much of it; stop them, or ");
    puts("raise the limit with sudo prlimit --pid $$ --memlock=unlimited. In Docker, pass --ulimit memlock=-1.");
}
