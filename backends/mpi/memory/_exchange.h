/* Weighted averages of a rank's value with those of its neighbors on the node.

   A rank writes its value once, into its shared buffer, and reads its neighbors' values in place.
   Readers sum the chunks that are complete while the owner writes the next ones.

   At 1 and 4 MiB this takes 1.05 to 1.25 times as long as the same in C with nothing around it
   (benchmarks/communication/bare.c). That takes 1.3 to 1.5 times as long as copying as many bytes, if the cores
   share a cache; else 1.7 to 1.9 times on two ranks, and 1.7 to 2.4 times on four that share two
   cores. A copy has an advantage: it stays in the caches of one core.

   Results are written by plain stores: bypassing the cache changes the time by -15 to +6 % from 32
   MiB on, and adds half at 8 MiB. Without lasting gain are also prefetching the neighbors' values
   (-12 to +5 %), pinning ranks to cores, another order of writing and summing, smaller chunks for
   messages up to 1 MiB, and longer waits, in the ring or before the call returns to Python. Reading
   a neighbor's array directly, without a copy in its slot, saves a fifth where the cores share a
   cache, and doubles the time where they do not: the next result then overwrites lines that the
   neighbor's cache holds. */

#ifndef DECTOOL_EXCHANGE_H
#define DECTOOL_EXCHANGE_H

#include "../../../dectool/_kernels/weighted_sum.h"
#include "_slots.h"

#define MOST_BUFFERS 16
#define KEEPING_UP 20000 /* time that the owner of a ring waits for its readers [ns] */
/* The same with more ranks than cores, where readers may be waiting for a core: four ranks on two
   cores take 10 to 19 % less time than with the shorter one at 4 and 16 MiB. */
#define CROWDED_KEEPING_UP 300000

enum { DONE, WAITING, BUSY, DISAGREE }; /* as in _shared_buffers.py */

typedef struct {
    SharedBuffer *shared_buffer;
    int slot;         /* slot of its message, -1 while it has not arrived */
    int by_mpi;       /* whether the message came by MPI */
    size_t available; /* data that may be read [byte] */
    const char *data[MOST_BUFFERS];
} Source;

typedef struct {
    PyObject_HEAD
    SharedBuffer *own;
    PyObject *shared_buffers;
    Py_ssize_t destinations, sources, place, terms;
    Py_ssize_t *readers;
    double *weights;
    const void **term; /* addresses of the terms in the current chunk */
    Source *from;
    int crowded;
    /* the current operation: */
    Py_ssize_t buffers;
    Py_buffer in[MOST_BUFFERS], out[MOST_BUFFERS];
    enum dectool_kind kind[MOST_BUFFERS];
    uint64_t number, digest[2];
    size_t size, chunk, written, summed;
    uint64_t straight;
    int slot, disagree;
    Py_ssize_t missing; /* position of a source whose message has not come */
} Exchange;

/* Tell whether the next chunk may be written: all readers are done with its place. */
static int may_write(const Exchange *exchange)
{
    return exchange->written < RING || exchange->written >= exchange->straight ||
           chunks_are_read(exchange->own, exchange->slot, (exchange->written - RING) / CHUNK + 1);
}

/* Write the next chunk of this rank's value into the slot. */
static void write_chunk(Exchange *exchange)
{
    SharedBuffer *own = exchange->own;
    size_t place = place_of(exchange->written, exchange->straight);
    char *chunk = own->data + (size_t)exchange->slot * own->capacity + place;
    size_t every_time = exchange->size > WHOLE ? RING : exchange->size;
    int again = place < every_time && own->turn > 2; /* otherwise pages may be new */
    size_t extent = again ? 2 * every_time : 0;
    size_t start = 0, end = exchange->written + exchange->chunk;
    for (Py_ssize_t k = 0; k < exchange->buffers && start < end; k++) {
        size_t length = (size_t)exchange->in[k].len;
        if (exchange->written < start + length) {
            size_t from = exchange->written > start ? exchange->written - start : 0;
            size_t to = end < start + length ? end - start : length;
            write_shared(&own->writer, chunk + (start + from - exchange->written),
                         (const char *)exchange->in[k].buf + from, to - from, extent);
        }
        start += aligned(length);
    }
    exchange->written = end < exchange->size ? end : exchange->size;
    show(&own->heads[exchange->slot].available, exchange->written);
}

/* Leave the ring, and write on without waiting for readers. */
static void go_straight(Exchange *exchange)
{
    exchange->straight = exchange->written;
    show(&exchange->own->heads[exchange->slot].straight, exchange->straight);
}

/* Return the number of bytes that all sources have written; set `missing` to the slowest one. */
static size_t ready_bytes(Exchange *exchange)
{
    size_t ready = exchange->size;
    exchange->missing = -1;
    for (Py_ssize_t i = 0; i < exchange->sources; i++) {
        Source *source = &exchange->from[i];
        if (source->available < exchange->size && !source->by_mpi) {
            if (source->slot < 0 && (source->slot = next_slot(source->shared_buffer)) >= 0) {
                const SharedBuffer *shared_buffer = source->shared_buffer;
                const Head *head = &shared_buffer->heads[source->slot];
                size_t start = 0;
                for (Py_ssize_t k = 0; k < exchange->buffers; k++) {
                    source->data[k] = shared_buffer->data +
                                      (size_t)source->slot * shared_buffer->capacity + start;
                    start += aligned((size_t)exchange->in[k].len);
                }
                exchange->disagree |= head->number != exchange->number ||
                                      head->digest[0] != exchange->digest[0] ||
                                      head->digest[1] != exchange->digest[1] ||
                                      head->size != exchange->size;
            }
            if (source->slot >= 0) {
                const Head *head = &source->shared_buffer->heads[source->slot];
                size_t there = (size_t)look(&head->available);
                source->available = there == head->size ? exchange->size : there;
                if (source->available > exchange->size)
                    source->available = exchange->size;
            }
        }
        if (source->available < ready) {
            ready = source->available;
            exchange->missing = i;
        }
    }
    return ready;
}

/* Return the address of byte `low` of a source's buffer, in the chunk at `position`. */
static const void *term_of(const Source *source, Py_ssize_t buffer, size_t low, size_t position)
{
    const char *straight = source->data[buffer] + low;
    if (source->by_mpi)
        return straight;
    uint64_t from = look(&source->shared_buffer->heads[source->slot].straight);
    return straight + place_of(position, from) - position;
}

/* Sum into one of the terms that the kernel reads after it has written, block by block through the
   first-level cache. */
static void sum_in_place(enum dectool_kind kind, char *out, const void **terms,
                         const double *weights, size_t count, size_t size)
{
    double total[DECTOOL_BLOCK];
    const size_t itemsize = dectool_itemsize[kind];
    for (size_t start = 0; start < size; start += DECTOOL_BLOCK) {
        size_t part = size - start < DECTOOL_BLOCK ? size - start : DECTOOL_BLOCK;
        dectool_weighted_sum(kind, total, terms, weights, count, part);
        memcpy(out + start * itemsize, total, part * itemsize);
        for (size_t t = 0; t < count; t++)
            terms[t] = (const char *)terms[t] + part * itemsize;
    }
}

/* Sum the chunk between two positions of the message. */
static void sum_chunk(Exchange *exchange, size_t from, size_t to)
{
    size_t start = 0;
    for (Py_ssize_t k = 0; k < exchange->buffers && start < to; k++) {
        size_t length = (size_t)exchange->in[k].len;
        if (from < start + length) {
            size_t low = from > start ? from - start : 0;
            size_t high = to < start + length ? to - start : length;
            const Source *source = exchange->from;
            for (Py_ssize_t t = 0; t < exchange->terms; t++)
                exchange->term[t] = t == exchange->place ? (const char *)exchange->in[k].buf + low
                                                : term_of(source++, k, low, from);
            char *out = (char *)exchange->out[k].buf;
            size_t terms = (size_t)exchange->terms;
            size_t size = (high - low) / dectool_itemsize[exchange->kind[k]];
            if (out == exchange->in[k].buf && exchange->place >= DECTOOL_AT_ONCE)
                sum_in_place(exchange->kind[k], out + low, exchange->term, exchange->weights, terms,
                             size);
            else
                dectool_weighted_sum(exchange->kind[k], out + low, exchange->term,
                                     exchange->weights, terms, size);
        }
        start += aligned(length);
    }
}

/* Allow the sources of a large message to overwrite the chunks that were summed. */
static void show_progress(const Exchange *exchange, size_t chunks)
{
    for (Py_ssize_t i = 0; i < exchange->sources && exchange->size > WHOLE; i++) {
        const Source *source = &exchange->from[i];
        if (!source->by_mpi) {
            const SharedBuffer *shared_buffer = source->shared_buffer;
            show(&shared_buffer->taken[shared_buffer->me].reading[source->slot],
                 progress(shared_buffer->received + 1, chunks));
        }
    }
}

static int advance(Exchange *exchange, int64_t patience)
{
    const int64_t keeping_up = exchange->crowded ? CROWDED_KEEPING_UP : KEEPING_UP;
    int64_t still = 0; /* time since which there was no progress, 0 if there is */
    for (unsigned turn = 0;; turn++) {
        int moved = 0, full = 0;
        if (exchange->written < exchange->size) {
            full = !may_write(exchange);
            if (!full)
                write_chunk(exchange);
            moved = !full;
        }
        size_t ready = ready_bytes(exchange);
        /* The sum may replace the value, so it follows the writing, also without a self-weight. */
        if (ready > exchange->written)
            ready = exchange->written;
        if (ready < exchange->size)
            ready = ready / exchange->chunk * exchange->chunk;
        if (ready > exchange->summed) {
            size_t to = exchange->summed + exchange->chunk;
            if (to > ready)
                to = ready;
            if (!exchange->disagree) {
                sum_chunk(exchange, exchange->summed, to);
                show_progress(exchange, to / CHUNK);
            }
            exchange->summed = to;
            moved = 1;
        }
        if (exchange->summed == exchange->size && exchange->written == exchange->size)
            return exchange->disagree ? DISAGREE : DONE;
        if (moved) {
            still = 0;
            continue;
        }
        relax(turn, exchange->crowded);
        if (turn % 16 == 0) {
            int64_t now = nanoseconds();
            if (still == 0)
                still = now;
            else if (full && now - still > keeping_up)
                go_straight(exchange);
            else if (!full && now - still > patience)
                return WAITING;
        }
    }
}

#endif
