/* Moves the wall, monotonic and boot clocks ahead, by the seconds in the file TEST_CLOCK_FILE.
 *
 * The file holds one int64. Deadlines that the kernel interprets are moved back by the same amount.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <pthread.h>
#include <semaphore.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/epoll.h>
#include <sys/mman.h>
#include <time.h>
#include <unistd.h>

#define MAX_SLEEP_MS 100
#define NEXT(name) ((__typeof__(name) *)dlsym(RTLD_NEXT, #name))

static const volatile int64_t *ahead_s;

__attribute__((constructor)) static void map_file(void) {
    const char *path = getenv("TEST_CLOCK_FILE");
    int descriptor = path ? open(path, O_RDONLY | O_CLOEXEC) : -1;
    if (descriptor < 0) return;
    void *mapped = mmap(NULL, sizeof *ahead_s, PROT_READ, MAP_SHARED, descriptor, 0);
    close(descriptor);
    if (mapped != MAP_FAILED) ahead_s = mapped;
}

static int64_t shift_s(clockid_t clock) {
    int is_cpu_time = clock < 0 || clock == CLOCK_PROCESS_CPUTIME_ID || clock == CLOCK_THREAD_CPUTIME_ID;
    return ahead_s && !is_cpu_time ? *ahead_s : 0;
}

static struct timespec unshifted(clockid_t clock, const struct timespec *deadline) {
    int64_t seconds = deadline->tv_sec - shift_s(clock);
    return (struct timespec){seconds > 0 ? seconds : 0, deadline->tv_nsec};
}

int clock_gettime(clockid_t clock, struct timespec *now) {
    static __typeof__(clock_gettime) *next;
    if (!next) next = NEXT(clock_gettime);
    int result = next(clock, now);
    if (result == 0) now->tv_sec += shift_s(clock);
    return result;
}

time_t time(time_t *result) {
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    return result ? (*result = now.tv_sec) : now.tv_sec;
}

int clock_nanosleep(clockid_t clock, int flags, const struct timespec *until, struct timespec *left) {
    struct timespec real = flags & TIMER_ABSTIME ? unshifted(clock, until) : *until;
    return NEXT(clock_nanosleep)(clock, flags, &real, left);
}

int sem_clockwait(sem_t *semaphore, clockid_t clock, const struct timespec *until) {
    struct timespec real = unshifted(clock, until);
    return NEXT(sem_clockwait)(semaphore, clock, &real);
}

int pthread_cond_timedwait(pthread_cond_t *condition, pthread_mutex_t *mutex, const struct timespec *until) {
    static __typeof__(pthread_cond_timedwait) *next;
    if (!next) next = NEXT(pthread_cond_timedwait);
    struct timespec real = unshifted(CLOCK_MONOTONIC, until);
    return next(condition, mutex, &real);
}

/* An event loop notices that its timers are due only when it wakes. */
int epoll_pwait(int loop, struct epoll_event *events, int count, int timeout_ms, const sigset_t *mask) {
    static __typeof__(epoll_pwait) *next;
    if (!next) next = NEXT(epoll_pwait);
    return next(loop, events, count, timeout_ms > MAX_SLEEP_MS ? MAX_SLEEP_MS : timeout_ms, mask);
}

int epoll_wait(int loop, struct epoll_event *events, int count, int timeout_ms) {
    return epoll_pwait(loop, events, count, timeout_ms, NULL);
}
