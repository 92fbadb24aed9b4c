// The parts of NCCL that PyTorch and CuPy call. Messages are files in $CUDA_STUB_MESSAGES.
//
// Sends never block, and receives block the host; real NCCL blocks the stream for both. So this
// finds races and mismatched sizes, but not every deadlock. Therefore each process also logs its
// launches on all communicators, and launches.py checks that they have one order.
#include <fcntl.h>
#include <nccl.h>
#include <unistd.h>

#include <algorithm>
#include <atomic>
#include <cstdint>
#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <functional>
#include <map>
#include <random>
#include <string>
#include <utility>
#include <vector>

#include "runtime.h"

// Collectives and point-to-point messages are matched separately.
enum Lane { COLLECTIVE, POINT_TO_POINT };

// Thrown by a blocked receive once the file "stop" exists, which tells that it can never end.
struct Stopped {};

struct ncclComm {
    std::string name;
    int rank, size;
    long splits = 0;
    std::map<std::pair<int, Lane>, long> sent = {}, received = {};
    std::map<std::pair<int, int>, long> calls = {};

    // Returns the log entry of the next call: a transfer between two ranks, or else a collective.
    std::string describe(const char *what, size_t bytes, int source = -1, int dest = -1) {
        char entry[256];
        snprintf(entry, sizeof entry, "%s %s %d %d %d %ld %zu;", what, name.c_str(), rank, source,
                 dest, calls[{source, dest}]++, bytes);
        return entry;
    }

    void send(int peer, const void *data, size_t bytes, Lane lane = COLLECTIVE) {
        std::string path = locate(rank, peer, lane, sent[{peer, lane}]++), draft = path + "~";
        FILE *file = fopen(draft.c_str(), "w");
        if (!file || fwrite(data, 1, bytes, file) != bytes) fail("cannot write", draft);
        fclose(file);
        rename(draft.c_str(), path.c_str());
    }

    void receive(int peer, void *data, size_t bytes, Lane lane = COLLECTIVE) {
        std::string path = locate(peer, rank, lane, received[{peer, lane}]++);
        FILE *file;
        while (!(file = fopen(path.c_str(), "r"))) {
            if (!access(in_folder("stop").c_str(), F_OK)) throw Stopped();
            usleep(500);
        }
        if (fread(data, 1, bytes, file) != bytes || fgetc(file) != EOF) fail("sizes differ in", path);
        fclose(file);
        unlink(path.c_str());
    }

    // Sends `bytes` at `data + k * stride` to each rank k; returns what they sent, in rank order.
    std::vector<char> all_to_all(const void *data, size_t bytes, size_t stride = 0) {
        std::vector<char> rows(bytes * size);
        for (int k = 0; k < size; k++) send(k, (const char *)data + k * stride, bytes);
        for (int k = 0; k < size; k++) receive(k, rows.data() + k * bytes, bytes);
        return rows;
    }

    template <class T> std::vector<T> all_gather(T own) {
        auto rows = all_to_all(&own, sizeof own);
        return {(T *)rows.data(), (T *)rows.data() + size};
    }

private:
    std::string locate(int from, int to, Lane lane, long number) const {
        std::string path = in_folder(name);
        for (long part : {(long)from, (long)to, (long)lane, number}) path += "-" + std::to_string(part);
        return path;
    }

    [[noreturn]] static void fail(const char *why, const std::string &path) {
        fprintf(stderr, "NCCL stub: %s %s\n", why, path.c_str());
        abort();
    }
};

namespace {

thread_local const char *last_error = "";
std::atomic<ncclResult_t> async_error = ncclSuccess;

// Inside ncclGroupStart and ncclGroupEnd, calls are queued; then all sends go first.
thread_local int group_depth = 0;
thread_local std::vector<std::function<void()>> sends, receives;
thread_local std::string queued_entries;

// Appends a line in one write, which keeps the order between threads, and survives a kill.
void log_launch(const std::string &entries) {
    std::string path = in_folder("launches-" + std::to_string(getpid())), line = entries + "\n";
    int file = open(path.c_str(), O_WRONLY | O_CREAT | O_APPEND, 0600);
    if (write(file, line.data(), line.size()) != (ssize_t)line.size()) abort();
    close(file);
}

// Logs a launch, and then runs its work, which may block.
ncclResult_t launch(const std::string &entries, std::function<void()> work) {
    log_launch(entries);
    try {
        work();
    } catch (Stopped) {
        last_error = "the ranks launch NCCL calls in different orders";
        return ncclInvalidUsage;
    }
    return ncclSuccess;
}

ncclResult_t flush() {
    if (group_depth || queued_entries.empty()) return ncclSuccess;
    auto queues = {std::exchange(sends, {}), std::exchange(receives, {})};
    if (stub_is_dry) return queued_entries.clear(), ncclSuccess;
    return launch(std::exchange(queued_entries, ""), [&] {
        for (auto &queue : queues)
            for (auto &work : queue) work();
    });
}

ncclResult_t leave(ncclComm *comm) { return log_launch(comm->describe("leave", 0)), ncclSuccess; }

struct BFloat16 {
    uint16_t bits;

    BFloat16(float x) {
        uint32_t wide;
        memcpy(&wide, &x, sizeof x);
        bits = (wide + 0x7fff + (wide >> 16 & 1)) >> 16;  // to nearest, ties to even
    }

    operator float() const {
        uint32_t wide = (uint32_t)bits << 16;
        float x;
        memcpy(&x, &wide, sizeof x);
        return x;
    }
};

// Calls `function` with a value of the C++ type of an NCCL type.
template <class Function> auto with_type(ncclDataType_t type, Function function) {
    switch (type) {
    case ncclFloat64: return function(double(0));
    case ncclFloat32: return function(float(0));
    case ncclFloat16: return function(_Float16(0));
    case ncclBfloat16: return function(BFloat16(0));
    case ncclInt64: return function(int64_t(0));
    case ncclUint64: return function(uint64_t(0));
    case ncclInt32: return function(int32_t(0));
    case ncclUint32: return function(uint32_t(0));
    case ncclInt8: return function(int8_t(0));
    default: return function(uint8_t(0));
    }
}

size_t size_of(ncclDataType_t type) {
    return with_type(type, [](auto x) { return sizeof x; });
}

// Reduces `ranks` rows of `count` elements, rounding each partial result as NCCL does.
template <class T> void reduce_rows(T *out, const T *rows, size_t count, int ranks, ncclRedOp_t op) {
    for (size_t i = 0; i < count; i++) {
        T total = rows[i];
        for (int k = 1; k < ranks; k++) {
            T x = rows[k * count + i];
            total = op == ncclMax    ? std::max(total, x)
                    : op == ncclMin  ? std::min(total, x)
                    : op == ncclProd ? T(total * x)
                                     : T(total + x);
        }
        out[i] = op == ncclAvg ? T(total / ranks) : total;
    }
}

// Queues a collective that reads `read` bytes of `x`, and writes `written` bytes of `out`.
ncclResult_t enqueue(const char *what, cudaStream_t stream, const void *x, size_t read, void *out,
                     size_t written, std::function<void()> work) {
    increment("nccl calls");
    note_access(stream, x, read, false, what);
    note_access(stream, out, written, true, what);
    receives.push_back(work);
    return flush();
}

ncclResult_t reduce(const char *what, const void *x, void *out, size_t count, ncclDataType_t type,
                    ncclRedOp_t op, ncclComm *comm, cudaStream_t stream, bool scatters) {
    size_t bytes = count * size_of(type), read = scatters ? bytes * comm->size : bytes;
    queued_entries += comm->describe(what, bytes);
    return enqueue(what, stream, x, read, out, bytes, [=] {
        auto rows = comm->all_to_all(x, bytes, scatters ? bytes : 0);
        with_type(type, [&](auto zero) {
            using T = decltype(zero);
            reduce_rows((T *)out, (const T *)rows.data(), count, comm->size, op);
        });
    });
}

}  // namespace

extern "C" {

// Makes all communicators report a lost peer, or no longer.
void stub_lose_peer(int is_lost) { async_error = is_lost ? ncclRemoteError : ncclSuccess; }

// -- communicators ---------------------------------------------------------------------------------

ncclResult_t ncclGetUniqueId(ncclUniqueId *id) {
    *id = {};
    std::random_device random;
    snprintf(id->internal, sizeof id->internal, "%x%x", random(), random());
    return ncclSuccess;
}

// Like NCCL, refuses two ranks on one GPU. $CUDA_STUB_NODE tells nodes apart.
ncclResult_t ncclCommInitRankConfig(ncclComm_t *out, int size, ncclUniqueId id, int rank,
                                    ncclConfig_t *) {
    *out = new ncclComm{id.internal, rank, size};
    std::pair own(atoi(variable("CUDA_STUB_NODE", "0")), physical_gpu());
    std::vector<decltype(own)> all;
    auto entry = (*out)->describe("ncclCommInitRank", 0);
    if (auto error = launch(entry, [&] { all = (*out)->all_gather(own); })) return error;
    if (std::count(all.begin(), all.end(), own) == 1) return ncclSuccess;
    last_error = "two ranks have the same GPU";
    return ncclInvalidUsage;
}

const char *ncclGetLastError(ncclComm_t) { return last_error; }

ncclResult_t ncclCommSplit(ncclComm_t comm, int color, int key, ncclComm_t *out, ncclConfig_t *) {
    std::vector<std::pair<int, int>> all;
    auto gather = [&] { all = comm->all_gather(std::pair(color, key)); };
    if (auto error = launch(comm->describe("ncclCommSplit", 0), gather)) return error;
    int rank = 0, size = 0;
    for (int k = 0; k < comm->size; k++) {
        if (all[k].first != color) continue;
        size++;
        rank += std::pair(all[k].second, k) < std::pair(key, comm->rank);
    }
    auto name = comm->name + "." + std::to_string(comm->splits++) + "." + std::to_string(color);
    *out = color == NCCL_SPLIT_NOCOLOR ? nullptr : new ncclComm{name, rank, size};
    if (*out) log_launch((*out)->describe("ncclCommInitRank", 0));
    return ncclSuccess;
}

ncclResult_t ncclCommGetAsyncError(ncclComm_t, ncclResult_t *error) { return *error = async_error, ncclSuccess; }
ncclResult_t ncclCommCount(const ncclComm_t comm, int *size) { return *size = comm->size, ncclSuccess; }
ncclResult_t ncclCommUserRank(const ncclComm_t comm, int *rank) { return *rank = comm->rank, ncclSuccess; }
ncclResult_t ncclCommAbort(ncclComm_t comm) { return leave(comm); }
ncclResult_t ncclCommFinalize(ncclComm_t) { return ncclSuccess; }
ncclResult_t ncclCommDestroy(ncclComm_t comm) { return leave(comm); }

// -- transfers -------------------------------------------------------------------------------------

ncclResult_t ncclGroupStart() { return group_depth++, ncclSuccess; }
ncclResult_t ncclGroupEnd() { return group_depth--, flush(); }

ncclResult_t ncclSend(const void *x, size_t count, ncclDataType_t type, int peer, ncclComm_t comm,
                      cudaStream_t stream) {
    size_t bytes = count * size_of(type);
    increment("nccl calls");
    note_access(stream, x, bytes, false, "ncclSend");
    queued_entries += comm->describe("ncclSend", bytes, comm->rank, peer);
    sends.push_back([=] { comm->send(peer, x, bytes, POINT_TO_POINT); });
    return flush();
}

ncclResult_t ncclRecv(void *out, size_t count, ncclDataType_t type, int peer, ncclComm_t comm,
                      cudaStream_t stream) {
    size_t bytes = count * size_of(type);
    queued_entries += comm->describe("ncclRecv", bytes, peer, comm->rank);
    return enqueue("ncclRecv", stream, nullptr, 0, out, bytes,
                   [=] { comm->receive(peer, out, bytes, POINT_TO_POINT); });
}

// Weak, so that a profiler that is linked with the stub can define its own.
[[gnu::weak]]
ncclResult_t ncclAlltoAll(const void *x, void *out, size_t count, ncclDataType_t type,
                          ncclComm_t comm, cudaStream_t stream) {
    size_t row = count * size_of(type), bytes = row * comm->size;
    queued_entries += comm->describe("ncclAlltoAll", bytes);
    return enqueue("ncclAlltoAll", stream, x, bytes, out, bytes, [=] {
        for (int k = 0; k < comm->size; k++) comm->send(k, (const char *)x + k * row, row);
        for (int k = 0; k < comm->size; k++) comm->receive(k, (char *)out + k * row, row);
    });
}

ncclResult_t ncclAllReduce(const void *x, void *out, size_t count, ncclDataType_t type,
                           ncclRedOp_t op, ncclComm_t comm, cudaStream_t stream) {
    return reduce("ncclAllReduce", x, out, count, type, op, comm, stream, false);
}

ncclResult_t ncclReduceScatter(const void *x, void *out, size_t count, ncclDataType_t type,
                               ncclRedOp_t op, ncclComm_t comm, cudaStream_t stream) {
    return reduce("ncclReduceScatter", x, out, count, type, op, comm, stream, true);
}

ncclResult_t ncclAllGather(const void *x, void *out, size_t count, ncclDataType_t type,
                           ncclComm_t comm, cudaStream_t stream) {
    size_t bytes = count * size_of(type);
    queued_entries += comm->describe("ncclAllGather", bytes);
    return enqueue("ncclAllGather", stream, x, bytes, out, bytes * comm->size, [=] {
        auto rows = comm->all_to_all(x, bytes);
        std::copy(rows.begin(), rows.end(), (char *)out);
    });
}

ncclResult_t ncclBroadcast(const void *x, void *out, size_t count, ncclDataType_t type, int root,
                           ncclComm_t comm, cudaStream_t stream) {
    size_t bytes = count * size_of(type);
    bool is_root = comm->rank == root;
    size_t read = is_root ? bytes : 0, written = is_root && x == out ? 0 : bytes;
    queued_entries += comm->describe("ncclBroadcast", bytes);
    return enqueue("ncclBroadcast", stream, x, read, out, written, [=] {
        for (int k = 0; is_root && k < comm->size; k++) comm->send(k, x, bytes);
        comm->receive(root, out, bytes);
    });
}

ncclResult_t ncclBcast(void *x, size_t count, ncclDataType_t type, int root, ncclComm_t comm,
                       cudaStream_t stream) {
    return ncclBroadcast(x, x, count, type, root, comm, stream);
}

}  // extern "C"
