/* A load generator for etcd's KV service over many keys: one thread, poll, and a minimal HTTP/2 client.
 *
 *   cc -O2 -o etcdload etcdload.c                          (add -DWITH_TLS -lssl for TLS)
 *   etcdload [options] PORT
 *
 * Each connection to the loopback address keeps `streams` calls in flight, unless `rate` limits the calls per second.
 * Each watcher has a connection of its own, and watches all keys.  Prints one line of JSON.
 *
 * Operations: fill (put each key once, in scattered order), put, get (linearizable), txn (compare the key's revision,
 * then put it or else get it, as Kubernetes does), list (a page of 500 keys, and the count of the remaining ones).
 *
 * A call has succeeded if it returns a message within five seconds.
 * Exit code: 0 if the run completed, 1 if not, 2 for bad usage.
 */
#include <arpa/inet.h>
#include <errno.h>
#include <fcntl.h>
#include <getopt.h>
#include <netinet/tcp.h>
#include <poll.h>
#include <signal.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <unistd.h>
#ifdef WITH_TLS
#include <openssl/ssl.h>
#endif

typedef unsigned char byte;
enum { DATA = 0, HEADERS = 1, RST_STREAM = 3, SETTINGS = 4, PING = 6, WINDOW_UPDATE = 8 }; /* frame types */
enum { END_STREAM = 1, ACK = 1, END_HEADERS = 4 };                                          /* frame flags */
enum { FRAME_HEADER = 9, MAX_FRAME = 16384, RECEIVE_WINDOW = 1 << 28, BUFFER = 1 << 20 };
enum { MAX_STREAMS = 256, MAX_VALUE = 15000, REQUEST_OVERHEAD = 600, PAGE_KEYS = 500, TIMEOUT_S = 5, MAX_SAMPLES = 1 << 25 };

typedef enum { FILL, PUT, GET, TXN, LIST, OPERATION_COUNT } operation;
static const char *operation_names[] = {"fill", "put", "get", "txn", "list"};
static const char *methods[] = {"Put", "Put", "Range", "Txn", "Range"};

/* --- command-line options --- */

static operation op = PUT;
static int connections = 1, streams = 1, watchers = 0, value_size = 1024;
static long keys = 1000, lease = 0, revision = 0;
static double seconds = 5, rate = 0;
static const char *token = "";

static void die(const char *message) {
    fprintf(stderr, "etcdload: %s\n", message);
    exit(1);
}

static double now_s(void) {
    struct timespec t;
    clock_gettime(CLOCK_MONOTONIC, &t);
    return (double)t.tv_sec + (double)t.tv_nsec / 1e9;
}

/* --- protobuf: each function returns the end of what it has written --- */

static byte *put_varint(byte *to, uint64_t value) {
    for (; value >= 0x80; value >>= 7) *to++ = (byte)(value | 0x80);
    *to++ = (byte)value;
    return to;
}

static byte *put_integer(byte *to, int field, uint64_t value) { return put_varint(put_varint(to, field << 3), value); }

static byte *put_bytes(byte *to, int field, const void *content, long size) {
    to = put_varint(put_varint(to, field << 3 | 2), size);
    memcpy(to, content, size);
    return to + size;
}

/* --- connections --- */

typedef struct {
    int id, has_message; /* `id` is 0 if the slot is free */
    double started_s;
} call;

typedef struct {
    int fd, is_watcher, next_stream, in_flight, in_size, out_size;
    long send_window, unacknowledged;
    void *tls;
    call calls[MAX_STREAMS];
    byte in[BUFFER], out[BUFFER];
} connection;

#ifdef WITH_TLS
static void start_tls(connection *c) {
    static SSL_CTX *context;
    if (!context) context = SSL_CTX_new(TLS_client_method());
    c->tls = SSL_new(context);
    SSL_set_mode(c->tls, SSL_MODE_ENABLE_PARTIAL_WRITE | SSL_MODE_ACCEPT_MOVING_WRITE_BUFFER);
    SSL_set_alpn_protos(c->tls, (const byte *)"\2h2", 3);
    if (SSL_set_fd(c->tls, c->fd) != 1 || SSL_connect(c->tls) != 1) die("the TLS handshake failed");
}

/* Reads or writes, and returns the number of bytes, which is 0 if the call would block. */
static int transfer(connection *c, byte *data, int size, int is_write) {
    int total = 0, n = 1;
    while (total < size && n > 0) { /* Each call transfers only one record. */
        n = is_write ? SSL_write(c->tls, data + total, size - total) : SSL_read(c->tls, data + total, size - total);
        int error = SSL_get_error(c->tls, n);
        if (n > 0) total += n;
        else if (error != SSL_ERROR_WANT_READ && error != SSL_ERROR_WANT_WRITE) die("the server closed a connection");
    }
    return total;
}
#else
static void start_tls(connection *c) { (void)c; }

/* Reads or writes, and returns the number of bytes, which is 0 if the call would block. */
static int transfer(connection *c, byte *data, int size, int is_write) {
    ssize_t n = is_write ? write(c->fd, data, size) : read(c->fd, data, size);
    if (n == 0 || (n < 0 && errno != EAGAIN)) die("the server closed a connection");
    return n < 0 ? 0 : (int)n;
}
#endif

static void put_uint32(byte *to, uint32_t value) {
    value = htonl(value);
    memcpy(to, &value, 4);
}

static uint32_t get_uint32(const byte *from) {
    uint32_t value;
    memcpy(&value, from, 4);
    return ntohl(value);
}

static void send_frame(connection *c, int type, int flags, int stream, const void *payload, long size) {
    byte *to = c->out + c->out_size;
    put_uint32(to, size << 8 | type);
    to[4] = (byte)flags;
    put_uint32(to + 5, stream);
    memcpy(to + FRAME_HEADER, payload, size);
    c->out_size += FRAME_HEADER + size;
}

static void send_window_update(connection *c, int stream, long increment) {
    byte payload[4];
    put_uint32(payload, increment);
    send_frame(c, WINDOW_UPDATE, 0, stream, payload, 4);
}

static byte *put_hpack_string(byte *to, const char *text) {
    size_t size = strlen(text);
    if (size < 127) *to++ = (byte)size;
    else *to++ = 127, to = put_varint(to, size - 127);
    memcpy(to, text, size);
    return to + size;
}

/* A connection calls only one method. Its first call adds the headers to the HPACK table, and later ones refer to them. */
static void send_headers(connection *c, const char *path) {
    const char *headers[][2] = {
        {":path", path}, {":authority", "localhost"}, {"content-type", "application/grpc"}, {"te", "trailers"}, {"token", token}};
    int count = *token ? 5 : 4;
    byte block[1024], *to = block;
    *to++ = 0x83;                 /* :method POST */
    *to++ = c->tls ? 0x87 : 0x86; /* :scheme */
    for (int i = 0; i < count; i++) {
        *to++ = c->next_stream == 1 ? 0x40 : 0x80 | (61 + count - i);
        if (c->next_stream == 1) to = put_hpack_string(put_hpack_string(to, headers[i][0]), headers[i][1]);
    }
    send_frame(c, HEADERS, END_HEADERS, c->next_stream, block, to - block);
}

static void send_request(connection *c, const char *path, const byte *message, long size) {
    byte framed[MAX_FRAME];
    framed[0] = 0; /* not compressed */
    send_headers(c, path);
    put_uint32(framed + 1, size);
    memcpy(framed + 5, message, size);
    send_frame(c, DATA, c->is_watcher ? 0 : END_STREAM, c->next_stream, framed, 5 + size);
    c->send_window -= 5 + size;
    c->next_stream += 2;
}

static void open_connection(connection *c, int port) {
    static const char preface[] = "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
    struct sockaddr_in address = {.sin_family = AF_INET, .sin_port = htons(port), .sin_addr = {htonl(INADDR_LOOPBACK)}};
    int one = 1;
    c->fd = socket(AF_INET, SOCK_STREAM, 0);
    if (connect(c->fd, (struct sockaddr *)&address, sizeof address)) die("cannot connect");
    setsockopt(c->fd, IPPROTO_TCP, TCP_NODELAY, &one, sizeof one);
    start_tls(c);
    fcntl(c->fd, F_SETFL, O_NONBLOCK);
    c->next_stream = 1;
    c->send_window = 65535;
    memcpy(c->out, preface, c->out_size = sizeof preface - 1);
    byte settings[6] = {0, 4}; /* SETTINGS_INITIAL_WINDOW_SIZE */
    put_uint32(settings + 2, RECEIVE_WINDOW);
    send_frame(c, SETTINGS, 0, 0, settings, sizeof settings);
    send_window_update(c, 0, RECEIVE_WINDOW);
}

/* --- requests --- */

static byte value[MAX_VALUE];
static float latencies_s[MAX_SAMPLES];
static long sent, succeeded, failed, watched_bytes;

static void start_watch(connection *c) {
    byte create[64], request[64];
    byte *end = put_bytes(put_bytes(create, 1, "/registry/", 10), 2, "/registry0", 10);
    send_request(c, "/etcdserverpb.Watch/Watch", request, put_bytes(request, 1, create, end - create) - request);
}

static byte *put_txn(byte *to, const char *key, const byte *put, long put_size) {
    byte part[MAX_FRAME], range[128];
    byte *end = put_integer(put_integer(part, 1, 1), 2, 2); /* mod_revision is greater than */
    end = put_integer(put_bytes(end, 3, key, strlen(key)), 6, 0);
    to = put_bytes(to, 1, part, end - part);
    to = put_bytes(to, 2, part, put_bytes(part, 2, put, put_size) - part);
    end = put_bytes(part, 1, range, put_bytes(range, 1, key, strlen(key)) - range);
    return put_bytes(to, 3, part, end - part);
}

static void start_call(connection *c) {
    static char path[64];
    char key[64];
    byte request[MAX_FRAME], txn[MAX_FRAME];
    if (!*path) snprintf(path, sizeof path, "/etcdserverpb.KV/%s", methods[op]);
    long number = op == FILL ? sent * 7919 % keys : random() % keys;
    snprintf(key, sizeof key, "/registry/pods/ns-%03ld/pod-%09ld", number % 1000, number);
    call *slot = c->calls;
    while (slot->id) slot++;
    *slot = (call){c->next_stream, 0, now_s()};
    c->in_flight++;
    sent++;
    byte *end = put_bytes(request, 1, key, strlen(key));
    if (op == LIST) end = put_integer(put_bytes(end, 2, "/registry0", 10), 3, PAGE_KEYS);
    if (op == LIST && revision) end = put_integer(end, 4, revision);
    if (op != LIST && op != GET) {
        memcpy(value, &sent, sizeof sent);
        end = put_bytes(end, 2, value, value_size);
        if (lease) end = put_integer(end, 3, lease);
    }
    if (op == TXN) send_request(c, path, txn, put_txn(txn, key, request, end - request) - txn);
    else send_request(c, path, request, end - request);
}

static int may_start_call(const connection *c, double elapsed_s) {
    return !c->is_watcher && c->in_flight < streams && c->send_window > value_size + REQUEST_OVERHEAD &&
           (op != FILL || sent < keys) && (!rate || sent < rate * elapsed_s);
}

/* --- responses --- */

static void on_call_frame(connection *c, int stream, int has_message, int is_last) {
    for (call *slot = c->calls; slot < c->calls + streams; slot++) {
        if (slot->id != stream) continue;
        slot->has_message |= has_message;
        if (!is_last) return;
        double latency_s = now_s() - slot->started_s;
        if (slot->has_message && latency_s < TIMEOUT_S) latencies_s[succeeded++ % MAX_SAMPLES] = (float)latency_s;
        else failed++;
        slot->id = 0;
        c->in_flight--;
        return;
    }
}

static void on_frame(connection *c, const byte *frame, int size) {
    int type = frame[3], flags = frame[4], stream = get_uint32(frame + 5);
    if (type == SETTINGS && !(flags & ACK)) send_frame(c, SETTINGS, ACK, 0, "", 0);
    if (type == PING && !(flags & ACK)) send_frame(c, PING, ACK, 0, frame + FRAME_HEADER, size);
    if (type == WINDOW_UPDATE && !stream) c->send_window += get_uint32(frame + FRAME_HEADER);
    if (type == DATA) c->unacknowledged += size;
    if (type == DATA && c->is_watcher) watched_bytes += size;
    if (!stream || (type != DATA && type != HEADERS && type != RST_STREAM)) return;
    int is_last = type == RST_STREAM || (flags & END_STREAM);
    if (!c->is_watcher) on_call_frame(c, stream, type == DATA && size, is_last);
    else if (is_last) die("the server ended a watch");
}

static void on_readable(connection *c) {
    int offset = 0;
    c->in_size += transfer(c, c->in + c->in_size, BUFFER - c->in_size, 0);
    while (c->in_size - offset >= FRAME_HEADER) {
        int size = get_uint32(c->in + offset) >> 8;
        if (c->in_size - offset < FRAME_HEADER + size) break;
        on_frame(c, c->in + offset, size);
        offset += FRAME_HEADER + size;
    }
    memmove(c->in, c->in + offset, c->in_size -= offset);
    if (c->unacknowledged > RECEIVE_WINDOW / 64) {
        send_window_update(c, 0, c->unacknowledged);
        if (c->is_watcher) send_window_update(c, 1, c->unacknowledged);
        c->unacknowledged = 0;
    }
}

/* --- main loop --- */

static volatile sig_atomic_t stop_requested;

static void on_sigterm(int number) { stop_requested = number; }

static double run(connection *all, int count) {
    struct pollfd *polls = calloc(count, sizeof *polls);
    double start_s = now_s(), elapsed_s = 0;
    while (!stop_requested && (op == FILL ? succeeded + failed < keys : elapsed_s < seconds)) {
        for (int i = 0; i < count; i++) {
            connection *c = all + i;
            while (may_start_call(c, elapsed_s)) start_call(c);
            int n = c->out_size ? transfer(c, c->out, c->out_size, 1) : 0;
            if (n) memmove(c->out, c->out + n, c->out_size -= n);
            polls[i] = (struct pollfd){c->fd, POLLIN | (c->out_size ? POLLOUT : 0), 0};
        }
        poll(polls, count, rate ? 1 : 100);
        for (int i = 0; i < count; i++)
            if (polls[i].revents & ~POLLOUT) on_readable(all + i);
        elapsed_s = now_s() - start_s;
    }
    for (int i = 0; i < count; i++)
        for (call *slot = all[i].calls; slot < all[i].calls + streams; slot++)
            failed += slot->id && now_s() - slot->started_s >= TIMEOUT_S;
    return elapsed_s;
}

static int compare_floats(const void *a, const void *b) {
    return (*(const float *)a > *(const float *)b) - (*(const float *)a < *(const float *)b);
}

static void print_result(double elapsed_s) {
    long n = succeeded < MAX_SAMPLES ? succeeded : MAX_SAMPLES;
    qsort(latencies_s, n, sizeof *latencies_s, compare_floats);
    printf("{\"succeeded\": %ld, \"failed\": %ld, \"per_second\": %.1f, \"p50_ms\": %.2f, \"p99_ms\": %.2f, "
           "\"max_ms\": %.2f, \"watched_bytes\": %ld}\n",
           succeeded, failed, succeeded / elapsed_s, 1e3 * latencies_s[n / 2], 1e3 * latencies_s[n * 99 / 100],
           1e3 * latencies_s[n ? n - 1 : 0], watched_bytes);
}

static void usage(void) {
    fputs("usage: etcdload [--op fill|put|get|txn|list] [--connections N] [--streams N] [--watchers N] [--keys N]\n"
          "                [--size BYTES] [--seconds S] [--rate PER_SECOND] [--lease ID] [--token TOKEN]\n"
          "                [--revision OF_LISTS] PORT\n",
          stderr);
    exit(2);
}

static void parse_arguments(int argc, char **argv) {
    static const struct option options[] = {
        {"op", 1, 0, 'o'},    {"connections", 1, 0, 'c'}, {"streams", 1, 0, 'm'}, {"watchers", 1, 0, 'w'},
        {"keys", 1, 0, 'k'},  {"size", 1, 0, 'v'},        {"seconds", 1, 0, 's'}, {"rate", 1, 0, 'r'},
        {"lease", 1, 0, 'l'}, {"token", 1, 0, 't'},       {"revision", 1, 0, 'e'}, {0, 0, 0, 0}};
    for (int o; (o = getopt_long(argc, argv, "", options, NULL)) != -1;) {
        switch (o) {
        case 'o':
            for (op = FILL; op < OPERATION_COUNT && strcmp(optarg, operation_names[op]); op++) {}
            break;
        case 'c': connections = atoi(optarg); break;
        case 'm': streams = atoi(optarg); break;
        case 'w': watchers = atoi(optarg); break;
        case 'k': keys = atol(optarg); break;
        case 'v': value_size = atoi(optarg); break;
        case 's': seconds = atof(optarg); break;
        case 'r': rate = atof(optarg); break;
        case 'l': lease = atol(optarg); break;
        case 'e': revision = atol(optarg); break;
        case 't': token = optarg; break;
        default: usage();
        }
    }
    if (optind != argc - 1 || op == OPERATION_COUNT || connections < 1 || watchers < 0 || keys < 1 || streams < 1 ||
        streams > MAX_STREAMS || value_size < 0 || value_size > MAX_VALUE || strlen(token) > 800 ||
        streams * (value_size + REQUEST_OVERHEAD) > BUFFER / 2)
        usage();
}

int main(int argc, char **argv) {
    parse_arguments(argc, argv);
    signal(SIGTERM, on_sigterm);
    signal(SIGPIPE, SIG_IGN);
    for (size_t i = 0; i < sizeof value; i++) value[i] = (byte)random();
    srandom(getpid());
    connection *all = calloc(connections + watchers, sizeof *all);
    if (!all) die("out of memory");
    for (int i = 0; i < connections + watchers; i++) {
        all[i].is_watcher = i >= connections;
        open_connection(all + i, atoi(argv[optind]));
        if (all[i].is_watcher) start_watch(all + i);
    }
    print_result(run(all, connections + watchers));
    return 0;
}
