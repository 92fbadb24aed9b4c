// What the stub of NCCL needs from that of the CUDA runtime.
#pragma once

#include <cuda_runtime_api.h>

// Returns an environment variable, or a default.
const char *variable(const char *name, const char *fallback);

// Returns the number of this thread's GPU on its node, regardless of CUDA_VISIBLE_DEVICES.
int physical_gpu();

// Checks an access to device memory for races.
void note_access(cudaStream_t stream, const void *at, size_t size, bool writes, const char *what);

// Increments a counter that `stub_count` reports.
void increment(const char *counter);
