// Makes a node's disk slow, hung, full or read-only. sickness.py preloads this library.
//
// A node maps the control file that is named after it. All other programs are unaffected.

#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <netinet/in.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <sys/statvfs.h>
#include <time.h>
#include <unistd.h>

// The layout of a control file: the fields of `Disk` in sickness.py, and then the node's address.
struct control {
  int64_t sync_ms, read_ms, write_error, free_bytes, source_address;
};

static const volatile struct control* control;
static char data_directory[256];

#define FIND_REAL(name)          \
  static __typeof__(name)* real; \
  if (!real) real = dlsym(RTLD_NEXT, #name)

__attribute__((constructor)) static void map_control_file(int count, char** arguments) {
  const char *directory = getenv("SICKNESS_CONTROLS"), *node = NULL;
  int runs_node = 0;
  for (int at = 0; at + 1 < count; at++) {
    runs_node |= !strcmp(arguments[at], "kvnode") && !strcmp(arguments[at + 1], "run");
    if (!strcmp(arguments[at], "--node")) node = arguments[at + 1];
  }
  if (!directory || !runs_node || !node) return;
  char path[4096];
  snprintf(path, sizeof path, "%s/%s", directory, node);
  int file = open(path, O_RDONLY | O_CLOEXEC);
  // A node that joins later has no control file, and stays healthy.
  if (file < 0) return;
  void* mapped = mmap(NULL, sizeof *control, PROT_READ, MAP_SHARED, file, 0);
  if (mapped == MAP_FAILED) abort();
  close(file);
  snprintf(data_directory, sizeof data_directory, "/nodes/%s/", node);
  control = mapped;
}

static int is_data_file(int file) {
  char link[40], path[4096] = {0};
  snprintf(link, sizeof link, "/proc/self/fd/%d", file);
  return readlink(link, path, sizeof path - 1) > 0 && strstr(path, data_directory);
}

static int64_t now_ms(void) {
  struct timespec now;
  clock_gettime(CLOCK_MONOTONIC, &now);
  return now.tv_sec * 1000 + now.tv_nsec / 1000000;
}

// Polls the delay, so that a call which hangs returns as soon as the disk is healed.
static void delay(const volatile int64_t* delay_ms) {
  for (int64_t started_ms = now_ms(); now_ms() - started_ms < *delay_ms;) usleep(2000);
}

// Returns whether a write that ends at this offset fails. An append passes -1.
static int write_fails(int file, off64_t end) {
  int error = control ? control->write_error : 0;
  if (!error || !is_data_file(file)) return 0;
  struct stat64 status;
  // A full disk still allows a write in place.
  if (error == ENOSPC && end >= 0 && !fstat64(file, &status) && end <= status.st_size) return 0;
  errno = error;
  return 1;
}

#define WRAP_SYNC(name)                    \
  int name(int file) {                     \
    FIND_REAL(name);                       \
    if (control) delay(&control->sync_ms); \
    return real(file);                     \
  }
WRAP_SYNC(fsync)
WRAP_SYNC(fdatasync)

#define WRAP_PREAD(name, offset_type)                                                \
  ssize_t name(int file, void* bytes, size_t size, offset_type offset) {             \
    FIND_REAL(name);                                                                 \
    if (control && control->read_ms && is_data_file(file)) delay(&control->read_ms); \
    return real(file, bytes, size, offset);                                          \
  }
WRAP_PREAD(pread, off_t)
WRAP_PREAD(pread64, off64_t)

#define WRAP_PWRITE(name, offset_type)                                              \
  ssize_t name(int file, const void* bytes, size_t size, offset_type offset) {      \
    FIND_REAL(name);                                                                \
    return write_fails(file, offset + size) ? -1 : real(file, bytes, size, offset); \
  }
WRAP_PWRITE(pwrite, off_t)
WRAP_PWRITE(pwrite64, off64_t)

ssize_t write(int file, const void* bytes, size_t size) {
  FIND_REAL(write);
  return write_fails(file, -1) ? -1 : real(file, bytes, size);
}

#define WRAP_STATVFS(name)                                                         \
  int name(const char* path, struct name* status) {                                \
    FIND_REAL(name);                                                               \
    int result = real(path, status);                                               \
    if (!result && control && control->free_bytes >= 0)                            \
      status->f_bavail = status->f_bfree = control->free_bytes / status->f_frsize; \
    return result;                                                                 \
  }
WRAP_STATVFS(statvfs)
WRAP_STATVFS(statvfs64)

// Each node connects from a loopback address of its own, so that a firewall can tell them apart.
int connect(int socket, __CONST_SOCKADDR_ARG target, socklen_t size) {
  FIND_REAL(connect);
  if (control && control->source_address && target.__sockaddr__->sa_family == AF_INET) {
    struct sockaddr_in source = {.sin_family = AF_INET};
    source.sin_addr.s_addr = htonl(control->source_address);
    // EINVAL means that the socket has an address already.
    if (bind(socket, &source, sizeof source) && errno != EINVAL) return -1;
  }
  return real(socket, target, size);
}
