// Reads gpus.txt. Functions that return int return an NVML status.
#include <stddef.h>
#pragma GCC visibility push(hidden)

enum { OK = 0, INVALID = 2, UNSUPPORTED = 3, NOT_FOUND = 6, TOO_SMALL = 7, TIMEOUT = 10, WRONG_VERSION = 25 };
enum { VALUE_MAX = 256 };

extern char state_path[];

// Copies a value after applying the faults of the driver and the scope. A non-empty `value` is the default.
int state_get(const char *scope, const char *key, char value[VALUE_MAX]);
// Returns the first Xid of the scope after byte `*offset`, or 0, and advances the offset.
unsigned state_next_xid(const char *scope, size_t *offset);

#pragma GCC visibility pop
