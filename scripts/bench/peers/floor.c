// The least that three synced copies cost: a socket in, two sockets out, and three appends with
// group commit. It has no index, checksum, JSON, deadline or failure handling, and a GET returns a
// constant. It expects each request in one read, as the benchmark's generator sends them.
//
// Usage, once for each of three processes: floor CLIENT_PORT PEER_PORT PEER_PORT_A PEER_PORT_B

#define _GNU_SOURCE
#include <arpa/inet.h>
#include <fcntl.h>
#include <netinet/tcp.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <unistd.h>

enum { kRecordBytes = 1130, kLogBytes = 32 << 20, kEventsMax = 256, kWaitingMax = 4096 };
enum { kReadBytes = 1 << 19, kPeers = 2 };
typedef enum { kListener, kClient, kFromPeer, kToPeer } Kind;

typedef struct {
  int fd;
  Kind kind;
  // Bytes of records: received from a peer, and acknowledged to or by it.
  uint64_t received, acknowledged;
} Link;

typedef struct {
  int fd, copies;
  uint64_t end;
} Waiting;

static int poller;
static Link *from_peers[kPeers], *to_peers[kPeers];
static char input[kReadBytes], own[kEventsMax * kRecordBytes];
static char batch[sizeof own + kPeers * kReadBytes], found[2048], created[1024];
static size_t own_bytes, batch_bytes;
static Waiting waiting[kWaitingMax];
static uint64_t started, responded, sent_bytes;

static long Checked(long result, const char* call) {
  if (result >= 0) return result;
  perror(call);
  exit(1);
}

static void Send(int fd, const void* bytes, size_t size) {
  Checked(send(fd, bytes, size, MSG_NOSIGNAL), "send");
}

static Link* Watch(int fd, Kind kind) {
  const int on = 1;
  Link* link = calloc(1, sizeof *link);
  *link = (Link){.fd = fd, .kind = kind};
  setsockopt(fd, IPPROTO_TCP, TCP_NODELAY, &on, sizeof on);
  struct epoll_event event = {.events = EPOLLIN, .data.ptr = link};
  Checked(epoll_ctl(poller, EPOLL_CTL_ADD, fd, &event), "epoll_ctl");
  return link;
}

// Listens on a loopback port, or connects to it within 30 s.
static int Open(const char* port, int listens) {
  const struct sockaddr_in address = {
      .sin_family = AF_INET, .sin_port = htons(atoi(port)), .sin_addr = {htonl(INADDR_LOOPBACK)}};
  const struct sockaddr* to = (const struct sockaddr*)&address;
  for (int tries = 0; tries < 3000; tries++, usleep(10000)) {
    const int fd = Checked(socket(AF_INET, SOCK_STREAM, 0), "socket");
    const int on = 1;
    // A port from free_ports is in TIME_WAIT.
    Checked(setsockopt(fd, SOL_SOCKET, SO_REUSEADDR, &on, sizeof on), "setsockopt");
    if (listens ? bind(fd, to, sizeof address) == 0 && listen(fd, 512) == 0
                : connect(fd, to, sizeof address) == 0) {
      return fd;
    }
    close(fd);
  }
  return Checked(-1, port);
}

static void Read(Link* link) {
  const ssize_t size = read(link->fd, input, sizeof input);
  if (size <= 0) {
    if (link->kind != kClient) exit(1);
    close(link->fd);
    free(link);
  } else if (link->kind == kToPeer) {
    memcpy(&link->acknowledged, input + size - sizeof(uint64_t), sizeof(uint64_t));
  } else if (link->kind == kFromPeer) {
    memcpy(batch + batch_bytes, input, size);
    batch_bytes += size;
    link->received += size;
  } else if (input[0] == 'G') {
    Send(link->fd, found, strlen(found));
  } else {
    memcpy(own + own_bytes, input, kRecordBytes);
    own_bytes += kRecordBytes;
    const int copies = memmem(input, 80, "w=2", 3) != NULL ? 2 : 1;
    waiting[started++ % kWaitingMax] = (Waiting){link->fd, copies, sent_bytes + own_bytes};
  }
}

// Replicates what has arrived, syncs it with one call, and acknowledges it.
static void Commit(int log) {
  static size_t log_end;
  for (int peer = 0; peer < kPeers && own_bytes > 0; peer++) {
    Send(to_peers[peer]->fd, own, own_bytes);
  }
  memcpy(batch + batch_bytes, own, own_bytes);
  batch_bytes += own_bytes;
  sent_bytes += own_bytes;
  if (batch_bytes > 0) {
    if (log_end + batch_bytes > kLogBytes) log_end = 0;
    log_end += Checked(pwrite(log, batch, batch_bytes, log_end), "pwrite");
    Checked(fdatasync(log), "fdatasync");
  }
  own_bytes = batch_bytes = 0;
  for (int peer = 0; peer < kPeers; peer++) {
    Link* link = from_peers[peer];
    if (link->acknowledged == link->received) continue;
    link->acknowledged = link->received;
    Send(link->fd, &link->acknowledged, sizeof link->acknowledged);
  }
  for (; responded < started; responded++) {
    const Waiting* next = &waiting[responded % kWaitingMax];
    const int is_copied =
        to_peers[0]->acknowledged >= next->end || to_peers[1]->acknowledged >= next->end;
    if (next->copies > 1 && !is_copied) break;
    Send(next->fd, created, strlen(created));
  }
}

int main(int count, char** arguments) {
  if (count != 5) return 2;
  // The responses are as long as Stele's.
  sprintf(found, "HTTP/1.1 200 OK\r\nContent-Length: 1550\r\n\r\n%1550s", "");
  sprintf(created, "HTTP/1.1 201 Created\r\nContent-Length: 550\r\n\r\n%550s", "");
  // The log is written once in advance, so that a sync never has to change the file's size.
  const int log = Checked(open("records", O_WRONLY | O_CREAT, 0600), "open");
  for (int at = 0; at < kLogBytes; at += 4096) Checked(write(log, batch, 4096), "write");
  Checked(fsync(log), "fsync");
  poller = Checked(epoll_create1(0), "epoll_create1");
  const int for_peers = Open(arguments[2], 1);
  for (int peer = 0; peer < kPeers; peer++) {
    to_peers[peer] = Watch(Open(arguments[3 + peer], 0), kToPeer);
  }
  for (int peer = 0; peer < kPeers; peer++) {
    from_peers[peer] = Watch(Checked(accept(for_peers, NULL, NULL), "accept"), kFromPeer);
  }
  Watch(Open(arguments[1], 1), kListener);
  for (;;) {
    struct epoll_event events[kEventsMax];
    const int ready = epoll_wait(poller, events, kEventsMax, -1);
    for (int at = 0; at < ready; at++) {
      Link* link = events[at].data.ptr;
      if (link->kind == kListener) {
        Watch(Checked(accept(link->fd, NULL, NULL), "accept"), kClient);
      } else {
        Read(link);
      }
    }
    Commit(log);
  }
}
