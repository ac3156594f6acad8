// Interprets one PTX kernel that has no branches and one pointer parameter.
#pragma GCC visibility push(hidden)

typedef unsigned long long u64;
struct kernel;

// Returns NULL if the text has an unsupported instruction.
struct kernel *ptx_parse(const char *text);
const char *ptx_name(const struct kernel *kernel);
// Returns 0 if a thread leaves the `bytes` bytes at `address`.
int ptx_run(struct kernel *kernel, unsigned blocks, unsigned threads, u64 address, u64 bytes);

#pragma GCC visibility pop
