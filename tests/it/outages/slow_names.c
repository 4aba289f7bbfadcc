// Preloaded into a daemon: looking up `localhost` takes five seconds.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <netdb.h>
#include <string.h>
#include <unistd.h>

int getaddrinfo(const char *host, const char *port, const struct addrinfo *hints, struct addrinfo **found) {
    __typeof__(&getaddrinfo) real = dlsym(RTLD_NEXT, "getaddrinfo");
    if (host && strcmp(host, "localhost") == 0) sleep(5);
    return real(host, port, hints, found);
}
