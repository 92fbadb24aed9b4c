/* The CUDA kernels of dectool/_kernels as functions of the processor, without a GPU.

   Every thread of a block is a coroutine; they take turns at each barrier. They switch by _longjmp,
   which unlike swapcontext makes no system call, and so need -U_FORTIFY_SOURCE. */

#include <setjmp.h>
#include <ucontext.h>

#include <algorithm>
#include <cmath>
#include <cstdlib>
#include <cstring>
#include <utility>

struct dim {
    unsigned x, y;
};
static dim threadIdx, blockIdx, blockDim, gridDim;

static jmp_buf block_context, thread_contexts[1024];

static void switch_context(jmp_buf from, jmp_buf to)
{
    if (!_setjmp(from))
        _longjmp(to, 1);
}

static void __syncthreads(void)
{
    switch_context(thread_contexts[threadIdx.x], block_context);
}

/* All threads of the block must take part. Two sets of slots alternate, since a thread may reach the
   next shuffle before its partner has read this one. */
template <typename Type>
static Type __shfl_xor_sync(unsigned, Type value, int distance)
{
    static Type slots[2][1024];
    static bool turns[1024];
    bool turn = turns[threadIdx.x] ^= 1;
    slots[turn][threadIdx.x] = value;
    __syncthreads();
    return slots[turn][threadIdx.x ^ distance];
}

template <typename Type>
static Type atomicAdd(Type *at, Type value)
{
    Type before = *at;
    *at += value;
    return before;
}

template <typename Type>
static void atomicMax(Type *at, Type value)
{
    *at = value > *at ? value : *at;
}

static unsigned long long __umul64hi(unsigned long long a, unsigned long long b)
{
    return (unsigned __int128)a * b >> 64;
}

using std::max, std::min;

/* What NVRTC has built in. The types of numbers.h go into a namespace of their own, where they do
   not meet those of the system. */
#define __CUDACC_RTC__
#define __device__
#define __forceinline__ inline
#define __global__
#define __shared__ static
#define __launch_bounds__(...)
#define __ffs __builtin_ffs
#define __ffsll __builtin_ffsll
#define __popcll __builtin_popcountll
#define memcpy __builtin_memcpy
#define rint __builtin_rint
#define rintf __builtin_rintf
#define floor __builtin_floor
#define floorf __builtin_floorf

namespace cuda {
#include "compression.h"
}

static void (*current)(void **);
static void **given;

static bool ended[1024];

/* A thread runs one kernel after the other. */
static void thread_begins(void)
{
    for (;;) {
        __syncthreads();
        current(given);
        ended[threadIdx.x] = true;
    }
}

static void create_thread(void)
{
    static ucontext_t context;
    getcontext(&context);
    context.uc_stack.ss_size = 64 << 10;
    context.uc_stack.ss_sp = malloc(context.uc_stack.ss_size);
    makecontext(&context, thread_begins, 0);
    if (!_setjmp(block_context))
        setcontext(&context);
}

/* Run a kernel for all blocks, one after the other; `arguments` point at its arguments. */
static void launch(void (*kernel)(void **), void **arguments, unsigned blocks, unsigned calls,
                   unsigned threads)
{
    static unsigned created;
    while (created < threads) {
        threadIdx.x = created++;
        create_thread();
    }
    current = kernel;
    given = arguments;
    gridDim.x = blocks;
    blockDim.x = threads;
    for (unsigned block = 0; block < blocks * calls; block++) {
        blockIdx = {block % blocks, block / blocks};
        memset(ended, 0, sizeof ended);
        for (unsigned left = threads; left;)
            for (threadIdx.x = 0; threadIdx.x < threads; threadIdx.x++)
                if (!ended[threadIdx.x]) {
                    switch_context(block_context, thread_contexts[threadIdx.x]);
                    left -= ended[threadIdx.x];
                }
    }
}

/* Calls a kernel with arguments of its own types. */
template <auto kernel>
struct Call;
template <typename... Types, void (*kernel)(Types...)>
struct Call<kernel> {
    template <size_t... places>
    static void with(void **arguments, std::index_sequence<places...>)
    {
        kernel(*(Types *)arguments[places]...);
    }
    static void run(void **arguments)
    {
        with(arguments, std::index_sequence_for<Types...>());
    }
    static bool takes(const size_t *sizes)
    {
        return ((*sizes++ == sizeof(Types)) && ...) && !*sizes;
    }
};

#define ONE(name) {#name, Call<cuda::name>::run, Call<cuda::name>::takes}
#define OF_KINDS(name) ONE(name##_float32), ONE(name##_float64)

static const struct {
    const char *name;
    void (*run)(void **);
    bool (*takes)(const size_t *);
} kernels[] = {
    OF_KINDS(dectool_cuda_minmax_encode), OF_KINDS(dectool_cuda_minmax_decode),
    OF_KINDS(dectool_cuda_minmax_range),  OF_KINDS(dectool_cuda_sum),
    OF_KINDS(dectool_cuda_survey),        OF_KINDS(dectool_cuda_histogram),
    ONE(dectool_cuda_pick),               OF_KINDS(dectool_cuda_count),
    ONE(dectool_cuda_offsets),
    OF_KINDS(dectool_cuda_places),        OF_KINDS(dectool_cuda_spread),
    ONE(dectool_cuda_pack_signs),         ONE(dectool_cuda_scale_signs),
    ONE(dectool_cuda_unpack_signs),       OF_KINDS(dectool_cuda_row_sum),
    ONE(dectool_cuda_row_sum_float16),    ONE(dectool_cuda_row_sum_bfloat16),
    ONE(dectool_cuda_sum_float16),        ONE(dectool_cuda_sum_bfloat16),
    ONE(dectool_narrow_float16),          ONE(dectool_narrow_bfloat16),
    ONE(dectool_widen_float16),           ONE(dectool_widen_bfloat16),
    ONE(dectool_saturate_float16),        ONE(dectool_saturate_bfloat16),
    ONE(dectool_cuda_norm_lanes),         ONE(dectool_cuda_norms),
    ONE(dectool_cuda_pack_levels),        ONE(dectool_cuda_unpack_levels),
};

/* Return whether there is a kernel of this name, with arguments of these sizes. */
extern "C" int has_kernel(const char *name, const size_t *sizes)
{
    for (const auto &kernel : kernels)
        if (!strcmp(kernel.name, name))
            return kernel.takes(sizes);
    return 0;
}

/* Run a kernel by its name; return 0, or 1 if there is none. */
extern "C" int run(const char *name, void **arguments, unsigned blocks, unsigned calls,
                   unsigned threads)
{
    for (const auto &kernel : kernels)
        if (!strcmp(kernel.name, name)) {
            launch(kernel.run, arguments, blocks, calls, threads);
            return 0;
        }
    return 1;
}
