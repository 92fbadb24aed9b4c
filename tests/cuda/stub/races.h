// A race detector for CUDA streams, by vector clocks.
//
// The stub does all work at once, on the calling thread, so values never show a missing wait.
// Instead, each access to device memory is checked: it must be ordered, by its stream, an event or
// a wait of the host, after every earlier access that it conflicts with.
#pragma once

#include <algorithm>
#include <cstdint>
#include <cstdio>
#include <map>
#include <mutex>
#include <string>
#include <vector>

using Stream = uintptr_t;

// For each stream, how many of its accesses are known to be complete.
using Clock = std::map<Stream, long>;

inline void merge(Clock &into, const Clock &other) {
    for (auto &[stream, ticks] : other) into[stream] = std::max(into[stream], ticks);
}

class RaceDetector {
public:
    // Notes that work on a stream reads or writes `size` bytes; returns the number of races.
    int access(Stream stream, const void *at, size_t size, bool writes, const char *what) {
        if (!size) return 0;
        Clock &clock = streams[stream];
        merge(clock, host);  // work starts after all that the host has waited for
        Access mine{(uintptr_t)at, (uintptr_t)at + size, stream, ++clock[stream], writes, what};
        int races = 0;
        auto can_forget = [&](const Access &old) {
            if (old.tick <= host[old.stream]) return true;
            if (old.begin >= mine.end || mine.begin >= old.end) return false;
            if (old.tick > clock[old.stream]) {
                if (writes || old.writes) report(old, mine), races++;
                return writes;
            }
            // Whatever would race with the old access now races with the new one.
            bool covers = mine.begin <= old.begin && old.end <= mine.end;
            return covers && (writes || (!old.writes && old.stream == stream));
        };
        pending.erase(std::remove_if(pending.begin(), pending.end(), can_forget), pending.end());
        pending.push_back(mine);
        return races;
    }

    std::map<Stream, Clock> streams;
    Clock host;

private:
    struct Access {
        uintptr_t begin, end;
        Stream stream;
        long tick;
        bool writes;
        std::string what;
    };

    static void report(const Access &old, const Access &mine) {
        auto verb = [](const Access &one) { return one.writes ? "write" : "read"; };
        fprintf(stderr, "RACE: %s (%s, stream %lx) is not ordered after %s (%s, stream %lx)\n",
                mine.what.c_str(), verb(mine), mine.stream, old.what.c_str(), verb(old), old.stream);
    }

    std::vector<Access> pending;
};
