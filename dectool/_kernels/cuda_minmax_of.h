/* Min-max codes for CUDA, for one type; compiled by NVRTC only.

   A chunk is cut into tiles, each for one block of threads: a power of two up to 256 of them. Launch
   as many blocks for the last chunk as for a whole one. A chunk of one tile is encoded in one pass
   over memory; for longer ones `range` goes first. `kind` is that of the numbers in the headers. */

#ifndef DECTOOL_CUDA_MINMAX_H
#define DECTOOL_CUDA_MINMAX_H

#define DECTOOL_CODED 16384

/* Flipping this bit orders signed keys as unsigned numbers. */
#define DECTOOL_TOP ((uint64_t)1 << 63)

/* A chunk, its number, and the numbers within it that a block of threads has. */
struct dectool_coded {
    struct dectool_chunk chunk;
    uint64_t number, start, stop;
};

DECTOOL_INLINE struct dectool_coded dectool_coded_here(uint64_t count, uint64_t block)
{
    uint64_t tiles = (block + DECTOOL_CODED - 1) / DECTOOL_CODED;
    struct dectool_coded here;
    here.number = blockIdx.x / tiles;
    here.chunk = dectool_chunk_at(here.number, count, block);
    here.start = blockIdx.x % tiles * DECTOOL_CODED;
    here.stop = here.start + DECTOOL_CODED;
    here.stop = here.stop < here.chunk.size ? here.stop : here.chunk.size;
    return here;
}

#endif

/* Find the keys of the minimum and the maximum of a tile; all threads of the block call this. */
DECTOOL_INLINE void NAME(dectool_cuda_ends)(const REAL *x, struct dectool_coded here, KEY *ends)
{
    __shared__ KEY low[256], high[256];
    uint32_t thread = threadIdx.x;
    KEY least = (KEY)MAGNITUDE, most = -(KEY)MAGNITUDE - 1;
    DECTOOL_IN_BLOCK(i, here.start, here.stop) {
        dectool_pack<REAL> pack = dectool_load(x + here.chunk.start, i, here.stop);
        DECTOOL_IN_PACK(j) {
            KEY key = NAME(dectool_key)(pack.at[j]);
            least = key < least ? key : least;
            most = key > most ? key : most;
        }
    }
    low[thread] = least;
    high[thread] = most;
    __syncthreads();
    for (uint32_t half = blockDim.x / 2; half; half /= 2) {
        if (thread < half) {
            low[thread] = low[thread + half] < low[thread] ? low[thread + half] : low[thread];
            high[thread] = high[thread + half] > high[thread] ? high[thread + half] : high[thread];
        }
        __syncthreads();
    }
    ends[0] = low[0];
    ends[1] = high[0];
}

/* Find the range of each chunk; `ranges` has two numbers for each, and starts with zeros. */
extern "C" __global__ void NAME(dectool_cuda_minmax_range)(
    const REAL *x, uint64_t *ranges, uint64_t count, uint64_t block, const uint64_t *batch)
{
    DECTOOL_BATCHED(x, ranges, count, block);
    struct dectool_coded here = dectool_coded_here(count, block);
    KEY ends[2];
    NAME(dectool_cuda_ends)(x, here, ends);
    if (threadIdx.x == 0) {
        atomicMax(ranges + 2 * here.number, ~((uint64_t)(int64_t)ends[0] ^ DECTOOL_TOP));
        atomicMax(ranges + 2 * here.number + 1, (uint64_t)(int64_t)ends[1] ^ DECTOOL_TOP);
    }
}

extern "C" __global__ void NAME(dectool_cuda_minmax_encode)(
    const REAL *x, const uint64_t *ranges, uint8_t *out, uint64_t count, uint64_t block,
    uint64_t kind, const uint64_t *batch)
{
    DECTOOL_BATCHED(x, ranges, out, count, block, kind);
    __shared__ struct NAME(dectool_scale) by;
    struct dectool_coded here = dectool_coded_here(count, block);
    uint8_t *sent = out + here.chunk.sent, *codes = sent + DECTOOL_HEADER;
    KEY ends[2];
    if (block <= DECTOOL_CODED)
        NAME(dectool_cuda_ends)(x, here, ends);
    else {
        ends[0] = (KEY)(int64_t)(~ranges[2 * here.number] ^ DECTOOL_TOP);
        ends[1] = (KEY)(int64_t)(ranges[2 * here.number + 1] ^ DECTOOL_TOP);
    }
    if (threadIdx.x == 0 && here.start)
        by = NAME(dectool_minmax_scale)(NAME(dectool_of_key)(ends[0]),
                                        NAME(dectool_of_key)(ends[1]));
    else if (threadIdx.x == 0) {
        by = NAME(dectool_write_header)((enum dectool_kind)kind, sent, ends[0], ends[1]);
        for (uint64_t i = here.chunk.size; i % 32; i++)
            codes[i] = 0;
    }
    __syncthreads();
    DECTOOL_IN_BLOCK(i, here.start, here.stop) {
        dectool_pack<REAL> pack = dectool_load(x + here.chunk.start, i, here.stop);
        dectool_pack<uint8_t> coded;
        DECTOOL_IN_PACK(j) coded.at[j] =
            by.finite ? NAME(dectool_minmax_code)(pack.at[j], by.shift, by.scale, by.lower) : 0;
        dectool_store(codes, i, here.stop, coded);
    }
}

/* Write the decoded numbers if `add` is 0, else add weight times them. */
extern "C" __global__ void NAME(dectool_cuda_minmax_decode)(
    const uint8_t *data, REAL *out, uint64_t count, uint64_t block, uint64_t kind, uint64_t add,
    REAL weight, const uint64_t *batch)
{
    DECTOOL_BATCHED(data, out, count, block, kind, add);
    __shared__ REAL numbers[DECTOOL_LEVELS + 1];
    struct dectool_coded here = dectool_coded_here(count, block);
    const uint8_t *sent = data + here.chunk.sent;
    const struct NAME(dectool_scale) by = NAME(dectool_read_header)((enum dectool_kind)kind, sent);
    for (uint32_t code = threadIdx.x; code <= DECTOOL_LEVELS; code += blockDim.x)
        numbers[code] = by.shift == 1 && !by.constant
                            ? NAME(dectool_minmax_number)((uint8_t)code, by.scale, by.lower)
                            : NAME(dectool_minmax_odd)((uint8_t)code, &by);
    __syncthreads();
    DECTOOL_IN_BLOCK(i, here.start, here.stop) {
        dectool_pack<uint8_t> codes = dectool_load(sent + DECTOOL_HEADER, i, here.stop);
        dectool_pack<REAL> pack;
        if (add) {
            pack = dectool_load(out + here.chunk.start, i, here.stop);
            DECTOOL_IN_PACK(j) pack.at[j] += weight * numbers[codes.at[j]];
        } else {
            DECTOOL_IN_PACK(j) pack.at[j] = numbers[codes.at[j]];
        }
        dectool_store(out + here.chunk.start, i, here.stop, pack);
    }
}
