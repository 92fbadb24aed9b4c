// What the stubs of NCCL and of the driver need from that of the CUDA runtime.
#pragma once

#include <cuda_runtime_api.h>

#include <cstdint>
#include <string>

// Returns an environment variable, or a default.
const char *variable(const char *name, const char *fallback);

// Returns the path of a file in the folder that all processes share.
std::string in_folder(const std::string &name);

// Returns the number of this thread's GPU on its node, regardless of CUDA_VISIBLE_DEVICES.
int physical_gpu();

// Checks an access to device memory for races.
void note_access(cudaStream_t stream, const void *at, size_t size, bool writes, const char *what);

// Returns the race detector's number of a stream; the default one is that of this thread's GPU.
uintptr_t identify(cudaStream_t stream);

// Returns the index of the visible GPU that a stream belongs to.
int find_gpu(cudaStream_t stream);

// Like `note_access`, for a stream that has been identified.
extern "C" void stub_access(uintptr_t stream, const void *at, size_t size, int writes, const char *what);

// Increments a counter that `stub_count` reports.
void increment(const char *counter);

// Adds to such a counter.
extern "C" void stub_add(const char *counter, long amount);

// While this is set, kernels, copies and NCCL's transfers are only counted; see dry_run.py.
extern "C" bool stub_is_dry;
