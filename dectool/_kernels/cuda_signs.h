/* Scaled signs of floats for CUDA, summed in the order of signs_of.h; compiled by NVRTC only.

   `pack_signs` takes a block of DECTOOL_SIGNERS threads for each tile, and then `scale_signs` one
   block with a thread for each lane. See dectool.compression.ScaledSign for the format. */

#ifndef DECTOOL_CUDA_SIGNS_H
#define DECTOOL_CUDA_SIGNS_H

#define DECTOOL_LANES 64
#define DECTOOL_SIGNERS 256

/* Tiles whose sums a lane loads before it adds the first. */
#define DECTOOL_TILES_AHEAD 64

DECTOOL_INLINE double dectool_cuda_size(float x)
{
    return dectool_of_bits_float32(dectool_bits_float32(x) & 0x7fffffffu);
}

/* Write the signs of each tile, and the sums of its lanes. The lanes are too few to keep memory busy,
   so all threads load a group each, and pass it to the lanes in shared memory. */
extern "C" __global__ void dectool_cuda_pack_signs(
    const float *x, uint8_t *out, double *lanes, uint64_t count, uint64_t tile,
    const uint64_t *batch)
{
    DECTOOL_BATCHED(x, out, lanes, count, tile);
    const uint32_t step = DECTOOL_GROUP * DECTOOL_SIGNERS, own = DECTOOL_GROUP * threadIdx.x;
    __shared__ dectool_group<float> groups[DECTOOL_SIGNERS];
    uint32_t size = min(tile, count - blockIdx.x * tile);
    x += blockIdx.x * tile;
    out += sizeof(float) + blockIdx.x * tile / 8;
    dectool_group<float> group = dectool_load_group(x, own, size);
    double sum = 0.0;
    for (uint32_t at = 0; at < size; at += step) {
        uint32_t signs = 0;
        DECTOOL_IN_GROUP(j) signs |= (group.at[j] < 0) << j;
        if (at + own < size)
            out[(at + own) / 8] = (uint8_t)signs;
        groups[threadIdx.x] = group;
        __syncthreads();
        group = dectool_load_group(x, at + step + own, size);
        uint32_t rows = threadIdx.x < DECTOOL_LANES ? min(step, size - at) / DECTOOL_LANES : 0;
#pragma unroll 8
        for (uint32_t row = 0; row < rows; row++)
            sum += dectool_cuda_size(((const float *)groups)[row * DECTOOL_LANES + threadIdx.x]);
        __syncthreads();
    }
    if (threadIdx.x < DECTOOL_LANES)
        lanes[blockIdx.x * DECTOOL_LANES + threadIdx.x] = sum;
}

/* Write the mean magnitude in front of the signs. */
extern "C" __global__ void __launch_bounds__(DECTOOL_LANES, 1) dectool_cuda_scale_signs(
    const float *x, uint8_t *out, const double *lanes, uint64_t count, uint64_t tiles,
    const uint64_t *batch)
{
    DECTOOL_BATCHED(x, out, lanes, count, tiles);
    __shared__ double sums[DECTOOL_LANES];
    uint64_t lane = threadIdx.x, last = count / DECTOOL_LANES * DECTOOL_LANES + lane;
    double sum = 0.0;
    uint64_t tile = 0;
    for (; tile + DECTOOL_TILES_AHEAD <= tiles; tile += DECTOOL_TILES_AHEAD) {
        double terms[DECTOOL_TILES_AHEAD];
        DECTOOL_UNROLLED(a, DECTOOL_TILES_AHEAD) terms[a] = lanes[(tile + a) * DECTOOL_LANES + lane];
        DECTOOL_UNROLLED(a, DECTOOL_TILES_AHEAD) sum += terms[a];
    }
    for (; tile < tiles; tile++)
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
