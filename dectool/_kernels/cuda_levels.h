/* QSGD of floats for CUDA; compiled by NVRTC only. See dectool.compression.QSGD for the format.

   Norms are summed in the order of signs_of.h, by blocks of 64 threads. The random numbers are
   those of NumPy's PCG64, in which each thread jumps to its own position. */

#ifndef DECTOOL_CUDA_LEVELS_H
#define DECTOOL_CUDA_LEVELS_H

/* Combine two sums of squares, or two maxima of magnitudes; NaN wins. */
DECTOOL_INLINE double dectool_norm_join(double a, double b, uint64_t squares)
{
    return squares ? a + b : a > b || a != a ? a : b;
}

/* Return this thread's lane of the numbers from `start` to `stop`. */
DECTOOL_INLINE double dectool_norm_lane(const float *x, uint64_t start, uint64_t stop,
                                        uint64_t squares)
{
    double lane = 0.0;
#pragma unroll 16
    for (uint64_t i = start + threadIdx.x; i < stop; i += DECTOOL_LANES) {
        double size = dectool_cuda_size(x[i]);
        lane = dectool_norm_join(lane, squares ? size * size : size, squares);
    }
    return lane;
}

/* Write the lanes of each of the `tiles` tiles of each block; needed if there are several. */
extern "C" __global__ void dectool_cuda_norm_lanes(
    const float *x, double *lanes, uint64_t count, uint64_t block, uint64_t tile, uint64_t tiles,
    uint64_t squares, const uint64_t *batch)
{
    DECTOOL_BATCHED(x, lanes, count, block, tile, tiles, squares);
    uint64_t first = blockIdx.x / tiles * block, start = blockIdx.x % tiles * tile;
    uint64_t size = count - first < block ? count - first : block;
    uint64_t whole = size / DECTOOL_LANES * DECTOOL_LANES;
    lanes[(uint64_t)blockIdx.x * DECTOOL_LANES + threadIdx.x] =
        dectool_norm_lane(x + first, start, start + tile < whole ? start + tile : whole, squares);
}

/* Write the norm of each block. */
extern "C" __global__ void dectool_cuda_norms(
    const float *x, const double *lanes, uint8_t *out, uint64_t count, uint64_t block,
    uint64_t tiles, uint64_t squares, const uint64_t *batch)
{
    DECTOOL_BATCHED(x, lanes, out, count, block, tiles, squares);
    __shared__ double all[DECTOOL_LANES];
    uint64_t lane = threadIdx.x, number = blockIdx.x, first = number * block;
    uint64_t size = count - first < block ? count - first : block;
    uint64_t whole = size / DECTOOL_LANES * DECTOOL_LANES;
    double own = tiles == 1 ? dectool_norm_lane(x + first, 0, whole, squares) : 0.0;
    for (uint64_t tile = 0; tiles > 1 && tile < tiles; tile++)
        own = dectool_norm_join(own, lanes[(number * tiles + tile) * DECTOOL_LANES + lane], squares);
    all[lane] = dectool_norm_join(own, dectool_norm_lane(x + first, whole, size, squares), squares);
    for (uint64_t width = DECTOOL_LANES / 2; width; width /= 2) {
        __syncthreads();
        if (lane < width)
            all[lane] = dectool_norm_join(all[lane], all[lane + width], squares);
    }
    if (lane == 0) {
        double norm = squares ? sqrt(all[0]) : all[0], most = 0x1.fffffep127;
        uint32_t bits =
            norm < 0x1p1000 ? dectool_bits_float32((float)(norm < most ? norm : most)) : 0x7fc00000u;
        memcpy(out + number * sizeof bits, &bits, sizeof bits);
    }
}

struct dectool_u128 {
    uint64_t high, low;
};

/* Return a b + c, modulo 2^128. */
DECTOOL_INLINE dectool_u128 dectool_affine(dectool_u128 a, dectool_u128 b, dectool_u128 c)
{
    uint64_t low = a.low * b.low + c.low;
    uint64_t high = __umul64hi(a.low, b.low) + a.low * b.high + a.high * b.low + c.high;
    return {high + (low < c.low), low};
}

/* Some steps of the generator, which map a state s to `times` s + `plus`. */
struct dectool_jump {
    dectool_u128 times, plus;
};

/* Return `count` repetitions of a jump, by squaring (F. Brown, 1994). */
DECTOOL_INLINE dectool_jump dectool_repeated(dectool_jump jump, uint64_t count)
{
    const dectool_u128 zero = {0, 0};
    dectool_jump total = {{0, 1}, zero};
    for (; count; count /= 2) {
        if (count % 2)
            total = {dectool_affine(jump.times, total.times, zero),
                     dectool_affine(jump.times, total.plus, jump.plus)};
        jump = {dectool_affine(jump.times, jump.times, zero),
                dectool_affine(jump.times, jump.plus, jump.plus)};
    }
    return total;
}

DECTOOL_INLINE uint64_t dectool_drawn(dectool_u128 state)
{
    uint64_t bits = state.high ^ state.low, turn = state.high >> 58;
    return bits >> turn | bits << (-turn & 63);
}

/* A generator of NumPy. Each draw of 64 bits serves two floats, the lower half first; with
   `has_half` the first float comes from `half`, which an earlier draw has left. */
struct dectool_generator {
    dectool_u128 state, increment;
    uint64_t has_half, half;
};

DECTOOL_INLINE float dectool_norm_at(const uint8_t *data, uint64_t number)
{
    float norm;
    memcpy(&norm, data + number * sizeof norm, sizeof norm);
    return norm;
}

/* Write the codes, of `bits` bits each, behind the norms in `out`; any grid will do. The generator
   is `random`, unless one is `stored` in memory. */
extern "C" __global__ void dectool_cuda_pack_levels(
    dectool_generator random, const dectool_generator *stored, const float *x, uint8_t *out,
    uint64_t count, uint64_t block, uint64_t levels, uint64_t bits, const uint64_t *batch)
{
    DECTOOL_BATCHED(stored, x, out, count, block, levels, bits);
    if (stored)
        random = *stored;
    const dectool_jump step = {{0x2360ed051fc65da4u, 0x4385df649fccf645u}, random.increment};
    uint64_t thread = (uint64_t)blockIdx.x * blockDim.x + threadIdx.x;
    dectool_jump jump = dectool_repeated(step, thread * DECTOOL_GROUP / 2);
    dectool_u128 state = dectool_affine(jump.times, random.state, jump.plus);
    jump = dectool_repeated(step, (blocks * blockDim.x - 1) * DECTOOL_GROUP / 2);
    DECTOOL_IN_GRID(i, count, DECTOOL_GROUP) {
        uint8_t *codes = out + (count + block - 1) / block * sizeof(float) + i / 8 * bits;
        uint32_t upper = (uint32_t)(i ? dectool_drawn(state) >> 32 : random.half);
        uint32_t stream = 0, filled = 0;
        for (uint64_t j = 0; j < DECTOOL_GROUP; j++) {
            uint32_t word = upper;
            if (j % 2 == random.has_half) {
                state = dectool_affine(step.times, state, step.plus);
                word = (uint32_t)dectool_drawn(state);
                upper = (uint32_t)(dectool_drawn(state) >> 32);
            }
            if (i + j >= count)
                continue;
            float code = dectool_level_float32(x[i + j], dectool_norm_at(out, (i + j) / block),
                                               (float)levels, (float)(word >> 8) * 0x1p-24f);
            stream |= (uint32_t)(int32_t)code << filled;
            for (filled += bits; filled >= 8; filled -= 8, stream >>= 8)
                *codes++ = (uint8_t)stream;
        }
        if (filled)
            *codes = (uint8_t)stream;
        state = dectool_affine(jump.times, state, jump.plus);
    }
}

/* Write the decoded numbers; any grid will do. */
extern "C" __global__ void dectool_cuda_unpack_levels(
    const uint8_t *data, float *out, uint64_t count, uint64_t block, uint64_t levels, uint64_t bits,
    const uint64_t *batch)
{
    DECTOOL_BATCHED(data, out, count, block, levels, bits);
    const uint8_t *codes = data + (count + block - 1) / block * sizeof(float);
    DECTOOL_IN_GRID(i, count, 1) {
        uint64_t first = i * bits;
        uint32_t stream = 0;
        for (uint64_t byte = first / 8; 8 * byte < first + bits; byte++)
            stream |= (uint32_t)codes[byte] << 8 * (byte - first / 8);
        out[i] = dectool_of_level_float32((int32_t)(stream >> first % 8 & ((1u << bits) - 1)),
                                          dectool_norm_at(data, i / block), (float)levels);
    }
}

#endif
