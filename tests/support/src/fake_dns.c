// A `getaddrinfo` for LD_PRELOAD that never queries a name server.
//
// Every name under `.test` has the address in $FAKE_DNS/answer, after the delay in that file. Only the program
// $FAKE_DNS_PROGRAM is delayed and logged, so that the servers which it starts work normally.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <limits.h>
#include <netdb.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

static FILE *open_file(const char *name, const char *mode) {
    char path[PATH_MAX];
    snprintf(path, sizeof path, "%s/%s", getenv("FAKE_DNS"), name);
    FILE *file = fopen(path, mode);
    if (!file) abort();
    return file;
}

static int is_tested_program(void) {
    char program[PATH_MAX] = {0};
    if (readlink("/proc/self/exe", program, sizeof program - 1) < 0) abort();
    return strncmp(program, getenv("FAKE_DNS_PROGRAM"), strlen(getenv("FAKE_DNS_PROGRAM"))) == 0;
}

int getaddrinfo(const char *name, const char *port, const struct addrinfo *hints, struct addrinfo **found) {
    __typeof__(getaddrinfo) *real = dlsym(RTLD_NEXT, "getaddrinfo");
    struct addrinfo numeric = hints ? *hints : (struct addrinfo){0};
    char address[64];
    if (name && strstr(name, ".test") && !(numeric.ai_flags & AI_NUMERICHOST)) {
        long delay_ms;
        FILE *answer = open_file("answer", "re");
        if (fscanf(answer, "%ld %63s", &delay_ms, address) != 2) abort();
        fclose(answer);
        if (is_tested_program()) {
            FILE *log = open_file("lookups", "ae");
            fprintf(log, "%s\n", name);
            fclose(log);
            struct timespec left = {delay_ms / 1000, delay_ms % 1000 * 1000000};
            while (nanosleep(&left, &left) != 0) {}
        }
        name = address;
    }
    numeric.ai_flags |= AI_NUMERICHOST;
    return real(name, port, &numeric, found);
}
