/* Preloaded into nodes. While the file $INTERCEPT_FILES.blocked-PORT exists, the node can't connect to that port. */
#define _DEFAULT_SOURCE
#include <errno.h>
#include <netinet/in.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>

int connect(int fd, const struct sockaddr *to, socklen_t length) {
    const char *base = getenv("INTERCEPT_FILES");
    if (base && to->sa_family == AF_INET) {
        char rule[1024];
        snprintf(rule, sizeof rule, "%s.blocked-%d", base, ntohs(((const struct sockaddr_in *)to)->sin_port));
        if (!access(rule, F_OK)) {
            errno = EHOSTUNREACH;
            return -1;
        }
    }
    return syscall(SYS_connect, fd, to, length);
}
