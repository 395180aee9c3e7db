/* An LD_PRELOAD library that breaks getaddrinfo while the file that NAME_LOOKUPS names exists. A look-up then
 * takes five seconds if the file starts with "s", and fails at once otherwise. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <netdb.h>
#include <stdlib.h>
#include <unistd.h>

typedef int lookup(const char *, const char *, const struct addrinfo *, struct addrinfo **);

int getaddrinfo(const char *host, const char *service, const struct addrinfo *hints, struct addrinfo **list) {
    const char *path = getenv("NAME_LOOKUPS");
    int file = path ? open(path, O_RDONLY | O_CLOEXEC) : -1;
    if (file >= 0) {
        char mode = 0;
        int is_slow = read(file, &mode, 1) == 1 && mode == 's';
        close(file);
        if (!is_slow) return EAI_AGAIN;
        sleep(5);
    }
    return ((lookup *)dlsym(RTLD_NEXT, "getaddrinfo"))(host, service, hints, list);
}
