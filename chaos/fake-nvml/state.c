#define _GNU_SOURCE
#include <dlfcn.h>
#include <libgen.h>
#include <limits.h>
#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#include "state.h"

char state_path[PATH_MAX];
static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;
// The file after a newline, so that every line can be found as "\nSCOPE KEY ".
static char text[1 << 20] = "\n";

__attribute__((constructor)) static void locate(void) {
    Dl_info library;
    dladdr(state_path, &library);
    snprintf(state_path, sizeof state_path, "%s/gpus.txt", dirname(strdupa(library.dli_fname)));
}

static void reload(void) {
    static struct stat loaded;
    struct stat now;
    if (stat(state_path, &now)) return;
    if (now.st_size == loaded.st_size && now.st_mtim.tv_nsec == loaded.st_mtim.tv_nsec) return;
    FILE *file = fopen(state_path, "r");
    if (!file) return;
    text[1 + fread(text + 1, 1, sizeof text - 2, file)] = 0;
    fclose(file);
    // Drop a line that is still being written.
    strrchr(text, '\n')[1] = 0;
    loaded = now;
}

static const char *next(const char *from, const char *scope, const char *key) {
    char prefix[VALUE_MAX];
    int length = snprintf(prefix, sizeof prefix, "\n%s %s ", scope, key);
    const char *line = strstr(from, prefix);
    return line ? line + length : NULL;
}

static const char *last(const char *scope, const char *key) {
    const char *found = NULL;
    for (const char *at = text; (at = next(at, scope, key));) found = at;
    int physical = scope[0] == 'g' && scope[3] && !strchr(scope, '.');
    return !found && physical ? last("gpu", key) : found;
}

int state_get(const char *scope, const char *key, char value[VALUE_MAX]) {
    for (;; usleep(50000)) {
        pthread_mutex_lock(&lock);
        reload();
        const char *found = last("driver", "fault");
        if (!found || !strncmp(found, "ok\n", 3)) found = last(scope, "fault");
        if (!found || !strncmp(found, "ok\n", 3)) found = last(scope, key);
        int hangs = found && !strncmp(found, "hang\n", 5);
        if (found && !hangs) snprintf(value, VALUE_MAX, "%.*s", (int)strcspn(found, "\n"), found);
        pthread_mutex_unlock(&lock);
        if (!found) return value[0] ? OK : UNSUPPORTED;
        if (!hangs) return value[0] == '!' ? atoi(value + 1) : OK;
    }
}

unsigned state_next_xid(const char *scope, size_t *offset) {
    pthread_mutex_lock(&lock);
    reload();
    const char *found = next(text + *offset, scope, "xid");
    unsigned xid = found ? atoi(found) : 0;
    if (found) *offset = found - text;
    pthread_mutex_unlock(&lock);
    return xid;
}
