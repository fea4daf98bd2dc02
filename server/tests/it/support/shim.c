/* For LD_PRELOAD: adds the seconds in the file $CLOCK_OFFSET to the wall clock, and delays
   each sync of a file in $SLOW_DIRECTORY. While the file $HUNG_DISK exists, no sync returns. While
   the file $FAILING_TABLES exists, those of the tables fail. */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

int clock_gettime(clockid_t clock, struct timespec *time) {
    int result = syscall(SYS_clock_gettime, clock, time);
    const char *path = clock == CLOCK_REALTIME ? getenv("CLOCK_OFFSET") : NULL;
    int file = path ? open(path, O_RDONLY | O_CLOEXEC) : -1;
    if (file >= 0) {
        char text[32] = {0};
        if (read(file, text, sizeof text - 1) > 0)
            time->tv_sec += atol(text);
        close(file);
    }
    return result;
}

static int exists(const char *variable) {
    const char *path = getenv(variable);
    return path && access(path, F_OK) == 0;
}

static int sync_file(long call, int file) {
    const char *slow = call == SYS_fdatasync ? getenv("SLOW_DIRECTORY") : NULL;
    char link[32], path[4096] = {0};
    snprintf(link, sizeof link, "/proc/self/fd/%d", file);
    if (readlink(link, path, sizeof path - 1) > 0 && slow && !strncmp(path, slow, strlen(slow)))
        usleep(100000);
    while (exists("HUNG_DISK"))
        usleep(20000);
    if (exists("FAILING_TABLES") && strstr(path, "/keyspaces/1/tables/")) {
        errno = EIO;
        return -1;
    }
    return syscall(call, file);
}

int fdatasync(int file) { return sync_file(SYS_fdatasync, file); }

int fsync(int file) { return sync_file(SYS_fsync, file); }
