/* Weighted sums for CUDA, with the order and the rounding of weighted_sum.h; compiled by NVRTC only.

   out = (zero + sum of weight[k] * term[k]) / divisor. With -0.0 for `zero` that is a plain product,
   sum or quotient. `out` may be one of the terms. Any grid will do. */

#ifndef DECTOOL_CUDA_SUMS_H
#define DECTOOL_CUDA_SUMS_H

#define DECTOOL_CUDA_TERMS 16

/* An argument by value, so that a launch needs no copy from the host and a CUDA graph can hold it. */
template <typename Wide>
struct dectool_terms {
    uint64_t address[DECTOOL_CUDA_TERMS];
    Wide weight[DECTOOL_CUDA_TERMS];
    Wide zero, divisor;
};

#define DECTOOL_SAME(x) (x)

#define DECTOOL_CUDA_SUM(NAME, TYPE, WIDE, WIDEN, NARROW)                                          \
    extern "C" __global__ void NAME(const dectool_terms<WIDE> terms, uint64_t count, TYPE *out,    \
                                    uint64_t size, const uint64_t *batch)                          \
    {                                                                                              \
        DECTOOL_BATCHED(count, out, size);                                                         \
        DECTOOL_IN_GRID(i, size, DECTOOL_PACK) {                                                   \
            dectool_pack<WIDE> total;                                                              \
            dectool_pack<TYPE> x;                                                                  \
            DECTOOL_IN_PACK(j) total.at[j] = terms.zero;                                           \
            for (uint64_t k = 0; k < count; k++) {                                                 \
                x = dectool_load((const TYPE *)terms.address[k], i, size);                         \
                DECTOOL_IN_PACK(j) total.at[j] += WIDEN(x.at[j]) * terms.weight[k];                \
            }                                                                                      \
            if (terms.divisor != 1) {                                                              \
                DECTOOL_IN_PACK(j) total.at[j] /= terms.divisor;                                   \
            }                                                                                      \
            DECTOOL_IN_PACK(j) x.at[j] = NARROW(total.at[j]);                                      \
            dectool_store(out, i, size, x);                                                        \
        }                                                                                          \
    }

DECTOOL_CUDA_SUM(dectool_cuda_sum_float64, double, double, DECTOOL_SAME, DECTOOL_SAME)
DECTOOL_CUDA_SUM(dectool_cuda_sum_float32, float, float, DECTOOL_SAME, DECTOOL_SAME)
DECTOOL_CUDA_SUM(dectool_cuda_sum_float16, uint16_t, float, dectool_from_float16,
                 dectool_to_float16)
DECTOOL_CUDA_SUM(dectool_cuda_sum_bfloat16, uint16_t, float, dectool_from_bfloat16,
                 dectool_to_bfloat16)

/* out = (zero + sum of the rows of x) / divisor + weight * other, for `width` numbers, and then
   zeros up to `size`. `other` may be null, and `out` may be x if that has one row. */
#define DECTOOL_CUDA_ROW_SUM(NAME, TYPE, WIDE, WIDEN, NARROW)                                      \
    extern "C" __global__ void NAME(const TYPE *x, const TYPE *other, TYPE *out, uint64_t rows,    \
                                    uint64_t width, uint64_t size, WIDE zero, WIDE divisor,        \
                                    WIDE weight, const uint64_t *batch)                            \
    {                                                                                              \
        DECTOOL_BATCHED(x, other, out, rows, width, size);                                         \
        DECTOOL_IN_GRID(i, size, 1) {                                                              \
            if (i >= width) {                                                                      \
                out[i] = 0;                                                                        \
                continue;                                                                          \
            }                                                                                      \
            WIDE total = zero;                                                                     \
            for (uint64_t row = 0; row < rows; row++)                                              \
                total += WIDEN(x[row * width + i]);                                                \
            TYPE result = NARROW(divisor == 1 ? total : total / divisor);                          \
            out[i] = other ? NARROW(WIDEN(result) + weight * WIDEN(other[i])) : result;            \
        }                                                                                          \
    }

DECTOOL_CUDA_ROW_SUM(dectool_cuda_row_sum_float64, double, double, DECTOOL_SAME, DECTOOL_SAME)
DECTOOL_CUDA_ROW_SUM(dectool_cuda_row_sum_float32, float, float, DECTOOL_SAME, DECTOOL_SAME)
DECTOOL_CUDA_ROW_SUM(dectool_cuda_row_sum_float16, uint16_t, float, dectool_from_float16,
                     dectool_to_float16)
DECTOOL_CUDA_ROW_SUM(dectool_cuda_row_sum_bfloat16, uint16_t, float, dectool_from_bfloat16,
                     dectool_to_bfloat16)

#endif
