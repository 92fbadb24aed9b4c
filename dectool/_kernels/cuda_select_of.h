/* The k largest magnitudes for CUDA, for one type; compiled by NVRTC only.

   The search of select_of.h, by kernels that are launched one after the other: for each digit
   `histogram` on any grid and `pick` on one block; then `count` with a block for each tile, `offsets`
   on one block of at most 256 threads, and `places` with a block for each tile. A state of four
   numbers, at first zeros, passes between them: the least magnitude, a mask of its digits that are
   known, how many magnitudes are larger, and how many equal ones are taken. See
   dectool.compression.TopK for the format. */

#ifndef DECTOOL_CUDA_SELECT_H
#define DECTOOL_CUDA_SELECT_H

#define DECTOOL_DIGIT 2048
#define DECTOOL_SELECTED 4096

#endif

DECTOOL_INLINE BITS NAME(dectool_cuda_magnitude)(REAL x)
{
    BITS bits;
    memcpy(&bits, &x, sizeof bits);
    return bits & (BITS)MAGNITUDE;
}

/* Count the digits at `shift` of the magnitudes in the current range; `counts` starts with zeros. */
extern "C" __global__ void NAME(dectool_cuda_histogram)(
    const REAL *x, uint64_t count, uint64_t shift, const uint64_t *state, uint64_t *counts,
    const uint64_t *batch)
{
    DECTOOL_BATCHED(x, count, shift, state, counts);
    __shared__ unsigned here[DECTOOL_DIGIT];
    BITS low = (BITS)state[0], known = (BITS)state[1];
    for (uint32_t digit = threadIdx.x; digit < DECTOOL_DIGIT; digit += blockDim.x)
        here[digit] = 0;
    __syncthreads();
    DECTOOL_IN_GRID(i, count, DECTOOL_PACK) {
        dectool_pack<REAL> pack = dectool_load(x, i, count);
        DECTOOL_IN_PACK(j) {
            BITS magnitude = NAME(dectool_cuda_magnitude)(pack.at[j]);
            if (i + j < count && (magnitude & known) == low)
                atomicAdd(&here[(magnitude - low) >> shift], 1u);
        }
    }
    __syncthreads();
    for (uint32_t digit = threadIdx.x; digit < DECTOOL_DIGIT; digit += blockDim.x)
        if (here[digit])
            atomicAdd(&counts[digit], (uint64_t)here[digit]);
}

/* Narrow the range to the digit that has the k-th largest magnitude; clear the counts. */
extern "C" __global__ void NAME(dectool_cuda_pick)(
    uint64_t k, uint64_t shift, uint64_t *state, uint64_t *counts, const uint64_t *batch)
{
    DECTOOL_BATCHED(k, shift, state, counts);
    __shared__ uint64_t here[DECTOOL_DIGIT];
    for (uint32_t digit = threadIdx.x; digit < DECTOOL_DIGIT; digit += blockDim.x) {
        here[digit] = counts[digit];
        counts[digit] = 0;
    }
    __syncthreads();
    if (threadIdx.x)
        return;
    uint64_t digit = DECTOOL_DIGIT - 1, larger = state[2];
    while (larger + here[digit] < k)
        larger += here[digit--];
    state[0] += digit << shift;
    state[1] = ~(uint64_t)0 << shift;
    state[2] = larger;
    state[3] = k - larger;
}

/* Count what a tile has above the k-th largest magnitude, and equal to it. */
extern "C" __global__ void NAME(dectool_cuda_count)(
    const REAL *x, uint64_t count, const uint64_t *state, uint64_t *tiles, const uint64_t *batch)
{
    DECTOOL_BATCHED(x, count, state, tiles);
    __shared__ unsigned above, equal;
    uint64_t first = (uint64_t)blockIdx.x * DECTOOL_SELECTED;
    BITS least = (BITS)state[0];
    if (threadIdx.x == 0)
        above = equal = 0;
    __syncthreads();
    for (uint64_t i = first + threadIdx.x; i < first + DECTOOL_SELECTED && i < count;
         i += blockDim.x) {
        BITS magnitude = NAME(dectool_cuda_magnitude)(x[i]);
        if (magnitude > least)
            atomicAdd(&above, 1u);
        else if (magnitude == least)
            atomicAdd(&equal, 1u);
    }
    __syncthreads();
    if (threadIdx.x == 0) {
        tiles[2 * blockIdx.x] = above;
        tiles[2 * blockIdx.x + 1] = equal;
    }
}

/* Replace the counts of each tile by where it writes, and how many equal magnitudes it takes. */
extern "C" __global__ void NAME(dectool_cuda_offsets)(
    uint64_t number, const uint64_t *state, uint64_t *tiles, const uint64_t *batch)
{
    DECTOOL_BATCHED(number, state, tiles);
    __shared__ uint64_t aboves[256], equals[256];
    uint64_t each = (number + blockDim.x - 1) / blockDim.x, first = threadIdx.x * each;
    uint64_t last = first + each < number ? first + each : number, above = 0, equal = 0;
    for (uint64_t tile = first; tile < last; tile++) {
        above += tiles[2 * tile];
        equal += tiles[2 * tile + 1];
    }
    aboves[threadIdx.x] = above;
    equals[threadIdx.x] = equal;
    __syncthreads();
    above = equal = 0;
    for (uint32_t thread = 0; thread < threadIdx.x; thread++) {
        above += aboves[thread];
        equal += equals[thread];
    }
    uint64_t missing = equal < state[3] ? state[3] - equal : 0, place = above + state[3] - missing;
    for (uint64_t tile = first; tile < last; tile++) {
        uint64_t taken = tiles[2 * tile + 1] < missing ? tiles[2 * tile + 1] : missing;
        above = tiles[2 * tile];
        tiles[2 * tile] = place;
        tiles[2 * tile + 1] = taken;
        place += above + taken;
        missing -= taken;
    }
}

/* Write a tile's positions, of `width` bytes each, and its numbers. A block has 32 threads. */
extern "C" __global__ void NAME(dectool_cuda_places)(
    const REAL *x, uint64_t count, const uint64_t *state, const uint64_t *tiles, uint8_t *out,
    uint64_t k, uint64_t width, uint64_t kind, const uint64_t *batch)
{
    DECTOOL_BATCHED(x, count, state, tiles, out, k, width, kind);
    uint64_t first = (uint64_t)blockIdx.x * DECTOOL_SELECTED;
    uint64_t place = tiles[2 * blockIdx.x], taken = tiles[2 * blockIdx.x + 1];
    uint32_t before = ((uint32_t)1 << threadIdx.x) - 1;
    BITS least = (BITS)state[0];
    for (uint64_t at = first; at < first + DECTOOL_SELECTED && at < count; at += 32) {
        uint64_t i = at + threadIdx.x;
        BITS magnitude = i < count ? NAME(dectool_cuda_magnitude)(x[i]) : 0;
        uint32_t equal = __ballot_sync(0xffffffffu, i < count && magnitude == least);
        int mine = i < count && magnitude > least;
        if (i < count && magnitude == least)
            mine = (uint64_t)__popc(equal & before) < taken;
        uint32_t chosen = __ballot_sync(0xffffffffu, mine);
        if (mine) {
            uint64_t kept = place + __popc(chosen & before);
            for (uint64_t byte = 0; byte < width; byte++)
                out[kept * width + byte] = (uint8_t)(i >> 8 * byte);
            if (kind == DECTOOL_FLOAT16 || kind == DECTOOL_BFLOAT16) {
                uint16_t half = kind == DECTOOL_FLOAT16 ? dectool_to_float16((float)x[i])
                                                        : dectool_to_bfloat16((float)x[i]);
                memcpy(out + k * width + kept * sizeof half, &half, sizeof half);
            } else
                memcpy(out + k * width + kept * sizeof(REAL), x + i, sizeof(REAL));
        }
        place += __popc(chosen);
        uint64_t found = __popc(equal);
        taken -= found < taken ? found : taken;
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
