/* Min-max codes for CUDA, for one type; compiled by NVRTC only.

   A chunk is cut into tiles, each for one block of threads: whole warps, at most 256 threads. Launch
   as many blocks for the last chunk as for a whole one. A chunk of one tile is encoded in one pass
   over memory; for longer ones `range` goes first. `kind` is that of the numbers in the headers. */

#ifndef DECTOOL_CUDA_MINMAX_H
#define DECTOOL_CUDA_MINMAX_H

#define DECTOOL_CODED 16384

/* Flipping this bit orders signed keys as unsigned numbers. */
#define DECTOOL_TOP ((uint64_t)1 << 63)

/* The tile of a block of threads: its chunk's number and header [byte], and its own first number,
   first code [byte] and size. */
struct dectool_tile {
    uint64_t chunk, header, start, codes;
    uint32_t size;
    bool is_first;
};

DECTOOL_INLINE struct dectool_tile dectool_tile_here(uint64_t count, uint64_t block)
{
    uint32_t tiles = (block + DECTOOL_CODED - 1) / DECTOOL_CODED;
    uint64_t within = (uint64_t)(blockIdx.x % tiles) * DECTOOL_CODED;
    struct dectool_tile tile;
    tile.chunk = blockIdx.x / tiles;
    tile.header = tile.chunk * dectool_minmax_stride(block);
    tile.start = tile.chunk * block + within;
    tile.codes = tile.header + DECTOOL_HEADER + within;
    uint64_t stop = min(count, (tile.chunk + 1) * block);
    tile.size = min(stop - min(stop, tile.start), (uint64_t)DECTOOL_CODED);
    tile.is_first = within == 0;
    return tile;
}

#endif

/* Give thread 0 the keys of the minimum and the maximum of a tile; all threads call this. */
DECTOOL_INLINE void NAME(dectool_cuda_ends)(const REAL *x, uint32_t size, KEY &least, KEY &most)
{
    __shared__ KEY low[256 / DECTOOL_WARP], high[256 / DECTOOL_WARP];
    least = (KEY)MAGNITUDE;
    most = -(KEY)MAGNITUDE - 1;
    dectool_each_pack(x, size, [&](uint32_t, dectool_pack<REAL> pack) {
        DECTOOL_IN_PACK(j) {
            least = min(least, NAME(dectool_key)(pack.at[j]));
            most = max(most, NAME(dectool_key)(pack.at[j]));
        }
    });
    for (int distance = 1; distance < DECTOOL_WARP; distance *= 2) {
        least = min(least, __shfl_xor_sync(DECTOOL_WHOLE_WARP, least, distance));
        most = max(most, __shfl_xor_sync(DECTOOL_WHOLE_WARP, most, distance));
    }
    if (threadIdx.x % DECTOOL_WARP == 0) {
        low[threadIdx.x / DECTOOL_WARP] = least;
        high[threadIdx.x / DECTOOL_WARP] = most;
    }
    __syncthreads();
    for (uint32_t warp = 1; threadIdx.x == 0 && warp < blockDim.x / DECTOOL_WARP; warp++) {
        least = min(least, low[warp]);
        most = max(most, high[warp]);
    }
}

/* Find the range of each chunk; `ranges` has two numbers for each, and starts with zeros. */
extern "C" __global__ void NAME(dectool_cuda_minmax_range)(
    const REAL *x, uint64_t *ranges, uint64_t count, uint64_t block, const uint64_t *batch)
{
    DECTOOL_BATCHED(x, ranges, count, block);
    struct dectool_tile tile = dectool_tile_here(count, block);
    KEY least, most;
    NAME(dectool_cuda_ends)(x + tile.start, tile.size, least, most);
    if (threadIdx.x == 0) {
        atomicMax(ranges + 2 * tile.chunk, ~((uint64_t)(int64_t)least ^ DECTOOL_TOP));
        atomicMax(ranges + 2 * tile.chunk + 1, (uint64_t)(int64_t)most ^ DECTOOL_TOP);
    }
}

extern "C" __global__ void NAME(dectool_cuda_minmax_encode)(
    const REAL *x, const uint64_t *ranges, uint8_t *out, uint64_t count, uint64_t block,
    uint64_t kind, const uint64_t *batch)
{
    DECTOOL_BATCHED(x, ranges, out, count, block, kind);
    __shared__ struct NAME(dectool_scale) scale;
    __shared__ uint8_t header[DECTOOL_HEADER];
    struct dectool_tile tile = dectool_tile_here(count, block);
    uint8_t *codes = out + tile.codes;
    KEY least, most;
    if (block <= DECTOOL_CODED)
        NAME(dectool_cuda_ends)(x + tile.start, tile.size, least, most);
    else {
        least = (KEY)(int64_t)(~ranges[2 * tile.chunk] ^ DECTOOL_TOP);
        most = (KEY)(int64_t)(ranges[2 * tile.chunk + 1] ^ DECTOOL_TOP);
    }
    if (threadIdx.x == 0)
        scale = NAME(dectool_write_header)((enum dectool_kind)kind, header, least, most);
    __syncthreads();
    if (tile.is_first && threadIdx.x < DECTOOL_HEADER)
        out[tile.header + threadIdx.x] = header[threadIdx.x];
    if (threadIdx.x < -tile.size % 32) /* a chunk's codes are padded to a multiple of 32 */
        codes[tile.size + threadIdx.x] = 0;
    const struct NAME(dectool_scale) by = scale;
    dectool_each_pack(x + tile.start, tile.size, [&](uint32_t i, dectool_pack<REAL> pack) {
        dectool_pack<uint8_t> coded;
        DECTOOL_IN_PACK(j) coded.at[j] =
            by.finite ? NAME(dectool_minmax_code)(pack.at[j], by.shift, by.scale, by.lower) : 0;
        dectool_store(codes, i, tile.size, coded);
    });
}

/* Write the decoded numbers if `add` is 0, else add weight times them. */
extern "C" __global__ void NAME(dectool_cuda_minmax_decode)(
    const uint8_t *data, REAL *out, uint64_t count, uint64_t block, uint64_t kind, uint64_t add,
    REAL weight, const uint64_t *batch)
{
    DECTOOL_BATCHED(data, out, count, block, kind, add);
    __shared__ REAL numbers[DECTOOL_LEVELS + 1];
    struct dectool_tile tile = dectool_tile_here(count, block);
    const struct NAME(dectool_scale) by =
        NAME(dectool_read_header)((enum dectool_kind)kind, data + tile.header);
    for (uint32_t code = threadIdx.x; code <= DECTOOL_LEVELS; code += blockDim.x)
        numbers[code] = by.shift == 1 && !by.constant
                            ? NAME(dectool_minmax_number)((uint8_t)code, by.scale, by.lower)
                            : NAME(dectool_minmax_odd)((uint8_t)code, &by);
    __syncthreads();
    out += tile.start;
    dectool_each_pack(data + tile.codes, tile.size, [&](uint32_t i, dectool_pack<uint8_t> codes) {
        dectool_pack<REAL> pack;
        if (add) {
            pack = dectool_load(out, i, tile.size);
            DECTOOL_IN_PACK(j) pack.at[j] += weight * numbers[codes.at[j]];
        } else {
            DECTOOL_IN_PACK(j) pack.at[j] = numbers[codes.at[j]];
        }
        dectool_store(out, i, tile.size, pack);
    });
}
