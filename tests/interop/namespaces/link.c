/* A network link with delay, loss, a rate and an MTU, between two TUN devices. It needs no netem.
 *
 * It creates `link0` in the network namespace that it starts in (the servers'), moves into a new one (the
 * clients'), creates `link0` there too, and prints `ready`. It ends when its standard input does.
 *
 * Each line of standard input is about one direction, 0 for up (from the clients) and 1 for down. The answer
 * is that direction's `struct counters`. A line is either `DIRECTION` alone, or `DIRECTION` and the fields
 * of `struct shape` in order. `network.rs` documents both. Packets are never reordered. */
#define _GNU_SOURCE
#include <fcntl.h>
#include <linux/if_tun.h>
#include <net/if.h>
#include <netinet/in.h>
#include <poll.h>
#include <sched.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <time.h>
#include <unistd.h>

#define NS_PER_S 1000000000LL
/* How many packets are read from one device before the other one and the due packets get their turn. */
#define READ_BATCH 64
/* How much of a packet an ICMP error quotes. */
#define QUOTE_BYTES 512

typedef unsigned char byte;

struct shape {
    long long delay_ns, bits_per_s, queue_bytes, mtu, reports_mtu, drops_udp, forger;
    double loss;
};

struct counters {
    long long offered_packets, delivered_bytes, forged_errors;
};

struct packet {
    struct packet *next;
    long long due;
    int size;
    byte data[];
};

struct direction {
    int from, to;
    struct shape shape;
    struct counters counters;
    /* When the packets that wait for the rate limit will have been transmitted. */
    long long idle_at;
    struct packet *first, *last;
};

enum icmp_error { TOO_BIG, PORT_UNREACHABLE };
enum forger { NO_FORGER, OFF_PATH, ON_PATH };

static void fail(const char *what) {
    perror(what);
    exit(1);
}

static long long now_ns(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec * NS_PER_S + now.tv_nsec;
}

static int create_device(void) {
    struct ifreq request = {.ifr_name = "link0", .ifr_flags = IFF_TUN | IFF_NO_PI};
    int device = open("/dev/net/tun", O_RDWR | O_NONBLOCK);
    if (device < 0 || ioctl(device, TUNSETIFF, &request) < 0) fail("/dev/net/tun");
    return device;
}

static int is_ipv6(const byte *packet) { return packet[0] >> 4 == 6; }

static int protocol_of(const byte *packet) {
    if (!is_ipv6(packet)) return packet[9];
    return packet[6] == IPPROTO_FRAGMENT ? packet[40] : packet[6];
}

static void put_u16(byte *at, unsigned value) {
    at[0] = value >> 8;
    at[1] = value;
}

/* The Internet checksum (RFC 1071) of `data`, added to `sum`. */
static unsigned checksum(unsigned sum, const byte *data, int size) {
    for (int i = 0; i < size; i++) sum += i % 2 ? data[i] : data[i] << 8;
    while (sum >> 16) sum = (sum & 0xffff) + (sum >> 16);
    return ~sum & 0xffff;
}

/* Answers `packet` with an ICMP error (RFC 792, RFC 1191, RFC 4443) in the name of its destination. */
static void send_error(const struct direction *direction, enum icmp_error error, const byte *packet,
                       int size) {
    byte reply[40 + 8 + QUOTE_BYTES] = {0};
    int header = is_ipv6(packet) ? 40 : 20, length = 8 + (size < QUOTE_BYTES ? size : QUOTE_BYTES);
    byte *icmp = reply + header;
    /* A forger off the path can guess the IP and UDP headers, but not the payload. */
    int is_guessed = error == PORT_UNREACHABLE && direction->shape.forger == OFF_PATH;
    memcpy(icmp + 8, packet, is_guessed ? header + 8 : length - 8);
    if (error == TOO_BIG) put_u16(icmp + 6, direction->shape.mtu);
    if (is_ipv6(packet)) {
        reply[0] = 0x60, reply[6] = IPPROTO_ICMPV6, reply[7] = 64;
        put_u16(reply + 4, length);
        memcpy(reply + 8, packet + 24, 16);
        memcpy(reply + 24, packet + 8, 16);
        put_u16(icmp, error == TOO_BIG ? 0x0200 : 0x0104);
        /* The pseudo-header consists of both addresses, the length and the protocol. */
        put_u16(icmp + 2, checksum(length + IPPROTO_ICMPV6, reply + 8, 32 + length));
    } else {
        reply[0] = 0x45, reply[8] = 64, reply[9] = IPPROTO_ICMP;
        put_u16(reply + 2, header + length);
        memcpy(reply + 12, packet + 16, 4);
        memcpy(reply + 16, packet + 12, 4);
        put_u16(reply + 10, checksum(0, reply, header));
        put_u16(icmp, error == TOO_BIG ? 0x0304 : 0x0303);
        put_u16(icmp + 2, checksum(0, icmp, length));
    }
    if (write(direction->from, reply, header + length) < 0) perror("an ICMP error");
}

/* Drops a packet, or queues it until it is due. */
static void offer(struct direction *direction, const byte *data, int size) {
    const struct shape *shape = &direction->shape;
    int protocol = protocol_of(data);
    /* Router solicitations and the like are not the clients' traffic. */
    if (protocol == IPPROTO_UDP || protocol == IPPROTO_TCP) direction->counters.offered_packets++;
    if (protocol == IPPROTO_UDP && shape->drops_udp) return;
    if (protocol == IPPROTO_UDP && shape->forger != NO_FORGER) {
        send_error(direction, PORT_UNREACHABLE, data, size);
        direction->counters.forged_errors++;
    }
    if (shape->mtu && size > shape->mtu) {
        if (shape->reports_mtu) send_error(direction, TOO_BIG, data, size);
        return;
    }
    if (drand48() < shape->loss) return;

    long long now = now_ns();
    if (direction->idle_at < now || !shape->bits_per_s) direction->idle_at = now;
    if (shape->bits_per_s) {
        double queued_bytes = (double)(direction->idle_at - now) / NS_PER_S * shape->bits_per_s / 8;
        if (queued_bytes > shape->queue_bytes) return;
        direction->idle_at += size * 8 * NS_PER_S / shape->bits_per_s;
    }
    struct packet *packet = malloc(sizeof *packet + size);
    if (!packet) fail("malloc");
    packet->next = NULL, packet->due = direction->idle_at + shape->delay_ns, packet->size = size;
    memcpy(packet->data, data, size);
    *(direction->first ? &direction->last->next : &direction->first) = packet;
    direction->last = packet;
}

static void receive(struct direction *direction) {
    static byte data[65536];
    for (int i = 0, size; i < READ_BATCH && (size = read(direction->from, data, sizeof data)) > 0; i++)
        offer(direction, data, size);
}

/* Delivers the packets that are due, and returns the nanoseconds until the next one is, at most a second. */
static long long deliver(struct direction *direction) {
    for (struct packet *packet; (packet = direction->first); free(packet)) {
        long long wait = packet->due - now_ns();
        if (wait > 0) return wait < NS_PER_S ? wait : NS_PER_S;
        if (write(direction->to, packet->data, packet->size) > 0)
            direction->counters.delivered_bytes += packet->size;
        direction->first = packet->next;
    }
    return NS_PER_S;
}

/* The next line is written only after the answer to this one, so none stays behind in stdio's buffer. */
static void execute_line(struct direction directions[2]) {
    char line[256];
    if (!fgets(line, sizeof line, stdin)) exit(0);
    unsigned index;
    struct shape new;
    int fields = sscanf(line, "%u %lld %lld %lld %lld %lld %lld %lld %lf", &index, &new.delay_ns,
                        &new.bits_per_s, &new.queue_bytes, &new.mtu, &new.reports_mtu, &new.drops_udp,
                        &new.forger, &new.loss);
    if ((fields != 1 && fields != 9) || index > 1) {
        fprintf(stderr, "link: expected 0 or 1, alone or with 8 numbers: %s", line);
        exit(1);
    }
    if (fields == 9) directions[index].shape = new;
    const struct counters *counters = &directions[index].counters;
    printf("%lld %lld %lld\n", counters->offered_packets, counters->delivered_bytes, counters->forged_errors);
}

int main(void) {
    int servers = create_device();
    if (unshare(CLONE_NEWNET) < 0) fail("unshare");
    int clients = create_device();
    struct direction directions[2] = {{.from = clients, .to = servers}, {.from = servers, .to = clients}};
    setlinebuf(stdout);
    puts("ready");
    for (;;) {
        long long up = deliver(&directions[0]), down = deliver(&directions[1]), wait = up < down ? up : down;
        struct timespec timeout = {wait / NS_PER_S, wait % NS_PER_S};
        struct pollfd inputs[] = {{clients, POLLIN, 0}, {servers, POLLIN, 0}, {STDIN_FILENO, POLLIN, 0}};
        if (ppoll(inputs, 3, &timeout, NULL) <= 0) continue;
        for (int i = 0; i < 2; i++)
            if (inputs[i].revents) receive(&directions[i]);
        if (inputs[2].revents) execute_line(directions);
    }
}
