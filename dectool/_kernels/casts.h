/* Conversion of buffers between float and half precision. */

#ifndef DECTOOL_CASTS_H
#define DECTOOL_CASTS_H

#ifdef __CUDACC_RTC__

#define DECTOOL_CAST(NAME, FROM, TO, CONVERT, FIRST)                                               \
    extern "C" __global__ void NAME(const FROM *x, TO *out, uint64_t size, const uint64_t *batch)  \
    {                                                                                              \
        DECTOOL_BATCHED(x, out, size);                                                             \
        DECTOOL_IN_GRID(i, size, DECTOOL_PACK) {                                                   \
            dectool_pack<FROM> from = dectool_load(x, i, size);                                    \
            dectool_pack<TO> to;                                                                   \
            DECTOOL_IN_PACK(j) to.at[j] = CONVERT(from.at[j]);                                     \
            dectool_store(out, i, size, to);                                                       \
        }                                                                                          \
    }

#else

/* Conversion of float16 in hardware, with the same bits, eight numbers at a time. These functions
   return how many numbers they have converted. */
#if defined(__x86_64__) && (defined(__clang__) || (defined(__GNUC__) && __GNUC__ >= 11))
#include <immintrin.h>

__attribute__((target("avx,f16c"))) static size_t dectool_eights_to_float16(const float *x,
                                                                            uint16_t *out,
                                                                            size_t size)
{
    size_t i = 0;
    for (; i + 8 <= size; i += 8)
        _mm_storeu_si128((__m128i *)(void *)(out + i),
                         _mm256_cvtps_ph(_mm256_loadu_ps(x + i), _MM_FROUND_TO_NEAREST_INT));
    return i;
}

__attribute__((target("avx,f16c"))) static size_t dectool_eights_from_float16(const uint16_t *x,
                                                                              float *out,
                                                                              size_t size)
{
    size_t i = 0;
    for (; i + 8 <= size; i += 8)
        _mm256_storeu_ps(out + i,
                         _mm256_cvtph_ps(_mm_loadu_si128((const __m128i *)(const void *)(x + i))));
    return i;
}

#define DECTOOL_EIGHTS(FUNCTION, x, out, size)                                                     \
    (__builtin_cpu_supports("f16c") ? FUNCTION(x, out, size) : 0)
#define DECTOOL_TO_FLOAT16(x, out, size) DECTOOL_EIGHTS(dectool_eights_to_float16, x, out, size)
#define DECTOOL_FROM_FLOAT16(x, out, size) DECTOOL_EIGHTS(dectool_eights_from_float16, x, out, size)
#else
#define DECTOOL_TO_FLOAT16(x, out, size) 0
#define DECTOOL_FROM_FLOAT16(x, out, size) 0
#endif
#define DECTOOL_FROM_START(x, out, size) 0

#define DECTOOL_CAST(NAME, FROM, TO, CONVERT, FIRST)                                               \
    static DECTOOL_WIDE void NAME##_tile(const FROM *restrict x, TO *restrict out, size_t size)    \
    {                                                                                              \
        for (size_t i = FIRST(x, out, size); i < size; i++)                                        \
            out[i] = CONVERT(x[i]);                                                                \
    }                                                                                              \
    static void NAME(const FROM *x, TO *out, size_t size)                                          \
    {                                                                                              \
        DECTOOL_PARALLEL(size)                                                                     \
        for (size_t at = 0; at < size; at += DECTOOL_TILE)                                         \
            NAME##_tile(x + at, out + at, dectool_tile(size, at));                                 \
    }

#endif

DECTOOL_CAST(dectool_narrow_float16, float, uint16_t, dectool_to_float16, DECTOOL_TO_FLOAT16)
DECTOOL_CAST(dectool_narrow_bfloat16, float, uint16_t, dectool_to_bfloat16, DECTOOL_FROM_START)
DECTOOL_CAST(dectool_widen_float16, uint16_t, float, dectool_from_float16, DECTOOL_FROM_FLOAT16)
DECTOOL_CAST(dectool_widen_bfloat16, uint16_t, float, dectool_from_bfloat16, DECTOOL_FROM_START)

#ifdef __CUDACC_RTC__

/* Return a number within +-`most`, unless it is infinite or NaN. */
DECTOOL_INLINE float dectool_clipped(float x, float most)
{
    if ((dectool_bits_float32(x) & 0x7fffffffu) >= 0x7f800000u)
        return x;
    return x > most ? most : x < -most ? -most : x;
}

#define DECTOOL_FIT_FLOAT16(x) dectool_to_float16(dectool_clipped(x, 65504.0f))
#define DECTOOL_FIT_BFLOAT16(x) dectool_to_bfloat16(dectool_clipped(x, 0x1.fep127f))
DECTOOL_CAST(dectool_saturate_float16, float, uint16_t, DECTOOL_FIT_FLOAT16, DECTOOL_FROM_START)
DECTOOL_CAST(dectool_saturate_bfloat16, float, uint16_t, DECTOOL_FIT_BFLOAT16, DECTOOL_FROM_START)

#endif

#endif
