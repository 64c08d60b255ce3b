/* Preloaded into nodes by intercept.rs, which describes the files that control it. */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

constexpr int PATH_BYTES = 1024;
constexpr int BLOCK_BYTES = 4096;
constexpr int BAD_BLOCKS_MAX = 64;
constexpr int DELAY_STEP_MS = 50;

static char rule_file[PATH_BYTES], fired_file[PATH_BYTES], refused_file[PATH_BYTES], delay_file[PATH_BYTES];
static struct { char path[PATH_BYTES]; long long at; } bad[BAD_BLOCKS_MAX];
static int bad_blocks;
static _Atomic int syncs;

[[gnu::constructor]] static void load(void) {
    const char *base = getenv("INTERCEPT_FILES");
    char list_file[PATH_BYTES];
    if (!base) return;
    snprintf(rule_file, PATH_BYTES, "%s.rule", base);
    snprintf(fired_file, PATH_BYTES, "%s.fired", base);
    snprintf(refused_file, PATH_BYTES, "%s.refused", base);
    snprintf(delay_file, PATH_BYTES, "%s.delay", base);
    snprintf(list_file, PATH_BYTES, "%s.bad", base);
    FILE *list = fopen(list_file, "re");
    if (!list) return;
    while (bad_blocks < BAD_BLOCKS_MAX &&
           fscanf(list, "%lld %1023[^\n]", &bad[bad_blocks].at, bad[bad_blocks].path) == 2)
        bad_blocks++;
    fclose(list);
}

static void path_of(int fd, char *path) {
    char link[40];
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    ssize_t length = readlink(link, path, PATH_BYTES - 1);
    path[length > 0 ? length : 0] = 0;
}

/* The system call bypasses a preloaded library that shifts the node's clocks. */
static long now_ms(void) {
    struct timespec now;
    syscall(SYS_clock_gettime, CLOCK_MONOTONIC, &now);
    return now.tv_sec * 1000 + now.tv_nsec / 1000000;
}

/* The file is read at each step, so that a repair also ends the syncs that are waiting. */
static void delay_sync(void) {
    for (long began = now_ms();;) {
        long delay = 0;
        FILE *file = fopen(delay_file, "re");
        if (!file) return;
        int fields = fscanf(file, "%ld", &delay);
        fclose(file);
        if (fields != 1 || now_ms() - began >= delay) return;
        usleep(DELAY_STEP_MS * 1000);
    }
}

static int intercept_sync(long call, int fd) {
    delay_sync();
    char action, part[PATH_BYTES], needed[PATH_BYTES], path[PATH_BYTES];
    int nth;
    FILE *rule = fopen(rule_file, "re");
    if (!rule) return syscall(call, fd);
    int fields = fscanf(rule, "%c %d %1023s %1023[^\n]", &action, &nth, part, needed);
    fclose(rule);
    path_of(fd, path);
    bool counts = fields == 4 && strstr(path, part) && !access(needed, F_OK);
    /* Only one thread can rename the rule. */
    if (!counts || ++syncs < nth || rename(rule_file, fired_file))
        return syscall(call, fd);
    syncs = 0;
    if (action == 'k') kill(getpid(), SIGKILL);
    errno = EIO;
    return -1;
}

int fsync(int fd) { return intercept_sync(SYS_fsync, fd); }
int fdatasync(int fd) { return intercept_sync(SYS_fdatasync, fd); }

/* As in the kernel, a read that reaches a bad block is short, and a read that starts in it fails. */
ssize_t pread64(int fd, void *to, size_t count, off64_t at) {
    for (int n = 0; n < bad_blocks; n++) {
        char path[PATH_BYTES];
        if (at >= bad[n].at + BLOCK_BYTES || at + (off64_t)count <= bad[n].at) continue;
        path_of(fd, path);
        if (strcmp(path, bad[n].path)) continue;
        if (at >= bad[n].at) {
            close(open(refused_file, O_CREAT | O_WRONLY | O_CLOEXEC, 0600));
            errno = EIO;
            return -1;
        }
        count = bad[n].at - at;
    }
    return syscall(SYS_pread64, fd, to, count, at);
}

ssize_t pread(int fd, void *to, size_t count, off_t at) { return pread64(fd, to, count, at); }
