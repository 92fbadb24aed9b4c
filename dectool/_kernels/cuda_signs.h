/* Scaled signs of floats for CUDA, summed in the order of signs_of.h; compiled by NVRTC only.

   A thread is a lane, so blocks have 64 threads: `pack_signs` one block for each tile, then
   `scale_signs` one block. See dectool.compression.ScaledSign for the format. */

#ifndef DECTOOL_CUDA_SIGNS_H
#define DECTOOL_CUDA_SIGNS_H

#define DECTOOL_LANES 64

/* Numbers that a lane asks for at once: there are too few lanes to keep memory busy otherwise. */
#define DECTOOL_AHEAD 16

DECTOOL_INLINE double dectool_cuda_size(float x)
{
    return dectool_of_bits_float32(dectool_bits_float32(x) & 0x7fffffffu);
}

/* Write the signs of each tile, and the sums of its lanes. */
extern "C" __global__ void dectool_cuda_pack_signs(
    const float *x, uint8_t *out, double *lanes, uint64_t count, uint64_t tile,
    const uint64_t *batch)
{
    DECTOOL_BATCHED(x, out, lanes, count, tile);
    uint64_t first = blockIdx.x * tile, whole = count / DECTOOL_LANES * DECTOOL_LANES;
    double sum = 0.0;
    for (uint64_t at = first; at < first + tile && at < count; at += DECTOOL_AHEAD * DECTOOL_LANES) {
        float numbers[DECTOOL_AHEAD];
#pragma unroll
        for (int j = 0; j < DECTOOL_AHEAD; j++) {
            uint64_t i = at + j * DECTOOL_LANES + threadIdx.x;
            numbers[j] = i < count ? x[i] : 0;
        }
#pragma unroll
        for (int j = 0; j < DECTOOL_AHEAD; j++) {
            uint64_t i = at + j * DECTOOL_LANES + threadIdx.x;
            uint32_t word = __ballot_sync(0xffffffffu, numbers[j] < 0);
            if (i % 8 == 0 && i < count)
                out[sizeof(float) + i / 8] = (uint8_t)(word >> i % 32);
            if (i < whole)
                sum += dectool_cuda_size(numbers[j]);
        }
    }
    lanes[blockIdx.x * DECTOOL_LANES + threadIdx.x] = sum;
}

/* Write the mean magnitude in front of the signs. */
extern "C" __global__ void dectool_cuda_scale_signs(
    const float *x, uint8_t *out, const double *lanes, uint64_t count, uint64_t tiles,
    const uint64_t *batch)
{
    DECTOOL_BATCHED(x, out, lanes, count, tiles);
    __shared__ double sums[DECTOOL_LANES];
    uint64_t lane = threadIdx.x, last = count / DECTOOL_LANES * DECTOOL_LANES + lane;
    double sum = 0.0;
#pragma unroll 16
    for (uint64_t tile = 0; tile < tiles; tile++)
        sum += lanes[tile * DECTOOL_LANES + lane];
    sums[lane] = last < count ? sum + dectool_cuda_size(x[last]) : sum;
    for (uint64_t width = DECTOOL_LANES / 2; width; width /= 2) {
        __syncthreads();
        if (lane < width)
            sums[lane] += sums[lane + width];
    }
    if (lane == 0) {
        double mean = sums[0] / (double)count;
        uint32_t scale = mean < 0x1p1000 ? dectool_bits_float32((float)mean) : 0x7fc00000u;
        memcpy(out, &scale, sizeof scale);
    }
}

/* Write the scale with the sign of each bit; any grid will do. */
extern "C" __global__ void dectool_cuda_unpack_signs(
    const uint8_t *data, uint32_t *out, uint64_t count, const uint64_t *batch)
{
    DECTOOL_BATCHED(data, out, count);
    uint32_t scale;
    memcpy(&scale, data, sizeof scale);
    DECTOOL_IN_GRID(i, count, DECTOOL_PACK) {
        uint32_t signs = data[sizeof scale + i / 8] >> i % 8;
        dectool_pack<uint32_t> pack;
        DECTOOL_IN_PACK(j) pack.at[j] = scale | (signs >> j) << 31;
        dectool_store(out, i, count, pack);
    }
}

#endif
