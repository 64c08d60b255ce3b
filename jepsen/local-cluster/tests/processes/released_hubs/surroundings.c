/* Preloaded into the node and the commands of a released hub. It gives them the time and the outside services of that hub.
 *
 *   CLOCK_OFFSET     Seconds that are added to the wall clock.
 *   REDIRECT_PORT    The port that a connection to PORT reaches instead.
 */
#define _DEFAULT_SOURCE
#include <netinet/in.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static long long offset;

[[gnu::constructor]] static void load(void) {
    const char *text = getenv("CLOCK_OFFSET");
    if (text) offset = atoll(text);
}

int clock_gettime(clockid_t clock, struct timespec *now) {
    int result = syscall(SYS_clock_gettime, clock, now);
    if (result == 0 && clock == CLOCK_REALTIME) now->tv_sec += offset;
    return result;
}

int connect(int fd, const struct sockaddr *to, socklen_t length) {
    if (to->sa_family != AF_INET) return syscall(SYS_connect, fd, to, length);
    struct sockaddr_in address = *(const struct sockaddr_in *)to;
    char name[32];
    snprintf(name, sizeof name, "REDIRECT_%d", ntohs(address.sin_port));
    const char *port = getenv(name);
    if (port) address.sin_port = htons(atoi(port));
    return syscall(SYS_connect, fd, &address, sizeof address);
}
