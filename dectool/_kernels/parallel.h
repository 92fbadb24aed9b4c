/* Threads by OpenMP, if the compiler has it; OMP_NUM_THREADS and the affinity mask limit them. */

#ifndef DECTOOL_PARALLEL_H
#define DECTOOL_PARALLEL_H

#include <stddef.h>

/* Smallest share of a thread: for fewer numbers, starting it takes longer than it saves. */
#define DECTOOL_SHARE 65536

/* Numbers per tile; the order of sums depends on it. */
#define DECTOOL_TILE 65536

static inline size_t dectool_tile(size_t size, size_t at)
{
    return size - at < DECTOOL_TILE ? size - at : DECTOOL_TILE;
}

#ifdef _OPENMP

#include <omp.h>
#include <pthread.h>

static int dectool_forked = 0;

static void dectool_note_fork(void) { dectool_forked = 1; }

/* A forked child has none of its parent's threads, and would wait for them forever. */
static int dectool_watch_forks(void) { return pthread_atfork(NULL, NULL, dectool_note_fork); }

static int dectool_threads(size_t numbers)
{
    size_t useful = numbers / DECTOOL_SHARE, most = (size_t)omp_get_max_threads();
    if (dectool_forked || useful <= 1)
        return 1;
    return (int)(useful < most ? useful : most);
}

#define DECTOOL_PRAGMA(text) _Pragma(#text)
#define DECTOOL_PARALLEL(numbers)                                                                  \
    DECTOOL_PRAGMA(omp parallel for schedule(static) num_threads(dectool_threads(numbers)))

/* A loop with one iteration per thread. */
#define DECTOOL_WORKERS_LOOP(workers)                                                              \
    DECTOOL_PRAGMA(omp parallel for schedule(static) num_threads((int)(workers)))

/* A loop whose threads reduce the variables `least` and `most`. */
#define DECTOOL_RANGES(numbers)                                                                    \
    DECTOOL_PRAGMA(omp parallel for schedule(static) num_threads(dectool_threads(numbers))         \
                       reduction(min : least) reduction(max : most))

#else

static int dectool_watch_forks(void) { return 0; }

static int dectool_threads(size_t numbers) { return (void)numbers, 1; }

#define DECTOOL_PARALLEL(numbers)
#define DECTOOL_WORKERS_LOOP(workers)
#define DECTOOL_RANGES(numbers)

#endif

#endif
