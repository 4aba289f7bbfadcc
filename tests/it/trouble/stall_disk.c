// Preloaded into a daemon: its syncs hang while the file that STALL_FILE names exists.
#define _GNU_SOURCE
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>

static int sync_when_resumed(long call, int fd) {
    while (access(getenv("STALL_FILE"), F_OK) == 0) usleep(10000);
    return syscall(call, fd);
}

int fsync(int fd) { return sync_when_resumed(SYS_fsync, fd); }

int fdatasync(int fd) { return sync_when_resumed(SYS_fdatasync, fd); }
