// Preloaded into a server that runs under Valgrind's memcheck.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <malloc.h>
#include <stdarg.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>
#include <valgrind/valgrind.h>

// Valgrind replaces jemalloc's malloc and free, but not its own functions, which Rust calls on the same blocks.
#define REPLACE(name) I_REPLACE_SONAME_FNNAME_ZU(NONE, name)
enum { ALIGNMENT_BITS = 0x3f, ZEROED = 0x40, CACHESTAT = 451 };

static void *allocate(size_t size, int flags) {
    void *block = memalign((size_t)1 << (flags & ALIGNMENT_BITS), size);
    return block && flags & ZEROED ? memset(block, 0, size) : block;
}

void *REPLACE(mallocx)(size_t size, int flags) { return allocate(size, flags); }

void REPLACE(sdallocx)(void *block, size_t size, int flags) { free(block); }

void *REPLACE(rallocx)(void *old, size_t size, int flags) {
    size_t old_size = malloc_usable_size(old);
    void *block = allocate(size, flags);
    if (block) {
        memcpy(block, old, old_size < size ? old_size : size);
        free(old);
    }
    return block;
}

long syscall(long number, ...) {
    static long (*next)(long, ...);
    if (!next) next = dlsym(RTLD_NEXT, "syscall");
    long args[6];
    va_list list;
    va_start(list, number);
    for (int at = 0; at < 6; at++) args[at] = va_arg(list, long);
    va_end(list);
    // Valgrind 3.19 refuses this too, but with a warning each time.
    if (number == CACHESTAT) {
        errno = ENOSYS;
        return -1;
    }
    // It lets no other thread run while one waits in an io_uring. So sleep outside, and then wait for no completion.
    if (number == SYS_io_uring_enter && (unsigned)args[2] > 0) {
        usleep(1000);
        args[2] = 0;
    }
    return next(number, args[0], args[1], args[2], args[3], args[4], args[5]);
}
