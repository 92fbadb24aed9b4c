/* Weighted sums of flat buffers.

   The sum starts from +0.0 and runs left to right; every product is rounded before it is added, so
   this must be compiled without fused multiply-add (-ffp-contract=off). Half precision is summed in
   float and rounded once. The NumPy functions of _weighted_sum.py give the same bits. */

#ifndef DECTOOL_WEIGHTED_SUM_H
#define DECTOOL_WEIGHTED_SUM_H

#include <string.h>

#include "numbers.h"

static const size_t dectool_itemsize[DECTOOL_KINDS] = {8, 4, 2, 2};

/* Elements per block, whose running sums fit the first-level cache. */
#define DECTOOL_BLOCK 2048

/* So many terms, the most common case, are summed in registers. */
#define DECTOOL_AT_ONCE 3

/* A loop whose turns touch different elements, also where the result replaces a term. */
#if defined(__clang__)
#define DECTOOL_EACH _Pragma("clang loop vectorize(assume_safety)") for
#elif defined(__GNUC__)
#define DECTOOL_EACH _Pragma("GCC ivdep") for
#else
#define DECTOOL_EACH for
#endif

#define DECTOOL_PLAIN(NAME, TYPE)                                                                  \
    static DECTOOL_WIDE void NAME(TYPE *out, const void *const *terms,                             \
                                  const double *weights, size_t count, size_t start, size_t size)  \
    {                                                                                              \
        const TYPE *a = (const TYPE *)terms[0] + start;                                            \
        const TYPE *b = count > 1 ? (const TYPE *)terms[1] + start : a;                            \
        const TYPE *c = count > 2 ? (const TYPE *)terms[2] + start : a;                            \
        const TYPE p = (TYPE)weights[0];                                                           \
        const TYPE q = count > 1 ? (TYPE)weights[1] : 0;                                           \
        const TYPE r = count > 2 ? (TYPE)weights[2] : 0;                                           \
        if (count == 1)                                                                            \
            DECTOOL_EACH (size_t i = 0; i < size; i++)                                             \
                out[i] = a[i] * p + (TYPE)0;                                                       \
        else if (count == 2)                                                                       \
            DECTOOL_EACH (size_t i = 0; i < size; i++)                                             \
                out[i] = (a[i] * p + (TYPE)0) + b[i] * q;                                          \
        else                                                                                       \
            DECTOOL_EACH (size_t i = 0; i < size; i++)                                             \
                out[i] = ((a[i] * p + (TYPE)0) + b[i] * q) + c[i] * r;                             \
        for (size_t k = DECTOOL_AT_ONCE; k < count; k++) {                                         \
            const TYPE *term = (const TYPE *)terms[k] + start;                                     \
            const TYPE factor = (TYPE)weights[k];                                                  \
            DECTOOL_EACH (size_t i = 0; i < size; i++)                                             \
                out[i] += term[i] * factor;                                                        \
        }                                                                                          \
    }

#define DECTOOL_HALF(NAME, WIDEN, NARROW)                                                          \
    static DECTOOL_WIDE void NAME(uint16_t *out, const void *const *terms,                         \
                                  const double *weights, size_t count, size_t start, size_t size)  \
    {                                                                                              \
        float total[DECTOOL_BLOCK];                                                                \
        const uint16_t *first = (const uint16_t *)terms[0] + start;                                \
        const float weight = (float)weights[0];                                                    \
        DECTOOL_EACH (size_t i = 0; i < size; i++)                                                 \
            total[i] = WIDEN(first[i]) * weight + 0.0f;                                            \
        for (size_t k = 1; k < count; k++) {                                                       \
            const uint16_t *term = (const uint16_t *)terms[k] + start;                             \
            const float factor = (float)weights[k];                                                \
            DECTOOL_EACH (size_t i = 0; i < size; i++)                                             \
                total[i] += WIDEN(term[i]) * factor;                                               \
        }                                                                                          \
        DECTOOL_EACH (size_t i = 0; i < size; i++)                                                 \
            out[i] = NARROW(total[i]);                                                             \
    }

DECTOOL_PLAIN(dectool_sum_float64, double)
DECTOOL_PLAIN(dectool_sum_float32, float)
DECTOOL_HALF(dectool_sum_float16, dectool_from_float16, dectool_to_float16)
DECTOOL_HALF(dectool_sum_bfloat16, dectool_from_bfloat16, dectool_to_bfloat16)

/* out[i] = sum over k of weights[k] * terms[k][i], for `size` elements of one kind; out is one of
   the first DECTOOL_AT_ONCE terms, or overlaps with none. */
static void dectool_weighted_sum(enum dectool_kind kind, void *out, const void *const *terms,
                                 const double *weights, size_t count, size_t size)
{
    for (size_t start = 0; start < size; start += DECTOOL_BLOCK) {
        size_t part = size - start < DECTOOL_BLOCK ? size - start : DECTOOL_BLOCK;
        switch (kind) {
        case DECTOOL_FLOAT64:
            dectool_sum_float64((double *)out + start, terms, weights, count, start, part);
            break;
        case DECTOOL_FLOAT32:
            dectool_sum_float32((float *)out + start, terms, weights, count, start, part);
            break;
        case DECTOOL_FLOAT16:
            dectool_sum_float16((uint16_t *)out + start, terms, weights, count, start, part);
            break;
        default:
            dectool_sum_bfloat16((uint16_t *)out + start, terms, weights, count, start, part);
        }
    }
}

#define DECTOOL_MOST_TERMS 64

/* X = W X for n rows of `size` elements, block by block; `room` holds n blocks. Rows of W that
   equal the first are computed once. */
static inline void dectool_product_in_place(enum dectool_kind kind, const double *W, char *const *X,
                                            size_t n, size_t size, char *room)
{
    const size_t itemsize = dectool_itemsize[kind];
    const void *terms[DECTOOL_MOST_TERMS];
    char *sums[DECTOOL_MOST_TERMS];
    for (size_t i = 1; i < n; i++)
        sums[i] = memcmp(W + i * n, W, n * sizeof *W) ? room + i * DECTOOL_BLOCK * itemsize : NULL;
    for (size_t start = 0; start < size; start += DECTOOL_BLOCK) {
        size_t part = size - start < DECTOOL_BLOCK ? size - start : DECTOOL_BLOCK;
        size_t at = start * itemsize;
        for (size_t j = 0; j < n; j++)
            terms[j] = X[j] + at;
        for (size_t i = 1; i < n; i++)
            if (sums[i])
                dectool_weighted_sum(kind, sums[i], terms, W + i * n, n, part);
        dectool_weighted_sum(kind, X[0] + at, terms, W, n, part);
        for (size_t i = 1; i < n; i++)
            memcpy(X[i] + at, sums[i] ? sums[i] : X[0] + at, part * itemsize);
    }
}

#endif
