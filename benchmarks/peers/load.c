/* Sends requests to a server, and measures how long it takes to answer.
 *
 *     load SYSTEM PORT CALLERS CONNECTIONS STEPS SECONDS < requests
 *
 * Each caller repeats its steps, and waits for each answer before it sends the next request. The
 * requests are prepared by the module of each system. First come the bytes that each connection
 * sends when it opens, then the steps of each caller. The head of each request is its size in 4
 * bytes, and the number of its answers in 1 byte.
 *
 * Two parts of requests are replaced: {{key---------}} by 16 digits that are different in each
 * repetition, and {{tag}} by the name of the work that the server has given to the caller.
 *
 * After SECONDS, each caller finishes its repetition. Otherwise, the unfinished ones would lower the
 * rate of a system with long latencies. The program then prints one JSON object. It exits with 1
 * after any unexpected answer.
 */
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <errno.h>
#include <netinet/tcp.h>
#include <stdarg.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <time.h>
#include <unistd.h>

#define KEY_SIZE 16
#define STREAMS 4096 /* more than a connection has in flight */

typedef unsigned char byte;

typedef struct {
    byte *at;
    size_t size, room;
} text;

typedef struct {
    text text;
    int answers, is_transaction; /* the latter for etcd */
} request;

typedef struct caller caller;

typedef struct {
    int socket, is_open;
    text in, out;
    caller **callers; /* all callers, of which some use this connection */
    caller *only;     /* the last of them; Redis needs a connection for each caller */
    uint32_t stream;  /* the next stream of HTTP/2 */
    caller *streams[STREAMS];
} connection;

struct caller {
    connection *link;
    request *steps;
    int step, missing; /* answers to the current step */
    int has_data;      /* etcd has answered with data, not only with a status */
    uint64_t key, begin_ns;
    text tag;
};

static int step_count, finished_callers;
static uint64_t next_key, begin_ns, end_ns = UINT64_MAX, total, *latencies_ns;
static size_t done;

static void fail(const char *format, ...) {
    va_list values;
    va_start(values, format);
    vfprintf(stderr, format, values);
    va_end(values);
    fputc('\n', stderr);
    exit(1);
}

/* Fail with an answer, which may be binary. */
static void refuse(const byte *at, size_t size) {
    for (; size--; at++) fputc(*at >= ' ' && *at < 127 ? *at : ' ', stderr);
    fail("");
}

static uint64_t now_ns(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return (uint64_t)now.tv_sec * 1000000000 + (uint64_t)now.tv_nsec;
}

static void *allocated(size_t count, size_t size) {
    void *found = calloc(count, size);
    if (!found) fail("out of memory");
    return found;
}

static void reserve(text *to, size_t size) {
    if (to->size + size <= to->room) return;
    to->room = 2 * (to->size + size);
    if (!(to->at = realloc(to->at, to->room))) fail("out of memory");
}

static void add(text *to, const void *from, size_t size) {
    reserve(to, size);
    memcpy(to->at + to->size, from, size);
    to->size += size;
}

/* Remove the first bytes. */
static void drop(text *from, size_t size) {
    from->size -= size;
    memmove(from->at, from->at + size, from->size);
}

static size_t number(const byte *at, int size) {
    size_t found = 0;
    while (size--) found = found << 8 | *at++;
    return found;
}

static void write_number(byte *at, size_t value, int size) {
    while (size--) *at++ = (byte)(value >> 8 * size);
}

/* Requests */

static void add_filled(text *out, const caller *me, text from) {
    byte *at = from.at, *end = from.at + from.size, *part;
    while ((part = memmem(at, (size_t)(end - at), "{{", 2))) {
        add(out, at, (size_t)(part - at));
        if (part[2] == 'k') {
            char key[KEY_SIZE + 1];
            snprintf(key, sizeof key, "%0*llu", KEY_SIZE, (unsigned long long)me->key);
            add(out, key, KEY_SIZE);
            at = part + KEY_SIZE;
        } else {
            add(out, me->tag.at, me->tag.size);
            at = part + strlen("{{tag}}");
        }
    }
    add(out, at, (size_t)(end - at));
}

/* A frame of a WebSocket. Its mask is 0, so the payload stays as it is. */
static void add_frame(text *out, int opcode, const byte *payload, size_t size) {
    byte head[14] = {(byte)(0x80 | opcode)};
    int bytes = size < 126 ? 0 : size < 65536 ? 2 : 8;
    head[1] = (byte)(0x80 | (bytes == 0 ? size : bytes == 2 ? 126 : 127));
    write_number(head + 2, size, bytes);
    add(out, head, (size_t)(2 + bytes + 4));
    add(out, payload, size);
}

static void send_step(caller *me);
static size_t (*parse)(connection *, byte *, size_t);

/* Count an answer. After the last answer to a step, send the next step. */
static void answered(caller *me) {
    if (--me->missing) return;
    if (++me->step == step_count) {
        me->step = 0;
        total++;
        if (begin_ns) {
            if (!(done & (done + 1))) /* the array is full */
                latencies_ns = realloc(latencies_ns, 2 * (done + 1) * sizeof *latencies_ns);
            if (!latencies_ns) fail("out of memory");
            latencies_ns[done++] = now_ns() - me->begin_ns;
        }
        if (now_ns() >= end_ns) {
            finished_callers++;
            return;
        }
    }
    send_step(me);
}

/* Answers. Each function handles the first message, and returns its size, or 0 if it is incomplete. */

static size_t redis_size(const byte *at, size_t size) {
    const byte *end = memmem(at, size, "\r\n", 2);
    if (!end) return 0;
    size_t whole = (size_t)(end + 2 - at);
    long length = atol((const char *)at + 1);
    if (*at == '$' && length >= 0) whole += (size_t)length + 2;
    if (*at == '*')
        for (; length > 0; length--) {
            size_t one = whole < size ? redis_size(at + whole, size - whole) : 0;
            if (!one) return 0;
            whole += one;
        }
    return whole <= size ? whole : 0;
}

static size_t parse_redis(connection *link, byte *at, size_t size) {
    static const char before_id[] = "work\r\n*1\r\n*2\r\n"; /* in the answer to XREADGROUP */
    size_t whole = redis_size(at, size);
    if (!whole || !link->is_open) return whole;
    if (*at == '-') refuse(at, whole);
    byte *id = memmem(at, whole, before_id, strlen(before_id));
    if (id) {
        id += strlen(before_id);
        link->only->tag.size = 0;
        add(&link->only->tag, id, redis_size(id, (size_t)(at + whole - id)));
    }
    answered(link->only);
    return whole;
}

static size_t parse_nats(connection *link, byte *at, size_t size) {
    byte *end = memmem(at, size, "\r\n", 2);
    if (!end) return 0;
    size_t whole = (size_t)(end + 2 - at);
    if (*at == 'P') add(&link->out, "PONG\r\n", *(at + 1) == 'I' ? 6 : 0);
    if (*at == 'H' || *at == '-') refuse(at, size); /* headers have an error */
    if (*at != 'M') return whole;
    /* MSG SUBJECT CALLER [REPLY] SIZE */
    byte *last = memrchr(at, ' ', whole);
    whole += (size_t)atol((char *)last + 1) + 2;
    if (whole > size) return 0;
    if (memmem(at, whole, "\"error\"", 7)) refuse(at, whole);
    byte *subject = at + strlen("MSG ");
    caller *me = link->callers[atoi(memchr(subject, ' ', (size_t)(last - subject)))];
    byte *reply = memmem(at, (size_t)(last - at), "$JS.ACK", 7);
    if (reply) {
        me->tag.size = 0;
        add(&me->tag, reply, (size_t)(last - reply));
    }
    answered(me);
    return whole;
}

/* gRPC: a stream of HTTP/2 for each request. */
static size_t parse_etcd(connection *link, byte *at, size_t size) {
    enum { HEAD = 9, DATA = 0, HEADERS = 1, RST_STREAM = 3, GOAWAY = 7, END_STREAM = 1 };
    if (size < HEAD) return 0;
    size_t length = number(at, 3);
    int type = at[3];
    if (size < HEAD + length) return 0;
    if (type == RST_STREAM || type == GOAWAY) fail("etcd refused a request");
    if (type != DATA && type != HEADERS) return HEAD + length;
    caller *me = link->streams[number(at + 5, 4) / 2 % STREAMS];
    if (type == DATA && length > 7) {
        /* After 5 bytes of gRPC comes the answer's header, then whether a transaction succeeded. */
        size_t after = 7 + (size_t)at[HEAD + 6];
        if (me->steps[me->step].is_transaction && (after >= length || at[HEAD + after] != 0x10))
            fail("a transaction of etcd did not succeed");
        me->has_data = 1;
    }
    if (at[4] & END_STREAM) {
        if (!me->has_data) fail("etcd answered with an error");
        me->has_data = 0;
        answered(me);
    }
    return HEAD + length;
}

/* A value of msgpack, if it is a short text or an integer. */
static size_t msgpack_size(const byte *at) {
    static const size_t integers[] = {2, 3, 5, 9};
    if (*at < 0x80) return 1;
    if (*at >= 0xcc && *at <= 0xcf) return integers[*at - 0xcc];
    if ((*at & 0xe0) == 0xa0) return 1 + (*at & 31u);
    fail("an unexpected value of msgpack: %02x", *at);
    return 0;
}

static void add_field(text *to, byte *at, size_t size, const char *name) {
    byte *found = memmem(at, size, name, strlen(name));
    if (found) add(to, found, strlen(name) + msgpack_size(found + strlen(name)));
}

static void parse_answer(connection *link, byte *at, size_t size) {
    static const char id[] = "\xa2id", epoch[] = "\xa5" "epoch", sessions[] = "\xa8sessions";
    if (memmem(at, size, "\xa5" "error", 6)) refuse(at, size);
    size_t length = msgpack_size(at);
    caller *me = link->callers[length == 1 ? *at : number(at + 1, (int)length - 1)];
    if (memmem(at, size, sessions, strlen(sessions))) {
        me->tag.size = 0;
        add_field(&me->tag, at, size, id);
        add_field(&me->tag, at, size, epoch);
    }
    answered(me);
}

/* A frame of a WebSocket, with one answer or several. Each answer begins with the field `seq`. */
static size_t parse_ritornello(connection *link, byte *at, size_t size) {
    enum { CLOSE = 8, PING = 9, PONG = 10 };
    static const char seq[] = "\xa3seq";
    if (!link->is_open) {
        byte *end = memmem(at, size, "\r\n\r\n", 4);
        if (end && !memmem(at, size, " 101 ", 5)) refuse(at, size);
        return end ? (size_t)(end + 4 - at) : 0;
    }
    if (size < 2) return 0;
    int bytes = at[1] == 126 ? 2 : at[1] == 127 ? 8 : 0;
    size_t head = (size_t)(2 + bytes);
    if (size < head) return 0;
    size_t length = bytes ? number(at + 2, bytes) : at[1];
    if (size < head + length) return 0;
    byte *payload = at + head, *end = payload + length;
    int opcode = at[0] & 15;
    if (opcode == CLOSE) refuse(payload, length);
    if (opcode == PING) add_frame(&link->out, PONG, payload, length);
    else
        for (byte *next, *one = memmem(payload, length, seq, 4); one; one = next) {
            one += 4;
            next = memmem(one, (size_t)(end - one), seq, 4);
            parse_answer(link, one, (size_t)((next ? next : end) - one));
        }
    return head + length;
}

static void send_step(caller *me) {
    static text frame;
    connection *link = me->link;
    request *next = &me->steps[me->step];
    if (!me->step) {
        me->key = next_key++;
        me->begin_ns = now_ns();
    }
    me->missing = next->answers;
    if (parse == parse_ritornello) {
        frame.size = 0;
        add_filled(&frame, me, next->text);
        add_frame(&link->out, 2, frame.at, frame.size);
        return;
    }
    size_t begin = link->out.size;
    add_filled(&link->out, me, next->text);
    if (parse == parse_etcd) { /* two frames of HTTP/2: give both the next stream */
        byte *headers = link->out.at + begin, *data = headers + 9 + number(headers, 3);
        link->streams[link->stream / 2 % STREAMS] = me;
        write_number(headers + 5, link->stream, 4);
        write_number(data + 5, link->stream, 4);
        link->stream += 2;
    }
}

/* Connections */

static void flush(connection *link) {
    text *out = &link->out;
    for (size_t sent = 0; sent < out->size;) {
        ssize_t count = write(link->socket, out->at + sent, out->size - sent);
        if (count < 0 && errno != EINTR) fail("cannot send: %s", strerror(errno));
        sent += count > 0 ? (size_t)count : 0;
    }
    out->size = 0;
}

static void connect_to(connection *link, int port, int events) {
    struct sockaddr_in address = {.sin_family = AF_INET, .sin_port = htons((uint16_t)port)};
    struct epoll_event readable = {.events = EPOLLIN, .data.ptr = link};
    int yes = 1;
    address.sin_addr.s_addr = htonl(INADDR_LOOPBACK);
    link->socket = socket(AF_INET, SOCK_STREAM, 0);
    if (connect(link->socket, (struct sockaddr *)&address, sizeof address))
        fail("cannot connect to port %d: %s", port, strerror(errno));
    setsockopt(link->socket, IPPROTO_TCP, TCP_NODELAY, &yes, sizeof yes);
    epoll_ctl(events, EPOLL_CTL_ADD, link->socket, &readable);
}

/* Read and handle messages. Returns whether the connection has just opened. */
static int receive(connection *link, int caller_count) {
    text *in = &link->in;
    reserve(in, 65536);
    ssize_t count = read(link->socket, in->at + in->size, in->room - in->size);
    if (count <= 0) fail("the server closed the connection");
    in->size += (size_t)count;
    size_t used = 0, one;
    int was_open = link->is_open;
    while (used < in->size && (one = parse(link, in->at + used, in->size - used))) {
        used += one;
        if (!link->is_open) { /* the first message: the server is ready for requests */
            link->is_open = 1;
            for (int i = 0; i < caller_count; i++)
                if (link->callers[i]->link == link) send_step(link->callers[i]);
        }
    }
    drop(in, used);
    flush(link);
    return link->is_open && !was_open;
}

static request read_request(void) {
    byte head[5];
    request found = {0};
    if (fread(head, sizeof head, 1, stdin) != 1) fail("requests are missing");
    found.answers = head[4];
    found.text.size = number(head, 4);
    found.text.at = allocated(found.text.size + 1, 1);
    if (fread(found.text.at, 1, found.text.size, stdin) != found.text.size) fail("a short request");
    found.is_transaction = memmem(found.text.at, found.text.size, "KV/Txn", 6) != NULL;
    return found;
}

static int compare(const void *one, const void *other) {
    uint64_t a = *(const uint64_t *)one, b = *(const uint64_t *)other;
    return (a > b) - (a < b);
}

int main(int count, char **values) {
    if (count != 7) fail("usage: load SYSTEM PORT CALLERS CONNECTIONS STEPS SECONDS < requests");
    int port = atoi(values[2]), caller_count = atoi(values[3]), connection_count = atoi(values[4]);
    double seconds = atof(values[6]);
    step_count = atoi(values[5]);
    parse = !strcmp(values[1], "redis")  ? parse_redis
            : !strcmp(values[1], "nats") ? parse_nats
            : !strcmp(values[1], "etcd") ? parse_etcd
                                         : parse_ritornello;
    struct timespec wall;
    clock_gettime(CLOCK_REALTIME, &wall);
    next_key = (uint64_t)wall.tv_sec * 1000000 + (uint64_t)wall.tv_nsec / 1000;

    int events = epoll_create1(0), open_count = 0;
    connection *links = allocated((size_t)connection_count, sizeof *links);
    caller **callers = allocated((size_t)caller_count, sizeof *callers);
    for (int i = 0; i < connection_count; i++) {
        links[i].callers = callers;
        links[i].stream = 1;
        links[i].out = read_request().text;
        connect_to(&links[i], port, events);
    }
    for (int i = 0; i < caller_count; i++) {
        callers[i] = allocated(1, sizeof **callers);
        callers[i]->link = &links[i % connection_count];
        callers[i]->link->only = callers[i];
        callers[i]->steps = allocated((size_t)step_count, sizeof(request));
        for (int step = 0; step < step_count; step++) callers[i]->steps[step] = read_request();
    }
    for (int i = 0; i < connection_count; i++) flush(&links[i]);

    uint64_t now = now_ns();
    for (; finished_callers < caller_count; now = now_ns()) {
        struct epoll_event found[64];
        int ready = epoll_wait(events, found, 64, 20);
        for (int i = 0; i < ready; i++) open_count += receive(found[i].data.ptr, caller_count);
        if (!begin_ns && open_count == connection_count) {
            begin_ns = now_ns();
            end_ns = begin_ns + (uint64_t)(seconds * 1e9);
        }
    }
    qsort(latencies_ns, done, sizeof *latencies_ns, compare);
    printf("{\"rate\": %.1f, \"p50_ms\": %.3f, \"p99_ms\": %.3f, \"total\": %llu}\n",
           (double)done * 1e9 / (double)(now - begin_ns), (double)latencies_ns[done / 2] / 1e6,
           (double)latencies_ns[done * 99 / 100] / 1e6, (unsigned long long)total);
    return 0;
}
