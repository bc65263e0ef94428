/* An LD_PRELOAD shim that makes calls hang or fail. IO_FAULT names a symbolic link, which can be read without a file
 * descriptor. While the link exists, its target is the rule "hang|slow|lag|fail OPERATION TEXT". The rule applies if
 * the path, the host name or, for the operation "poll", the thread name contains TEXT. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <netdb.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/prctl.h>
#include <unistd.h>

/* Blocks while the operation should hang, and returns whether it should fail. */
static int fails(const char *operation, int fd, const char *host) {
    for (;; usleep(50000)) {
        char rule[512] = "", name[512] = "", mode[8], wanted[8], text[512], link[32];
        int saved = errno;
        ssize_t length = readlink(getenv("IO_FAULT"), rule, sizeof rule - 1);
        errno = saved;
        if (length < 0 || sscanf(rule, "%7s %7s %511[^\n]", mode, wanted, text) != 3) return 0;
        if (strcmp(wanted, operation) != 0) return 0;
        snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
        if (fd < 0) prctl(PR_GET_NAME, name);
        else if (readlink(link, name, sizeof name - 1) < 0) return 0;
        if (!strstr(host ? host : name, text)) return 0;
        if (strcmp(mode, "slow") == 0) return usleep(200000), 0;
        if (strcmp(mode, "lag") == 0) return usleep(1000), 0;
        if (strcmp(mode, "fail") == 0) return errno = EIO;
    }
}

#define WRAP(type, name, parameters, arguments, condition, failure) \
    type name parameters { \
        static type (*real) parameters; \
        if (!real) real = dlsym(RTLD_NEXT, #name); \
        return condition ? failure : real arguments; \
    }

WRAP(ssize_t, read, (int fd, void *b, size_t n), (fd, b, n), fails("read", fd, 0), -1)
WRAP(ssize_t, pread, (int fd, void *b, size_t n, off_t at), (fd, b, n, at), fails("read", fd, 0), -1)
WRAP(ssize_t, pread64, (int fd, void *b, size_t n, off64_t at), (fd, b, n, at), fails("read", fd, 0), -1)
WRAP(ssize_t, write, (int fd, const void *b, size_t n), (fd, b, n), fails("write", fd, 0), -1)
WRAP(ssize_t, pwrite, (int fd, const void *b, size_t n, off_t at), (fd, b, n, at), fails("write", fd, 0), -1)
WRAP(ssize_t, pwrite64, (int fd, const void *b, size_t n, off64_t at), (fd, b, n, at), fails("write", fd, 0), -1)
WRAP(int, fsync, (int fd), (fd), fails("fsync", fd, 0), -1)
WRAP(int, fdatasync, (int fd), (fd), fails("fsync", fd, 0), -1)
WRAP(int, epoll_wait, (int fd, struct epoll_event *e, int n, int ms), (fd, e, n, ms), fails("poll", -1, 0), -1)
WRAP(int, getaddrinfo, (const char *host, const char *port, const struct addrinfo *hints, struct addrinfo **out),
     (host, port, hints, out), fails("lookup", -1, host), EAI_AGAIN)
