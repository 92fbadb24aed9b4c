/* Packs, the four numbers that a thread of CUDA moves by one instruction; compiled by NVRTC only. */

#ifndef DECTOOL_CUDA_PACKS_H
#define DECTOOL_CUDA_PACKS_H

#include "cuda_batches.h"

#define DECTOOL_PACK 4
#define DECTOOL_WARP 32
#define DECTOOL_WHOLE_WARP 0xffffffffu

/* Packs that a thread loads before it uses the first, to keep memory busy. */
#define DECTOOL_AHEAD 4

/* Two packs: their codes fill whole bytes, and as floats they fill a sector of memory. */
#define DECTOOL_GROUP 8

template <typename Type>
struct alignas(sizeof(Type) < 4 ? DECTOOL_PACK * sizeof(Type) : 16) dectool_pack {
    Type at[DECTOOL_PACK];
};

template <typename Type>
struct alignas(dectool_pack<Type>) dectool_group {
    Type at[DECTOOL_GROUP];
};

#define DECTOOL_UNROLLED(j, count) _Pragma("unroll") for (int j = 0; j < (count); j++)
#define DECTOOL_IN_PACK(j) DECTOOL_UNROLLED(j, DECTOOL_PACK)
#define DECTOOL_IN_GROUP(j) DECTOOL_UNROLLED(j, DECTOOL_GROUP)

/* Loop of all threads of any grid over `size` numbers, `width` at a time. */
#define DECTOOL_IN_GRID(i, size, width)                                                            \
    for (uint64_t i = (width) * ((uint64_t)blockIdx.x * blockDim.x + threadIdx.x); i < (size);     \
         i += (width) * blocks * blockDim.x)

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

/* Return the group from x[i] on, with zeros beyond `size`. */
template <typename Type>
DECTOOL_INLINE dectool_group<Type> dectool_load_group(const Type *x, uint64_t i, uint64_t size)
{
    if (i + DECTOOL_GROUP <= size && dectool_is_pack(x, i, size))
        return *(const dectool_group<Type> *)(x + i);
    dectool_group<Type> group;
    DECTOOL_IN_GROUP(j) group.at[j] = i + j < size ? x[i + j] : 0;
    return group;
}

/* Call visit(i, pack) for each pack of `size` numbers, which the threads of a block share. */
template <typename Type, typename Visit>
DECTOOL_INLINE void dectool_each_pack(const Type *x, uint32_t size, Visit visit)
{
    uint32_t i = DECTOOL_PACK * threadIdx.x, step = DECTOOL_PACK * blockDim.x;
    for (; i + (DECTOOL_AHEAD - 1) * step + DECTOOL_PACK <= size; i += DECTOOL_AHEAD * step) {
        dectool_pack<Type> packs[DECTOOL_AHEAD];
        const Type *own = x + i;
        if (dectool_is_pack(x, 0, size))
            DECTOOL_UNROLLED(a, DECTOOL_AHEAD) packs[a] = *(const dectool_pack<Type> *)(own + a * step);
        else
            DECTOOL_UNROLLED(a, DECTOOL_AHEAD) DECTOOL_IN_PACK(j) packs[a].at[j] = own[a * step + j];
        DECTOOL_UNROLLED(a, DECTOOL_AHEAD) visit(i + a * step, packs[a]);
    }
#pragma unroll 1
    for (; i < size; i += step)
        visit(i, dectool_load(x, i, size));
}

#endif
