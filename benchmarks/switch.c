/* A switch between network namespaces with a delay, for kernels that have no netem queue.

   switch DELAY_US RATE_BITS QUEUE_BYTES NAMESPACE...

   Makes a TAP device eth0 in every namespace and carries frames between them: each is held for DELAY_US (one way),
   then leaves its port at RATE_BITS per second (0: no limit), and is dropped where more than QUEUE_BYTES wait. Host i has
   the address 02:00:00:00:00:(i+1). Prints "ready" when the devices exist; SIGTERM ends it. */

#define _GNU_SOURCE
#include <fcntl.h>
#include <linux/if.h>
#include <linux/if_tun.h>
#include <poll.h>
#include <sched.h>
#include <signal.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/prctl.h>
#include <time.h>
#include <unistd.h>

enum { PORTS = 64, HEADER = 10, FRAME = 1514, LARGEST = 70000 };
static const uint64_t SECOND = 1000000000ull, SHORTEST_NAP = 100000, LONGEST_NAP = 1000000; /* ns */

struct packet {
  struct packet *next;
  uint64_t due;
  int length;
  char data[];
};

static struct {
  struct packet *first, *last;
  uint64_t free_at; /* when the wire of this port has sent what it was given */
} out[PORTS];

static int device[PORTS], ports;
static uint64_t delay, rate, queue, nap;
static volatile sig_atomic_t stopped;

static void stop(int signal) { stopped = signal; }

static void fail(const char *what) {
  perror(what);
  exit(1);
}

static uint64_t now(void) {
  struct timespec t;
  clock_gettime(CLOCK_MONOTONIC, &t);
  return (uint64_t)t.tv_sec * SECOND + (uint64_t)t.tv_nsec;
}

/* The kernel hands over frames of up to 64 KB that stand for many packets, each with headers of its own. */
static uint64_t bytes_on_the_wire(const char *frame, int length) {
  uint16_t headers, payload;
  uint64_t bytes = (uint64_t)(length - HEADER);
  memcpy(&headers, frame + 2, 2);
  memcpy(&payload, frame + 4, 2);
  if (frame[1] && payload && bytes > headers) bytes += ((bytes - headers + payload - 1) / payload - 1) * headers;
  return bytes;
}

static void enqueue(int port, const char *frame, int length, uint64_t at) {
  uint64_t start = at + delay - nap; /* the naps of the loop add their mean */
  if (rate) {
    uint64_t bytes = bytes_on_the_wire(frame, length), first = bytes < FRAME ? bytes : FRAME;
    if (out[port].free_at > start) {
      if ((double)(out[port].free_at - start) / 8e9 * (double)rate > (double)queue) return;
      start = out[port].free_at;
    }
    out[port].free_at = start + (uint64_t)((double)bytes * 8e9 / (double)rate);
    start += (uint64_t)((double)first * 8e9 / (double)rate);
  }
  struct packet *packet = malloc(sizeof *packet + (size_t)length);
  if (!packet) fail("malloc");
  packet->next = NULL, packet->due = start, packet->length = length;
  memcpy(packet->data, frame, (size_t)length);
  if (out[port].last) out[port].last->next = packet;
  else out[port].first = packet;
  out[port].last = packet;
}

/* Write what is due; return when the next packet will be, or UINT64_MAX. */
static uint64_t deliver(void) {
  uint64_t time = now(), next = UINT64_MAX;
  for (int port = 0; port < ports; port++) {
    struct packet *packet;
    while ((packet = out[port].first) && packet->due <= time) {
      out[port].first = packet->next;
      if (!packet->next) out[port].last = NULL;
      if (write(device[port], packet->data, (size_t)packet->length) < 0) { /* the host's own queue is full, or its link is down: lost */ }
      free(packet);
    }
    if (packet && packet->due < next) next = packet->due;
  }
  return next;
}

static void take_in(int port) {
  static char frame[LARGEST];
  for (uint64_t k = 0; k < 16 * (1 + nap / SHORTEST_NAP); k++) {
    int length = (int)read(device[port], frame, sizeof frame);
    if (length <= HEADER + 14) return;
    uint64_t time = now();
    const unsigned char *to = (const unsigned char *)frame + HEADER;
    if (to[0] & 1) { /* broadcast */
      for (int other = 0; other < ports; other++)
        if (other != port) enqueue(other, frame, length, time);
    } else if (to[0] == 2 && to[5] >= 1 && to[5] <= ports && to[5] - 1 != port) {
      enqueue(to[5] - 1, frame, length, time);
    }
  }
}

static int tap_in(const char *namespace) {
  char path[256];
  snprintf(path, sizeof path, "/run/netns/%s", namespace);
  int handle = open(path, O_RDONLY | O_CLOEXEC);
  if (handle < 0) fail(path);
  if (setns(handle, CLONE_NEWNET)) fail("setns");
  close(handle);
  int tap = open("/dev/net/tun", O_RDWR | O_NONBLOCK | O_CLOEXEC);
  if (tap < 0) fail("/dev/net/tun");
  struct ifreq request = {.ifr_flags = IFF_TAP | IFF_NO_PI | IFF_VNET_HDR};
  strcpy(request.ifr_name, "eth0");
  if (ioctl(tap, TUNSETIFF, &request)) fail("TUNSETIFF");
  if (ioctl(tap, TUNSETOFFLOAD, TUN_F_CSUM | TUN_F_TSO4 | TUN_F_TSO6)) perror("TUNSETOFFLOAD");
  return tap;
}

int main(int count, char **words) {
  if (count < 5 || count - 4 > PORTS) {
    fprintf(stderr, "usage: switch DELAY_US RATE_BITS QUEUE_BYTES NAMESPACE... (up to %d)\n", PORTS);
    return 2;
  }
  delay = (uint64_t)(atof(words[1]) * 1000), rate = strtoull(words[2], NULL, 10), queue = strtoull(words[3], NULL, 10);
  /* Each wake-up interrupts a host's computation, so nap for a tenth of the delay. */
  if (delay >= 5 * SHORTEST_NAP) nap = delay / 10 < SHORTEST_NAP ? SHORTEST_NAP : delay / 10;
  if (nap > LONGEST_NAP) nap = LONGEST_NAP;
  struct pollfd poll_on[PORTS];
  for (ports = 0; ports < count - 4; ports++) {
    device[ports] = tap_in(words[4 + ports]);
    poll_on[ports] = (struct pollfd){device[ports], POLLIN, 0};
  }
  struct sched_param priority = {.sched_priority = 10};
  if (sched_setscheduler(0, SCHED_FIFO, &priority)) perror("SCHED_FIFO");
  prctl(PR_SET_TIMERSLACK, 1);
  struct sigaction action = {.sa_handler = stop};
  sigaction(SIGTERM, &action, NULL);
  sigaction(SIGINT, &action, NULL);
  puts("ready");
  fflush(stdout);
  while (!stopped) {
    uint64_t next = deliver(), time = now(), wait = next > time ? next - time : 0;
    struct timespec until = {(time_t)(wait / SECOND), (long)(wait % SECOND)}, pause = {0, (long)nap}, at_once = {0, 0};
    struct timespec *limit = next == UINT64_MAX ? NULL : &until;
    if (nap && (!limit || wait)) {
      if (!limit) {
        ppoll(poll_on, (nfds_t)ports, NULL, NULL);
        pause.tv_nsec /= 2; /* as long as a frame on a busy link waits on average */
      }
      nanosleep(&pause, NULL);
      limit = &at_once;
    }
    if (ppoll(poll_on, (nfds_t)ports, limit, NULL) <= 0) continue;
    for (int port = 0; port < ports; port++)
      if (poll_on[port].revents & POLLIN) take_in(port);
  }
  return 0;
}
