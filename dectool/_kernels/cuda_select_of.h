/* The k largest magnitudes for CUDA, for one type; compiled by NVRTC only.

   A radix select, as in select_of.h, and then a compaction. Only `survey` reads all numbers: it
   counts their first digits, and notes the peak of each group, which is the leading 16 bits of its
   largest magnitude. The later kernels skip the groups whose peak is too low.

   The order is `survey` and `pick`; `histogram` and `pick` for each further digit; `count`, `offsets`
   and `places`. Blocks have whole warps. `pick` and `offsets` take one block, `count` and `places` one
   for each tile, which is a run of groups for each thread, and the others any grid.

   Zeros stand for the numbers beyond the end. They are never kept, since ties go to the first. See
   dectool.compression.TopK for the format. */

#ifndef DECTOOL_CUDA_SELECT_H
#define DECTOOL_CUDA_SELECT_H

#define DECTOOL_DIGIT 2048

/* Consecutive groups of one thread. */
#define DECTOOL_RUN 8

/* What is known of the k-th largest magnitude; at first zeros. */
struct dectool_search {
    uint64_t least;  /* its digits so far, followed by zeros */
    uint64_t known;  /* the mask of these digits */
    uint64_t larger; /* how many magnitudes have larger digits */
    uint64_t ties;   /* how many with the same digits are kept */
};

/* How many magnitudes are above the k-th largest, and equal to it. */
template <typename Type>
struct dectool_tally {
    Type above, equal;
};

/* Return the sum of `own` over the earlier threads of the block, all of which call this. */
template <typename Type>
DECTOOL_INLINE Type dectool_sum_before(Type own)
{
    __shared__ Type warps[DECTOOL_WARP];
    Type before = 0;
    for (int distance = 1; distance < DECTOOL_WARP; distance *= 2) {
        Type other = __shfl_xor_sync(DECTOOL_WHOLE_WARP, own, distance);
        before += threadIdx.x & distance ? other : 0;
        own += other;
    }
    if (threadIdx.x % DECTOOL_WARP == 0)
        warps[threadIdx.x / DECTOOL_WARP] = own;
    __syncthreads();
    for (uint32_t warp = 0; warp < threadIdx.x / DECTOOL_WARP; warp++)
        before += warps[warp];
    __syncthreads();
    return before;
}

/* Add to `counts` what fill(here) counts in shared memory; all threads of the block call this. */
template <typename Fill>
DECTOOL_INLINE void dectool_count_digits(uint64_t *counts, Fill fill)
{
    __shared__ unsigned here[DECTOOL_DIGIT];
    for (uint32_t digit = threadIdx.x; digit < DECTOOL_DIGIT; digit += blockDim.x)
        here[digit] = 0;
    __syncthreads();
    fill(here);
    __syncthreads();
    for (uint32_t digit = threadIdx.x; digit < DECTOOL_DIGIT; digit += blockDim.x)
        if (here[digit])
            atomicAdd(&counts[digit], (uint64_t)here[digit]);
}

/* Narrow the search to the digit that has the k-th largest magnitude; clear the counts. */
extern "C" __global__ void dectool_cuda_pick(
    uint64_t k, uint64_t shift, dectool_search *search, uint64_t *counts, const uint64_t *batch)
{
    DECTOOL_BATCHED(k, shift, search, counts);
    __shared__ uint64_t here[DECTOOL_DIGIT];
    uint32_t each = DECTOOL_DIGIT / blockDim.x, top = DECTOOL_DIGIT - 1 - threadIdx.x * each;
    uint64_t larger = search->larger, own = 0;
#pragma unroll 8
    for (uint32_t j = 0; j < each; j++)
        own += here[top - j] = counts[top - j];
    larger += dectool_sum_before(own);
    for (uint32_t j = 0; j < each; j++) {
        uint64_t digit = top - j;
        if (larger < k && k <= larger + here[digit])
            *search = {search->least + (digit << shift), ~(uint64_t)0 << shift, larger, k - larger};
        larger += here[digit];
        counts[digit] = 0;
    }
}

/* Replace the tally of each tile by that of all earlier tiles. */
extern "C" __global__ void dectool_cuda_offsets(
    uint64_t number, dectool_tally<uint64_t> *tiles, const uint64_t *batch)
{
    DECTOOL_BATCHED(number, tiles);
    uint64_t each = (number + blockDim.x - 1) / blockDim.x, first = threadIdx.x * each;
    uint64_t last = min(first + each, number), above = 0, equal = 0;
#pragma unroll 8
    for (uint64_t tile = first; tile < last; tile++) {
        above += tiles[tile].above;
        equal += tiles[tile].equal;
    }
    above = dectool_sum_before(above);
    equal = dectool_sum_before(equal);
#pragma unroll 8
    for (uint64_t tile = first; tile < last; tile++) {
        dectool_tally<uint64_t> own = tiles[tile];
        tiles[tile] = {above, equal};
        above += own.above;
        equal += own.equal;
    }
}

#endif

DECTOOL_INLINE BITS NAME(dectool_cuda_magnitude)(REAL x)
{
    BITS bits;
    memcpy(&bits, &x, sizeof bits);
    return bits & (BITS)MAGNITUDE;
}

DECTOOL_INLINE uint16_t NAME(dectool_cuda_peak)(BITS magnitude)
{
    return (uint16_t)(magnitude >> (8 * sizeof magnitude - 16));
}

/* Call visit(i, magnitude of x[i]) in order, for the groups of a run that may reach `least`. */
template <typename Visit>
DECTOOL_INLINE void NAME(dectool_each_candidate)(
    const REAL *x, uint64_t count, const uint16_t *peaks, uint64_t run, BITS least, Visit visit)
{
    uint64_t first = run * DECTOOL_RUN, groups = (count + DECTOOL_GROUP - 1) / DECTOOL_GROUP;
    uint32_t high = 0;
    for (int at = 0; at < DECTOOL_RUN; at += DECTOOL_GROUP) {
        dectool_group<uint16_t> own = dectool_load_group(peaks, first + at, groups);
        DECTOOL_IN_GROUP(j) high |= (own.at[j] >= NAME(dectool_cuda_peak)(least)) << (at + j);
    }
    for (; high; high &= high - 1) {
        uint64_t i = (first + __ffs(high) - 1) * DECTOOL_GROUP;
        dectool_group<REAL> group = dectool_load_group(x, i, count);
        DECTOOL_IN_GROUP(j) visit(i + j, NAME(dectool_cuda_magnitude)(group.at[j]));
    }
}

/* Return the tally of a run. */
DECTOOL_INLINE dectool_tally<uint32_t> NAME(dectool_tally_run)(
    const REAL *x, uint64_t count, const uint16_t *peaks, uint64_t run, BITS least)
{
    dectool_tally<uint32_t> own = {0, 0};
    NAME(dectool_each_candidate)(x, count, peaks, run, least, [&](uint64_t, BITS magnitude) {
        own.above += magnitude > least;
        own.equal += magnitude == least;
    });
    return own;
}

/* Count the first digits, at `shift`, and write the peaks; `counts` starts with zeros. */
extern "C" __global__ void NAME(dectool_cuda_survey)(
    const REAL *x, uint64_t count, uint16_t *peaks, uint64_t shift, uint64_t *counts,
    const uint64_t *batch)
{
    DECTOOL_BATCHED(x, count, peaks, shift, counts);
    dectool_count_digits(counts, [&](unsigned *here) {
        DECTOOL_IN_GRID(i, count, DECTOOL_GROUP) {
            dectool_group<REAL> group = dectool_load_group(x, i, count);
            BITS most = 0;
            DECTOOL_IN_GROUP(j) {
                BITS magnitude = NAME(dectool_cuda_magnitude)(group.at[j]);
                atomicAdd(&here[magnitude >> shift], 1u);
                most = max(most, magnitude);
            }
            peaks[i / DECTOOL_GROUP] = NAME(dectool_cuda_peak)(most);
        }
    });
}

/* Count the digits at `shift` of the magnitudes that start with the known ones. */
extern "C" __global__ void NAME(dectool_cuda_histogram)(
    const REAL *x, uint64_t count, const uint16_t *peaks, const dectool_search *search,
    uint64_t shift, uint64_t *counts, const uint64_t *batch)
{
    DECTOOL_BATCHED(x, count, peaks, search, shift, counts);
    BITS least = (BITS)search->least, known = (BITS)search->known;
    uint64_t runs = (count - 1) / (DECTOOL_RUN * DECTOOL_GROUP) + 1;
    dectool_count_digits(counts, [&](unsigned *here) {
        DECTOOL_IN_GRID(run, runs, 1)
            NAME(dectool_each_candidate)(x, count, peaks, run, least, [&](uint64_t, BITS magnitude) {
                if ((magnitude & known) == least)
                    atomicAdd(&here[(magnitude - least) >> shift], 1u);
            });
    });
}

/* Write the tally of each tile. */
extern "C" __global__ void NAME(dectool_cuda_count)(
    const REAL *x, uint64_t count, const uint16_t *peaks, const dectool_search *search,
    dectool_tally<uint64_t> *tiles, const uint64_t *batch)
{
    DECTOOL_BATCHED(x, count, peaks, search, tiles);
    uint64_t run = (uint64_t)blockIdx.x * blockDim.x + threadIdx.x;
    dectool_tally<uint32_t> own = NAME(dectool_tally_run)(x, count, peaks, run, (BITS)search->least);
    uint32_t above = dectool_sum_before(own.above), equal = dectool_sum_before(own.equal);
    if (threadIdx.x == blockDim.x - 1)
        tiles[blockIdx.x] = {above + own.above, equal + own.equal};
}

/* Write a tile's positions, of `width` bytes each, and its numbers. */
extern "C" __global__ void NAME(dectool_cuda_places)(
    const REAL *x, uint64_t count, const uint16_t *peaks, const dectool_search *search,
    const dectool_tally<uint64_t> *tiles, uint8_t *out, uint64_t k, uint64_t width, uint64_t kind,
    const uint64_t *batch)
{
    DECTOOL_BATCHED(x, count, peaks, search, tiles, out, k, width, kind);
    uint64_t run = (uint64_t)blockIdx.x * blockDim.x + threadIdx.x, ties = search->ties;
    uint64_t first = run * DECTOOL_RUN * DECTOOL_GROUP, larger = 0, same = 0;
    BITS least = (BITS)search->least;
    NAME(dectool_each_candidate)(x, count, peaks, run, least, [&](uint64_t i, BITS magnitude) {
        larger |= (uint64_t)(magnitude > least) << (i - first);
        same |= (uint64_t)(magnitude == least) << (i - first);
    });
    uint64_t above = tiles[blockIdx.x].above + dectool_sum_before(__popcll(larger));
    uint64_t equal = tiles[blockIdx.x].equal + dectool_sum_before(__popcll(same));
    uint64_t kept = above + min(equal, ties);
    for (; same && equal < ties; equal++, same &= same - 1)
        larger |= same & -same;
    for (; larger; kept++, larger &= larger - 1) {
        uint64_t i = first + __ffsll(larger) - 1;
        for (uint64_t byte = 0; byte < width; byte++)
            out[kept * width + byte] = (uint8_t)(i >> 8 * byte);
        REAL value = x[i];
        if (kind == DECTOOL_FLOAT16 || kind == DECTOOL_BFLOAT16) {
            uint16_t half = kind == DECTOOL_FLOAT16 ? dectool_to_float16((float)value)
                                                    : dectool_to_bfloat16((float)value);
            memcpy(out + k * width + kept * sizeof half, &half, sizeof half);
        } else
            memcpy(out + k * width + kept * sizeof value, &value, sizeof value);
    }
}

/* Write the k numbers to their positions; `out` starts with zeros, and any grid will do. */
extern "C" __global__ void NAME(dectool_cuda_spread)(
    const uint8_t *data, REAL *out, uint64_t count, uint64_t k, uint64_t width, uint64_t kind,
    const uint64_t *batch)
{
    DECTOOL_BATCHED(data, out, count, k, width, kind);
    DECTOOL_IN_GRID(kept, k, 1) {
        uint64_t i = 0;
        for (uint64_t byte = 0; byte < width; byte++)
            i |= (uint64_t)data[kept * width + byte] << 8 * byte;
        if (i < count && (kind == DECTOOL_FLOAT16 || kind == DECTOOL_BFLOAT16)) {
            uint16_t half;
            memcpy(&half, data + k * width + kept * sizeof half, sizeof half);
            out[i] = kind == DECTOOL_FLOAT16 ? dectool_from_float16(half)
                                             : dectool_from_bfloat16(half);
        } else if (i < count)
            memcpy(out + i, data + k * width + kept * sizeof(REAL), sizeof(REAL));
    }
}
