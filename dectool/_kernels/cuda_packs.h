/* Four numbers that a thread of CUDA moves by one instruction; compiled by NVRTC only. */

#ifndef DECTOOL_CUDA_PACKS_H
#define DECTOOL_CUDA_PACKS_H

#include "cuda_batches.h"

#define DECTOOL_PACK 4

template <typename Type>
struct alignas(sizeof(Type) < 4 ? DECTOOL_PACK * sizeof(Type) : 16) dectool_pack {
    Type at[DECTOOL_PACK];
};

#define DECTOOL_IN_PACK(j) _Pragma("unroll") for (int j = 0; j < DECTOOL_PACK; j++)

/* Loop of all threads of any grid over `size` numbers, `width` at a time. */
#define DECTOOL_IN_GRID(i, size, width)                                                            \
    for (uint64_t i = (width) * ((uint64_t)blockIdx.x * blockDim.x + threadIdx.x); i < (size);     \
         i += (width) * blocks * blockDim.x)

/* Loop of the threads of a block over the packs from `start` to `stop`. */
#define DECTOOL_IN_BLOCK(i, start, stop)                                                           \
    for (uint64_t i = (start) + DECTOOL_PACK * threadIdx.x; i < (stop);                            \
         i += DECTOOL_PACK * blockDim.x)

template <typename Type>
DECTOOL_INLINE bool dectool_is_pack(const Type *x, uint64_t i, uint64_t size)
{
    return i + DECTOOL_PACK <= size && (uint64_t)(x + i) % alignof(dectool_pack<Type>) == 0;
}

/* Return the numbers from x[i] on; x[i] stands for those beyond `size`. */
template <typename Type>
DECTOOL_INLINE dectool_pack<Type> dectool_load(const Type *x, uint64_t i, uint64_t size)
{
    if (dectool_is_pack(x, i, size))
        return *(const dectool_pack<Type> *)(x + i);
    dectool_pack<Type> pack;
    DECTOOL_IN_PACK(j) pack.at[j] = x[i + j < size ? i + j : i];
    return pack;
}

template <typename Type>
DECTOOL_INLINE void dectool_store(Type *x, uint64_t i, uint64_t size, dectool_pack<Type> pack)
{
    if (dectool_is_pack(x, i, size)) {
        *(dectool_pack<Type> *)(x + i) = pack;
        return;
    }
    DECTOOL_IN_PACK(j) if (i + j < size) x[i + j] = pack.at[j];
}

#endif
