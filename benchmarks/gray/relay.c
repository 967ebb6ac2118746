/* Passes bytes between two connected sockets, each after a delay.
 *
 *     relay DIAL DESCRIPTOR DESCRIPTOR
 *
 * The bandwidth is not limited. The dial's reading counts the bytes that were passed on. When either
 * socket has ended and its bytes were passed on, the program exits.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <poll.h>
#include <signal.h>
#include <string.h>
#include <sys/socket.h>

#include "dial.h"

typedef struct piece {
    struct piece *next;
    int64_t received_ns;
    size_t size, sent; /* a size of 0 is the end of the stream */
    char bytes[];
} piece;

typedef struct {
    int from, to, has_ended;
    piece *first, *last;
} direction;

static void receive(direction *way) {
    static char buffer[1 << 18];
    ssize_t count = recv(way->from, buffer, sizeof buffer, MSG_DONTWAIT);
    if (count < 0 && errno == EAGAIN) return;
    size_t size = count < 0 ? 0 : (size_t)count;
    way->has_ended = !size;

    piece *received = malloc(sizeof(piece) + size);
    if (!received) fail("malloc");
    *received = (piece){.received_ns = now_ns(), .size = size};
    memcpy(received->bytes, buffer, size);
    if (way->first) way->last->next = received;
    else way->first = received;
    way->last = received;
}

/* Sends the pieces that are due. Returns whether the receiver's socket is full. */
static int send_due(direction *way, dial *shared) {
    while (way->first && !remaining_ns(shared, way->first->received_ns)) {
        piece *due = way->first;
        if (!due->size) exit(0);
        ssize_t count = send(way->to, due->bytes + due->sent, due->size - due->sent,
                             MSG_DONTWAIT | MSG_NOSIGNAL);
        if (count < 0 && errno == EAGAIN) return 1;
        if (count < 0) exit(0);

        shared->reading += count;
        due->sent += (size_t)count;
        if (due->sent == due->size) {
            way->first = due->next;
            free(due);
        }
    }
    return 0;
}

int main(int count, char **values) {
    if (count != 4) return fputs("usage: relay DIAL DESCRIPTOR DESCRIPTOR\n", stderr), 2;
    dial *shared = open_dial(values[1]);
    int near = atoi(values[2]), far = atoi(values[3]);
    direction ways[2] = {{.from = near, .to = far}, {.from = far, .to = near}};
    prctl(PR_SET_PDEATHSIG, SIGKILL);
    sharpen_timers();

    for (;;) {
        struct pollfd watched[4]; /* both senders, then both receivers; -1 is ignored */
        int64_t wait_ns = SECOND_NS;
        for (int i = 0; i < 2; i++) {
            direction *way = &ways[i];
            int is_full = send_due(way, shared);
            watched[i] = (struct pollfd){way->has_ended ? -1 : way->from, POLLIN, 0};
            watched[2 + i] = (struct pollfd){is_full ? way->to : -1, POLLOUT, 0};
            if (way->first && !is_full) {
                int64_t left_ns = remaining_ns(shared, way->first->received_ns);
                if (left_ns < wait_ns) wait_ns = left_ns;
            }
        }

        struct timespec timeout = {wait_ns / SECOND_NS, wait_ns % SECOND_NS};
        ppoll(watched, 4, &timeout, NULL);
        for (int i = 0; i < 2; i++)
            if (watched[i].revents) receive(&ways[i]);
    }
}
