/* For LD_PRELOAD: adds the seconds in the file $CLOCK_OFFSET to the wall clock, and delays
   each sync of a file in $SLOW_DIRECTORY. */
#define _GNU_SOURCE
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

int fdatasync(int file) {
    const char *slow = getenv("SLOW_DIRECTORY");
    char link[32], path[4096] = {0};
    snprintf(link, sizeof link, "/proc/self/fd/%d", file);
    if (slow && readlink(link, path, sizeof path - 1) > 0 && !strncmp(path, slow, strlen(slow)))
        usleep(100000);
    return syscall(SYS_fdatasync, file);
}
