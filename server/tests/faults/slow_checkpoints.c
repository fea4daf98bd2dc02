/* For LD_PRELOAD: the checkpoint thread writes 2 MB per second. */
#define _GNU_SOURCE
#include <string.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <unistd.h>

static void delay(size_t bytes) {
    char name[16] = "";
    prctl(PR_GET_NAME, name);
    if (strncmp(name, "quorate-check", 13) == 0)
        usleep(bytes / 2);
}

ssize_t write(int file, const void *bytes, size_t count) {
    delay(count);
    return syscall(SYS_write, file, bytes, count);
}

ssize_t pwrite64(int file, const void *bytes, size_t count, off64_t offset) {
    delay(count);
    return syscall(SYS_pwrite64, file, bytes, count, offset);
}
