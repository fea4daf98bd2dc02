/* For LD_PRELOAD: delays each sync by 200 ms while the file $SLOW_DISK exists. */
#define _GNU_SOURCE
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>

int fdatasync(int file) {
    const char *path = getenv("SLOW_DISK");
    if (path && access(path, F_OK) == 0)
        usleep(200000);
    return syscall(SYS_fdatasync, file);
}
