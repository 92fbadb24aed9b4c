// The parts of the CUDA driver and runtime that PyTorch and CuPy call, on host memory.
#include "runtime.h"

#include <fcntl.h>
#include <sys/mman.h>
#include <unistd.h>

#include <cstdlib>
#include <cstring>

#include "races.h"

namespace {

constexpr size_t MEMORY = 80'000'000'000;  // of each GPU [byte]
constexpr int PINNED = -1, PAGEABLE = -2;  // in place of a GPU's index
constexpr Stream FIRST_STREAM = 0x1000;    // the default stream of GPU k is k
constexpr Stream STREAM_SPACING = 16;      // PyTorch takes an odd handle for an index into its own pools

// A GPU lags behind the host, so an event is pending until it has been polled this often. A count,
// unlike a time, gives the same result on every machine.
constexpr int POLLS = 100;
constexpr int WATCHDOG_POLLS = 10;  // watchdogs pause for up to a second between polls

struct Event {
    int gpu;
    Clock clock = {};
    int polls = 0, watchdog_polls = 0;
};

struct Allocation {
    size_t size;
    int device;
};

// An IPC handle names a file that holds the allocation.
struct Handle {
    size_t size;
    char name[CUDA_IPC_HANDLE_SIZE - sizeof(size_t)];
};

struct Process {
    std::recursive_mutex lock;
    pid_t initialized_by = 0;
    std::vector<int> visible;
    RaceDetector detector;
    std::map<uintptr_t, Allocation> allocations;
    std::map<std::string, long> counters;
    std::vector<int> stream_gpus;
    cudaError_t sticky_error = cudaSuccess;
    int next_handle = 0;
};

// Never destroyed: PyTorch calls CUDA from static destructors.
Process &process = *new Process;
#define LOCK std::lock_guard<std::recursive_mutex> guard(process.lock)

thread_local int current_gpu = 0;
thread_local std::vector<int> pushed_gpus;
thread_local bool has_submitted = false;
thread_local cudaError_t last_error = cudaSuccess;

// As in CUDA, the list of GPUs is read once, and a child forked after that cannot use them.
cudaError_t initialize() {
    LOCK;
    if (!process.initialized_by) {
        process.initialized_by = getpid();
        for (const char *at = variable("CUDA_VISIBLE_DEVICES", ""); *at;) {
            char *end;
            process.visible.push_back(strtol(at, &end, 10));
            at = *end ? end + 1 : end;
        }
    }
    return process.initialized_by == getpid() ? cudaSuccess : cudaErrorInitializationError;
}

// Called wherever CUDA would create the primary context, which takes memory on that GPU.
void create_context() {
    LOCK;
    process.counters["contexts"] |= 1 << current_gpu;
}

void wait_on_host(const Clock &clock) {
    LOCK;
    increment("waits");
    merge(process.detector.host, clock);
}

int find_device(const void *pointer) {
    LOCK;
    auto after = process.allocations.upper_bound((uintptr_t)pointer);
    if (after == process.allocations.begin()) return PAGEABLE;
    auto &[begin, allocation] = *--after;
    return (uintptr_t)pointer < begin + allocation.size ? allocation.device : PAGEABLE;
}

cudaError_t allocate(void **out, size_t size, int device) {
    LOCK;
    if (auto error = initialize()) return error;
    create_context();
    if (size > MEMORY) return last_error = cudaErrorMemoryAllocation;
    size = std::max<size_t>(size, 1);
    int flags = MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE;
    *out = mmap(nullptr, size, PROT_READ | PROT_WRITE, flags, -1, 0);
    if (*out == MAP_FAILED) return last_error = cudaErrorMemoryAllocation;
    process.allocations[(uintptr_t)*out] = {size, device};
    return cudaSuccess;
}

// Maps the file of a handle, or with `at`, creates it from that memory and replaces the memory.
void *map_file(const Handle &handle, void *at) {
    int file = open(in_folder(handle.name).c_str(), O_RDWR | (at ? O_CREAT : 0), 0600);
    if (file < 0) return MAP_FAILED;
    bool is_filled = !at || write(file, at, handle.size) == (ssize_t)handle.size;
    int flags = MAP_SHARED | (at ? MAP_FIXED : 0);
    at = is_filled ? mmap(at, handle.size, PROT_READ | PROT_WRITE, flags, file, 0) : MAP_FAILED;
    close(file);
    return at;
}

}  // namespace

std::string in_folder(const std::string &name) {
    return variable("CUDA_STUB_MESSAGES", ".") + ("/" + name);
}

const char *variable(const char *name, const char *fallback) {
    return getenv(name) ? getenv(name) : fallback;
}

Stream identify(cudaStream_t stream) {
    return (Stream)stream < FIRST_STREAM ? current_gpu : (Stream)stream;
}

int find_gpu(cudaStream_t stream) {
    LOCK;
    Stream number = identify(stream);
    return number < FIRST_STREAM ? number : process.stream_gpus.at((number - FIRST_STREAM) / STREAM_SPACING);
}

int physical_gpu() { return process.visible.at(current_gpu); }

void increment(const char *counter) {
    LOCK;
    process.counters[counter]++;
}

extern "C" {

// -- for kernels.py --------------------------------------------------------------------------------

long stub_count(const char *counter) {
    LOCK;
    return process.counters[counter];
}

void stub_add(const char *counter, long amount) {
    LOCK;
    process.counters[counter] += amount;
}

void stub_access(Stream stream, const void *at, size_t size, int writes, const char *what) {
    LOCK;
    has_submitted = true;
    process.counters["races"] += process.detector.access(stream, at, size, writes, what);
}

void stub_wait(Stream stream) {
    LOCK;
    wait_on_host(process.detector.streams[stream]);
}

// -- for tests -------------------------------------------------------------------------------------

bool stub_is_dry = false;

// From now on, queries of events fail with this error, as after an illegal address; 0 undoes it.
void stub_fail(cudaError_t error) {
    LOCK;
    process.sticky_error = error;
}

void stub_forget_context(int gpu) {
    LOCK;
    process.counters["contexts"] &= ~(1 << gpu);
}

// -- the driver ------------------------------------------------------------------------------------

int cuInit(unsigned) { return initialize(); }

int cuDeviceGetCount(int *count) {
    *count = process.visible.size();
    return process.initialized_by == getpid() ? cudaSuccess : cudaErrorInitializationError;
}

int cuDeviceGet(int *device, int index) { return *device = index, cudaSuccess; }

int cuDevicePrimaryCtxGetState(int device, unsigned *flags, int *is_active) {
    *flags = 0;
    *is_active = stub_count("contexts") >> device & 1;
    return cudaSuccess;
}

int cuCtxGetCurrent(void **context) { return *context = &process, cudaSuccess; }

// A primary context is the number of its GPU, plus one.
int cuDevicePrimaryCtxRetain(intptr_t *context, int device) { return *context = device + 1, cudaSuccess; }

int cuCtxPushCurrent_v2(intptr_t context) {
    pushed_gpus.push_back(current_gpu);
    return cudaSetDevice(context - 1);
}

int cuCtxPopCurrent_v2(intptr_t *context) {
    if (pushed_gpus.empty()) return cudaErrorDeviceUninitialized;
    *context = current_gpu + 1;
    current_gpu = pushed_gpus.back();
    pushed_gpus.pop_back();
    return cudaSuccess;
}

int cuThreadExchangeStreamCaptureMode(int *) { return cudaSuccess; }

// -- devices ---------------------------------------------------------------------------------------

cudaError_t cudaGetDeviceCount(int *count) {
    auto error = initialize();
    *count = error ? 0 : process.visible.size();
    return error;
}

cudaError_t cudaGetDevice(int *device) { return *device = current_gpu, initialize(); }

cudaError_t cudaSetDevice(int device) {
    if (auto error = initialize()) return error;
    if (device >= (int)process.visible.size()) return cudaErrorInvalidDevice;
    current_gpu = device;
    create_context();
    return cudaSuccess;
}

cudaError_t cudaGetDeviceProperties(cudaDeviceProp *properties, int device) {
    *properties = {};
    const char *name = getenv("CUDA_STUB_NAME");
    strcpy(properties->name, name ? name : "Stub H100");
    properties->major = 9;
    properties->multiProcessorCount = 132;
    properties->warpSize = 32;
    properties->maxThreadsPerBlock = 1024;
    properties->maxThreadsPerMultiProcessor = 2048;
    properties->maxBlocksPerMultiProcessor = 32;
    properties->regsPerMultiprocessor = 64 << 10;
    properties->sharedMemPerBlock = 48 << 10;
    std::fill_n(properties->maxThreadsDim, 3, 1024);
    std::fill_n(properties->maxGridSize, 3, 65535);
    properties->maxGridSize[0] = INT32_MAX;
    properties->totalGlobalMem = MEMORY;
    // As on real clusters, all nodes have the same PCI addresses.
    properties->pciBusID = properties->uuid.bytes[0] = 16 + process.visible.at(device);
    return cudaSuccess;
}

cudaError_t cudaDeviceGetAttribute(int *value, cudaDeviceAttr attribute, int) {
    return *value = attribute == cudaDevAttrComputeCapabilityMajor ? 9 : 0, cudaSuccess;
}

cudaError_t cudaDeviceGetPCIBusId(char *text, int size, int device) {
    snprintf(text, size, "0000:%02X:00.0", 16 + process.visible.at(device));
    return cudaSuccess;
}

cudaError_t cudaDriverGetVersion(int *version) { return *version = CUDART_VERSION, cudaSuccess; }

cudaError_t cudaRuntimeGetVersion(int *version) { return cudaDriverGetVersion(version); }

cudaError_t cudaPeekAtLastError() { return last_error; }

cudaError_t cudaGetLastError() {
    auto error = last_error;
    last_error = cudaSuccess;
    return error;
}

cudaError_t cudaDeviceSynchronize() {
    LOCK;
    Clock all;
    for (auto &[stream, clock] : process.detector.streams) merge(all, clock);
    wait_on_host(all);
    return cudaSuccess;
}

// -- memory ----------------------------------------------------------------------------------------

cudaError_t cudaMalloc(void **out, size_t size) { return allocate(out, size, current_gpu); }

cudaError_t cudaHostAlloc(void **out, size_t size, unsigned) { return allocate(out, size, PINNED); }

cudaError_t cudaFree(void *at) {
    LOCK;
    cudaDeviceSynchronize();
    if (auto found = process.allocations.find((uintptr_t)at); found != process.allocations.end()) {
        munmap(at, found->second.size);
        process.allocations.erase(found);
    }
    return cudaSuccess;
}

cudaError_t cudaFreeHost(void *at) { return cudaFree(at); }

cudaError_t cudaMemGetInfo(size_t *free, size_t *total) {
    LOCK;
    *free = *total = MEMORY;
    for (auto &[begin, one] : process.allocations) *free -= one.device == current_gpu ? one.size : 0;
    return cudaSuccess;
}

cudaError_t cudaPointerGetAttributes(cudaPointerAttributes *attributes, const void *at) {
    int device = attributes->device = find_device(at);
    attributes->type = device == PAGEABLE ? cudaMemoryTypeUnregistered
                       : device == PINNED ? cudaMemoryTypeHost
                                          : cudaMemoryTypeDevice;
    return cudaSuccess;
}

cudaError_t cudaMemcpyAsync(void *to, const void *from, size_t size, cudaMemcpyKind,
                            cudaStream_t stream) {
    if (find_device(from) >= 0) note_access(stream, from, size, false, "cudaMemcpyAsync");
    if (find_device(to) >= 0) note_access(stream, to, size, true, "cudaMemcpyAsync");
    stub_add("launches", 1);
    if ((find_device(from) >= 0) != (find_device(to) >= 0)) stub_add("host bytes", size);
    if (!stub_is_dry) memmove(to, from, size);
    else if (find_device(to) < 0) memset(to, 0, size);
    return cudaSuccess;
}

cudaError_t cudaMemcpy(void *to, const void *from, size_t size, cudaMemcpyKind kind) {
    cudaMemcpyAsync(to, from, size, kind, nullptr);
    return cudaStreamSynchronize(nullptr);
}

cudaError_t cudaMemsetAsync(void *to, int value, size_t size, cudaStream_t stream) {
    note_access(stream, to, size, true, "cudaMemsetAsync");
    stub_add("launches", 1);
    if (!stub_is_dry) memset(to, value, size);
    return cudaSuccess;
}

// Each process has its own race detector, so races between processes are not found.

cudaError_t cudaIpcGetMemHandle(cudaIpcMemHandle_t *out, void *at) {
    LOCK;
    auto found = process.allocations.find((uintptr_t)at);
    if (found == process.allocations.end()) return cudaErrorInvalidValue;
    Handle handle = {found->second.size, ""};
    snprintf(handle.name, sizeof handle.name, "ipc-%d-%d", getpid(), process.next_handle++);
    memcpy(out, &handle, sizeof handle);
    return map_file(handle, at) == MAP_FAILED ? cudaErrorMapBufferObjectFailed : cudaSuccess;
}

cudaError_t cudaIpcOpenMemHandle(void **out, cudaIpcMemHandle_t given, unsigned) {
    LOCK;
    Handle handle;
    memcpy(&handle, &given, sizeof handle);
    *out = map_file(handle, nullptr);
    if (*out == MAP_FAILED) return cudaErrorInvalidValue;
    create_context();
    process.allocations[(uintptr_t)*out] = {handle.size, current_gpu};
    return cudaSuccess;
}

cudaError_t cudaIpcCloseMemHandle(void *at) { return cudaFree(at); }

// -- streams ---------------------------------------------------------------------------------------

cudaError_t cudaDeviceGetStreamPriorityRange(int *least, int *greatest) {
    return *least = 0, *greatest = -5, cudaSuccess;
}

cudaError_t cudaStreamCreateWithPriority(cudaStream_t *out, unsigned, int) {
    LOCK;
    create_context();
    *out = (cudaStream_t)(FIRST_STREAM + STREAM_SPACING * process.stream_gpus.size());
    process.stream_gpus.push_back(current_gpu);
    return cudaSuccess;
}

cudaError_t cudaStreamDestroy(cudaStream_t) { return cudaSuccess; }

cudaError_t cudaStreamSynchronize(cudaStream_t stream) { return stub_wait(identify(stream)), cudaSuccess; }

cudaError_t cudaStreamQuery(cudaStream_t stream) { return cudaStreamSynchronize(stream); }

cudaError_t cudaStreamWaitEvent(cudaStream_t stream, cudaEvent_t event, unsigned) {
    LOCK;
    merge(process.detector.streams[identify(stream)], ((Event *)event)->clock);
    return cudaSuccess;
}

// CUDA graphs are not modeled: no stream is ever capturing.

cudaError_t cudaStreamBeginCapture(cudaStream_t, cudaStreamCaptureMode) {
    return cudaErrorNotSupported;
}

cudaError_t cudaStreamIsCapturing(cudaStream_t, cudaStreamCaptureStatus *status) {
    return *status = cudaStreamCaptureStatusNone, cudaSuccess;
}

cudaError_t cudaStreamGetCaptureInfo(cudaStream_t stream, cudaStreamCaptureStatus *status,
                                     unsigned long long *, cudaGraph_t *, const cudaGraphNode_t **,
                                     const cudaGraphEdgeData **, size_t *) {
    return cudaStreamIsCapturing(stream, status);
}

cudaError_t cudaThreadExchangeStreamCaptureMode(cudaStreamCaptureMode *) { return cudaSuccess; }

// -- events ----------------------------------------------------------------------------------------

cudaError_t cudaEventCreateWithFlags(cudaEvent_t *out, unsigned) {
    create_context();
    *out = (cudaEvent_t) new Event{current_gpu};
    return cudaSuccess;
}

cudaError_t cudaEventDestroy(cudaEvent_t event) {
    delete (Event *)event;
    return cudaSuccess;
}

cudaError_t cudaEventRecord(cudaEvent_t event, cudaStream_t stream) {
    LOCK;
    if (((Event *)event)->gpu != find_gpu(stream)) return cudaErrorInvalidResourceHandle;
    *(Event *)event = {find_gpu(stream), process.detector.streams[identify(stream)]};
    return cudaSuccess;
}

cudaError_t cudaEventRecordWithFlags(cudaEvent_t event, cudaStream_t stream, unsigned) {
    return cudaEventRecord(event, stream);
}

cudaError_t cudaEventSynchronize(cudaEvent_t event) {
    return wait_on_host(((Event *)event)->clock), cudaSuccess;
}

cudaError_t cudaEventQuery(cudaEvent_t handle) {
    LOCK;
    if (process.sticky_error) return process.sticky_error;
    if (stub_is_dry) return cudaSuccess;
    Event &event = *(Event *)handle;
    Clock &host = process.detector.host;
    auto is_known = [&](auto &entry) { return entry.second <= host[entry.first]; };
    if (std::all_of(event.clock.begin(), event.clock.end(), is_known)) return cudaSuccess;
    // A watchdog thread polls at times that vary, so what it learns must not order anything. It must
    // also learn it late: PyTorch 2.16 omits the wait for work that its watchdog has seen complete.
    if (!has_submitted) return ++event.watchdog_polls < WATCHDOG_POLLS ? cudaErrorNotReady : cudaSuccess;
    if (++event.polls < POLLS) return cudaErrorNotReady;
    merge(host, event.clock);
    return cudaSuccess;
}

cudaError_t cudaEventElapsedTime(float *milliseconds, cudaEvent_t, cudaEvent_t) {
    return *milliseconds = 0, cudaSuccess;
}

// -- kernels ---------------------------------------------------------------------------------------

cudaError_t __cudaGetKernel(void **kernel, const void *function) {
    return *kernel = (void *)function, cudaSuccess;
}

// A nonzero result skips the launch. kernels.py replaces all kernels; the counter shows if not.
unsigned __cudaPushCallConfiguration(dim3, dim3, size_t, void *) {
    return increment("skipped kernels"), 1;
}

}  // extern "C"

void note_access(cudaStream_t stream, const void *at, size_t size, bool writes, const char *what) {
    if (!stub_is_dry) stub_access(identify(stream), at, size, writes, what);
}
