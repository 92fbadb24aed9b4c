/* Several calls of a kernel in one launch; compiled by NVRTC only.

   The last argument of every kernel is `batch`: null for a single call, or a table with a row for
   each index along the grid's y axis. A row has the number of blocks of its call, and then what to
   add to each pointer and integer argument. So a table is valid wherever the arrays lie. */

#ifndef DECTOOL_CUDA_BATCHES_H
#define DECTOOL_CUDA_BATCHES_H

#include "numbers.h"

DECTOOL_INLINE void dectool_advance(uint64_t &number, uint64_t by)
{
    number += by;
}

template <typename Type>
DECTOOL_INLINE void dectool_advance(Type *&pointer, uint64_t bytes)
{
    pointer = (Type *)((char *)pointer + (int64_t)bytes);
}

/* Change the arguments to those of this block's call, and return the call's number of blocks. */
template <typename... Types>
DECTOOL_INLINE uint64_t dectool_select_call(const uint64_t *batch, Types &...arguments)
{
    if (!batch)
        return gridDim.x;
    const uint64_t *row = batch + blockIdx.y * (1 + sizeof...(Types));
    uint64_t blocks = *row;
    (dectool_advance(arguments, *++row), ...);
    return blocks;
}

/* The first statement of a kernel, which lists all its other pointers and integers in order. */
#define DECTOOL_BATCHED(...)                                                                       \
    const uint64_t blocks = dectool_select_call(batch, __VA_ARGS__);                               \
    if (blockIdx.x >= blocks)                                                                      \
        return

#endif
