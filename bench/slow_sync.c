/* A library for LD_PRELOAD that makes each sync take 1 ms longer, as on a cloud's disk. See slow_sync.py. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <unistd.h>

#define DELAY_US 1000
#define REAL(name) ((__typeof__(&name))dlsym(RTLD_NEXT, #name))

int fsync(int file) {
    usleep(DELAY_US);
    return REAL(fsync)(file);
}

int fdatasync(int file) {
    usleep(DELAY_US);
    return REAL(fdatasync)(file);
}

/* A write to a file with O_DSYNC is a sync, too. LMDB ends each commit with one. */
static void delay_if_synced(int file) {
    int flags = fcntl(file, F_GETFL);
    if (flags != -1 && flags & O_DSYNC) usleep(DELAY_US);
}

ssize_t pwrite(int file, const void *data, size_t size, off_t offset) {
    delay_if_synced(file);
    return REAL(pwrite)(file, data, size, offset);
}

ssize_t pwrite64(int file, const void *data, size_t size, off64_t offset) {
    delay_if_synced(file);
    return REAL(pwrite64)(file, data, size, offset);
}
