// The parts of the CUDA driver with which dectool and CuPy load and launch kernels.
//
// NVRTC really compiles dectool's kernels, but what runs is their source, compiled for the CPU.
// CuPy's own kernels are skipped and counted.
#include <cuda.h>

#include <cstdio>
#include <ctime>
#include <mutex>
#include <set>
#include <string>

#include "runtime.h"

// Last, because it redefines CUDA's keywords.
#include <cuda_on_cpu.cpp>

namespace {

std::mutex lock;  // cuda_on_cpu.cpp runs one kernel at a time
std::set<std::string> function_names;
thread_local uintptr_t last_stream;

}  // namespace

extern "C" {

// Checks an access of this thread's latest kernel, on the stream that it was launched on.
void stub_kernel_access(const void *at, size_t size, int writes, const char *what) {
    stub_access(last_stream, at, size, writes, what);
}

CUresult cuModuleLoadData(CUmodule *module, const void *image) {
    *module = (CUmodule)&function_names;
    return memcmp(image, "\177ELF", 4) ? CUDA_ERROR_INVALID_IMAGE : CUDA_SUCCESS;
}

CUresult cuModuleUnload(CUmodule) { return CUDA_SUCCESS; }

// The handle of a function is its name.
CUresult cuModuleGetFunction(CUfunction *function, CUmodule, const char *name) {
    std::lock_guard<std::mutex> guard(lock);
    *function = (CUfunction)function_names.insert(name).first->c_str();
    return CUDA_SUCCESS;
}

CUresult cuLaunchKernel(CUfunction function, unsigned blocks, unsigned calls, unsigned,
                        unsigned threads, unsigned, unsigned, unsigned, CUstream stream,
                        void **arguments, void **) {
    std::lock_guard<std::mutex> guard(lock);
    const char *name = (const char *)function;
    if (find_gpu(stream) != find_gpu(nullptr)) return CUDA_ERROR_INVALID_HANDLE;
    last_stream = identify(stream);
    for (const auto &kernel : kernels) {
        if (strcmp(kernel.name, name)) continue;
        increment("launches");
        if (stub_is_dry) return CUDA_SUCCESS;
        timespec start, end;
        clock_gettime(CLOCK_THREAD_CPUTIME_ID, &start);
        launch(kernel.run, arguments, blocks, calls, threads);
        clock_gettime(CLOCK_THREAD_CPUTIME_ID, &end);
        stub_add("kernel ns", (end.tv_sec - start.tv_sec) * 1000000000L + end.tv_nsec - start.tv_nsec);
        return CUDA_SUCCESS;
    }
    fprintf(stderr, "CUDA stub: skipped the kernel %s\n", name);
    increment("skipped kernels");
    return CUDA_SUCCESS;
}

CUresult cuMemsetD8Async(CUdeviceptr to, unsigned char value, size_t size, CUstream stream) {
    return (CUresult)cudaMemsetAsync((void *)to, value, size, stream);
}

CUresult cuCtxGetDevice(CUdevice *device) { return (CUresult)cudaGetDevice(device); }

// NVRTC asks for the driver's compilation cache, and works without it.
CUresult cuGetExportTable(const void **table, const CUuuid *) {
    return *table = nullptr, CUDA_ERROR_NOT_SUPPORTED;
}

CUresult cuGetErrorName(CUresult, const char **text) { return *text = "CUDA_ERROR", CUDA_SUCCESS; }

CUresult cuGetErrorString(CUresult, const char **text) { return *text = "see the stub", CUDA_SUCCESS; }

}  // extern "C"
