// Adds the seconds in the file STELE_AGE_FILE to the wall, monotonic and boot clocks alike. So a
// process sees time that has really passed, and no jump. Absolute deadlines are converted back.

#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <pthread.h>
#include <semaphore.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/time.h>
#include <time.h>
#include <unistd.h>

#define FIND_REAL(name)          \
  static __typeof__(name)* real; \
  if (!real) real = dlsym(RTLD_NEXT, #name)

static int64_t no_age;
static volatile int64_t* age_s = &no_age;

__attribute__((constructor)) static void map_age(void) {
  const char* path = getenv("STELE_AGE_FILE");
  int file = path ? open(path, O_RDONLY) : -1;
  if (file < 0) return;
  void* mapped = mmap(NULL, sizeof no_age, PROT_READ, MAP_SHARED, file, 0);
  if (mapped == MAP_FAILED) abort();
  age_s = mapped;
  close(file);
}

static struct timespec without_age(const struct timespec* deadline) {
  struct timespec result = *deadline;
  result.tv_sec = result.tv_sec > *age_s ? result.tv_sec - *age_s : 0;
  return result;
}

int clock_gettime(clockid_t clock, struct timespec* now) {
  FIND_REAL(clock_gettime);
  int result = real(clock, now);
  int counts_cpu =
      clock < 0 || clock == CLOCK_PROCESS_CPUTIME_ID || clock == CLOCK_THREAD_CPUTIME_ID;
  if (result == 0 && !counts_cpu) now->tv_sec += *age_s;
  return result;
}

time_t time(time_t* copy) {
  struct timespec now;
  clock_gettime(CLOCK_REALTIME, &now);
  if (copy) *copy = now.tv_sec;
  return now.tv_sec;
}

int gettimeofday(struct timeval* result, void* zone) {
  (void)zone;
  struct timespec now;
  clock_gettime(CLOCK_REALTIME, &now);
  result->tv_sec = now.tv_sec;
  result->tv_usec = now.tv_nsec / 1000;
  return 0;
}

int clock_nanosleep(clockid_t clock, int flags, const struct timespec* until,
                    struct timespec* left) {
  FIND_REAL(clock_nanosleep);
  struct timespec deadline = flags & TIMER_ABSTIME ? without_age(until) : *until;
  return real(clock, flags, &deadline, left);
}

int pthread_cond_timedwait(pthread_cond_t* condition, pthread_mutex_t* mutex,
                           const struct timespec* until) {
  FIND_REAL(pthread_cond_timedwait);
  struct timespec deadline = without_age(until);
  return real(condition, mutex, &deadline);
}

int pthread_cond_clockwait(pthread_cond_t* condition, pthread_mutex_t* mutex, clockid_t clock,
                           const struct timespec* until) {
  FIND_REAL(pthread_cond_clockwait);
  struct timespec deadline = without_age(until);
  return real(condition, mutex, clock, &deadline);
}

int sem_timedwait(sem_t* semaphore, const struct timespec* until) {
  FIND_REAL(sem_timedwait);
  struct timespec deadline = without_age(until);
  return real(semaphore, &deadline);
}

int sem_clockwait(sem_t* semaphore, clockid_t clock, const struct timespec* until) {
  FIND_REAL(sem_clockwait);
  struct timespec deadline = without_age(until);
  return real(semaphore, clock, &deadline);
}
