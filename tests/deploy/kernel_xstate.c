/* Lets User-Mode Linux before 6.13 run on CPUs with AMX, through LD_PRELOAD.
 *
 * It keeps 2,696 bytes of a process's extended registers, but the host's PTRACE_SETREGSET accepts only the
 * whole state. So the rest, which no guest can use, is taken from the process.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <elf.h>
#include <errno.h>
#include <stdarg.h>
#include <string.h>
#include <sys/ptrace.h>
#include <sys/types.h>
#include <sys/uio.h>

static long (*real_ptrace)(enum __ptrace_request, ...);
/* Not on the stack, which is small in the kernel. Only one of its threads traces processes. */
static char whole_state[65536];

__attribute__((constructor)) static void find_ptrace(void) { real_ptrace = dlsym(RTLD_NEXT, "ptrace"); }

static long set_prefix(pid_t pid, const struct iovec *prefix) {
    struct iovec whole = {whole_state, sizeof whole_state};
    if (real_ptrace(PTRACE_GETREGSET, pid, (void *)NT_X86_XSTATE, &whole) < 0)
        return -1;
    memcpy(whole_state, prefix->iov_base, prefix->iov_len);
    return real_ptrace(PTRACE_SETREGSET, pid, (void *)NT_X86_XSTATE, &whole);
}

long ptrace(enum __ptrace_request request, ...) {
    va_list arguments;
    va_start(arguments, request);
    pid_t pid = va_arg(arguments, pid_t);
    void *address = va_arg(arguments, void *);
    void *data = va_arg(arguments, void *);
    va_end(arguments);

    long result = real_ptrace(request, pid, address, data);
    if (result < 0 && errno == EFAULT && request == PTRACE_SETREGSET && (int)(long)address == NT_X86_XSTATE)
        return set_prefix(pid, data);
    return result;
}
