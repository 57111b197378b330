// The race checker: which memory each launch accesses, and what orders the launches.
//
// Every stream and the host have a vector clock, which says how many launches of each stream are known to have ended.
// Two accesses race if they share a byte, one of them writes, and the later one's clock does not include the earlier.
// Time orders nothing: the device is always as late as it may be. All threads of a process share the host's clock.
#pragma once

#include <ATen/ATen.h>
#include <fcntl.h>
#include <torch/csrc/utils/pybind.h>
#include <unistd.h>

#include <map>
#include <mutex>
#include <set>

namespace emulated {

namespace py = pybind11;
using at::Tensor;
using Tensors = std::vector<Tensor>;

constexpr int MAX_DEVICES = 16;  // Stream i below this is the default stream of device i.
constexpr int MAX_RUNS = 32;     // A view with more contiguous runs than this also claims gaps between them.
constexpr size_t MAX_FRAMES = 6;

struct Clock {
  std::vector<int64_t> launches;

  int64_t of(size_t stream) const { return stream < launches.size() ? launches[stream] : 0; }

  int64_t tick(size_t stream) {
    launches.resize(std::max(launches.size(), stream + 1));
    return ++launches[stream];
  }

  void join(const Clock& other) {
    launches.resize(std::max(launches.size(), other.launches.size()));
    for (size_t i = 0; i < other.launches.size(); i++) launches[i] = std::max(launches[i], other.launches[i]);
  }

  bool includes(const Clock& other) const {
    for (size_t i = 0; i < other.launches.size(); i++) {
      if (other.launches[i] > of(i)) return false;
    }
    return true;
  }
};

// An operation, and the Python frames that called it.
struct Origin {
  std::string name;
  std::vector<std::pair<const std::string*, int>> frames;

  std::string describe() const {
    std::string text = name;
    for (auto [file, line] : frames) text += " < " + *file + ":" + std::to_string(line);
    return text;
  }
};

struct Range {
  char* begin;
  char* end;
  bool is_write;
};

// Finds ranges by bisection, because a kernel that scatters its stores can have one range per element.
class RangeIndex {
 public:
  RangeIndex(const std::vector<Range>& ranges, bool only_writes) {
    for (auto& range : ranges) {
      if (range.is_write || !only_writes) entries.push_back({range.begin, range.end});
    }
    std::sort(entries.begin(), entries.end());
    for (size_t i = 1; i < entries.size(); i++) entries[i].second = std::max(entries[i].second, entries[i - 1].second);
  }

  bool overlaps(const Range& range) const { return last_end_of_those_before(range.end) > range.begin; }

  bool covers(const Range& range) const { return last_end_of_those_before(range.begin + 1) >= range.end; }

 private:
  std::vector<std::pair<char*, char*>> entries;  // (begin, the largest end of this and all earlier ranges)

  char* last_end_of_those_before(char* address) const {
    auto next = std::partition_point(entries.begin(), entries.end(), [&](auto& entry) { return entry.first < address; });
    return next == entries.begin() ? nullptr : std::prev(next)->second;
  }
};

struct Access {
  Range range;
  int stream;
  int64_t launch;
  std::shared_ptr<Origin> origin;
  bool is_to_freed_memory = false;
};

struct Block {
  size_t size;
  int stream;  // that allocated it
  bool is_pinned;
  std::set<int> recorded_streams;
  std::vector<Access> accesses;
};

struct Stream {
  c10::DeviceIndex device;
  int priority = 0;
  Clock clock;
  // For each other stream, its last access to memory that this stream's next allocation may reuse.
  std::map<int, Access> freed;
};

struct State {
  std::recursive_mutex mutex;
  std::map<char*, Block> blocks;
  std::vector<Stream> streams;
  Clock host;
  int64_t launches = 0;
  std::map<int64_t, std::map<std::string, int64_t>> counts;  // by thread
  std::set<std::string> printed;
};

// Never destroyed, because threads and tensors outlive static destructors.
inline State& state = *new State;
#define LOCK std::lock_guard<std::recursive_mutex> lock(state.mutex)

inline void count(const std::string& name, int64_t amount = 1) {
  LOCK;
  state.counts[gettid()][name] += amount;
}

// Findings are not raised, because the code under test might catch them.
inline void report(const std::string& finding) {
  LOCK;
  if (const char* path = getenv("EMULATED_GPU_LOG")) {
    int file = open(path, O_WRONLY | O_APPEND | O_CREAT | O_CLOEXEC, 0600);
    bool is_logged = dprintf(file, "%s\n", finding.c_str()) > 0;
    close(file);
    if (is_logged) return;
  }
  // One missing wait makes many later accesses race with the same earlier one, which ends the finding.
  if (state.printed.insert(finding.substr(finding.rfind(']') + 1)).second) {
    fprintf(stderr, "emulated GPU, rank %s: %s\n", getenv("RANK") ?: "0", finding.c_str());
  }
}

// Return the folder and name of a code object's file, or null if it only passes calls on. Needs the GIL.
inline const std::string* file_of(PyCodeObject* code) {
  static auto& files = *new std::unordered_map<PyObject*, const std::string*>;
  auto [entry, is_new] = files.try_emplace(code->co_filename, nullptr);
  if (!is_new) return entry->second;
  Py_INCREF(code->co_filename);
  std::string path = PyUnicode_AsUTF8(code->co_filename);
  for (auto part : {"/emulated_gpu/", "/_ops.py", "contextlib", "nvtx", "c10d", "/_dynamo/", "/_compile.py", "/triton/",
                    "/torch/cuda/", "/torch/nn/modules/module.py"}) {
    if (path.find(part) != std::string::npos) return nullptr;
  }
  return entry->second = new std::string(path.substr(path.rfind('/', path.rfind('/') - 1) + 1));
}

// This takes the GIL, so the caller must not hold the state's mutex.
inline std::shared_ptr<Origin> origin_of(const std::string& name) {
  auto origin = std::make_shared<Origin>(name);
  if (!Py_IsInitialized() || !PyGILState_GetThisThreadState()) return origin;
  py::gil_scoped_acquire gil;
  auto frame = py::reinterpret_borrow<py::object>((PyObject*)PyEval_GetFrame());
  while (frame && origin->frames.size() < MAX_FRAMES) {
    auto* raw = (PyFrameObject*)frame.ptr();
    auto code = py::reinterpret_steal<py::object>((PyObject*)PyFrame_GetCode(raw));
    if (auto* file = file_of((PyCodeObject*)code.ptr())) origin->frames.push_back({file, PyFrame_GetLineNumber(raw)});
    frame = py::reinterpret_steal<py::object>((PyObject*)PyFrame_GetBack(raw));
  }
  return origin;
}

// Return the allocation that contains an address and its start, or nulls. Needs the mutex.
inline std::pair<Block*, char*> block_of(const void* address) {
  auto next = state.blocks.upper_bound((char*)address);
  if (next == state.blocks.begin()) return {};
  auto& [start, block] = *std::prev(next);
  if ((char*)address >= start + block.size) return {};
  return {&block, start};
}

// Append the contiguous runs of bytes in a view.
inline void add_ranges(std::vector<Range>& ranges, const Tensor& tensor, bool is_write) {
  if (!tensor.numel()) return;
  std::vector<std::pair<int64_t, int64_t>> dimensions;  // (stride, size)
  for (int i = 0; i < tensor.dim(); i++) dimensions.push_back({tensor.stride(i), tensor.size(i)});
  std::sort(dimensions.begin(), dimensions.end());
  int64_t length = 1;
  int64_t runs = tensor.numel();
  std::vector<int64_t> starts{0};
  for (auto [stride, size] : dimensions) {
    if (starts.size() == 1 && (stride <= length || runs > MAX_RUNS)) {
      length += stride * (size - 1);
      runs /= size;
      continue;
    }
    for (int64_t start : std::exchange(starts, {})) {
      for (int64_t i = 0; i < size; i++) starts.push_back(start + i * stride);
    }
  }
  char* base = (char*)tensor.const_data_ptr();
  for (int64_t start : starts) {
    ranges.push_back({base + start * tensor.itemsize(), base + (start + length) * tensor.itemsize(), is_write});
  }
}

inline std::vector<Range> ranges_of(const Tensors& reads, const Tensors& writes) {
  std::vector<Range> ranges;
  for (auto& tensor : reads) add_ranges(ranges, tensor, false);
  for (auto& tensor : writes) add_ranges(ranges, tensor, true);
  return ranges;
}

inline bool has_ended(const Access& access) { return state.host.of(access.stream) >= access.launch; }

inline bool is_after(int stream, const Access& access) {
  return has_ended(access) || state.streams[stream].clock.of(access.stream) >= access.launch;
}

inline bool conflict(const Range& a, const Range& b) {
  return a.begin < b.end && b.begin < a.end && (a.is_write || b.is_write);
}

inline std::string stream_name(int stream) { return stream < MAX_DEVICES ? "default stream" : "stream " + std::to_string(stream); }

inline std::string race(const Origin& later, const std::string& where, const Access& earlier) {
  std::string kind = earlier.is_to_freed_memory ? "use after free: " : "race: ";
  std::string relation = earlier.is_to_freed_memory ? " may get memory that is still used by " : " does not wait for ";
  return kind + "[" + where + "] " + later.describe() + relation + "[" + stream_name(earlier.stream) + "] " +
         earlier.origin->describe();
}

// What cudaGetLastError would return. A failed call of `cudart()` leaves it for the thread's next launch to raise.
inline thread_local int last_error = 0;

// Check and record a kernel or a copy.
inline void launch(const std::string& name, int stream, const std::vector<Range>& ranges) {
  TORCH_CHECK(!std::exchange(last_error, 0), "CUDA error: out of memory");
  auto origin = origin_of(name);
  std::set<std::string> findings;
  LOCK;
  count("launches");
  state.launches++;
  int64_t number = state.streams[stream].clock.tick(stream);
  std::map<Block*, std::vector<Range>> parts;
  for (Range range : ranges) {
    while (range.begin < range.end) {  // Adjacent allocations may share one of Triton's ranges.
      auto [block, start] = block_of(range.begin);
      if (!block) {
        findings.insert("illegal memory access: " + origin->describe() + " uses memory that is not allocated");
        break;
      }
      char* end = std::min(range.end, start + block->size);
      parts[block].push_back({range.begin, end, range.is_write});
      range.begin = end;
    }
  }
  for (auto& [block, own] : parts) {
    RangeIndex all(own, /*only_writes=*/false);
    RangeIndex writes(own, /*only_writes=*/true);
    std::erase_if(block->accesses, [&](const Access& earlier) {
      bool was_written = earlier.range.is_write;
      if (is_after(stream, earlier)) return has_ended(earlier) || (was_written ? writes : all).covers(earlier.range);
      if ((was_written ? all : writes).overlaps(earlier.range)) findings.insert(race(*origin, stream_name(stream), earlier));
      return false;
    });
    for (Range part : own) block->accesses.push_back({part, stream, number, origin});
  }
  for (auto& finding : findings) report(finding);
}

// Check an access of the host to pinned memory. It is not recorded, because whatever is launched later runs later.
inline void access_from_host(const std::string& name, const Tensors& reads, const Tensors& writes) {
  std::vector<Access> pending;
  for (auto& range : ranges_of(reads, writes)) {
    LOCK;
    Block* block = block_of(range.begin).first;
    if (!block) continue;
    for (auto& earlier : block->accesses) {
      if (!has_ended(earlier) && conflict(range, earlier.range)) pending.push_back(earlier);
    }
  }
  if (!pending.empty()) report(race(*origin_of(name), "host", pending.back()));
}

// The caching allocator hands a freed block to the next allocation of the same stream, without waiting for anything.
// A new block may thus be any block that this stream has freed, and the stream's earlier kernels may still use it.
inline void track_allocation(char* start, size_t size, int stream, bool is_pinned) {
  static auto& earlier_kernel = *new auto(std::make_shared<Origin>("a kernel before the memory was allocated"));
  Range whole{start, start + size, true};
  LOCK;
  Block& block = state.blocks[start] = Block{size, stream, is_pinned};
  if (is_pinned) return;  // Its allocator waits for the copies that use a freed block.
  Stream& own = state.streams[stream];
  block.accesses.push_back({whole, stream, own.clock.of(stream), earlier_kernel});
  std::erase_if(own.freed, [&](auto& entry) { return is_after(stream, entry.second); });
  for (auto& [other, access] : own.freed) block.accesses.push_back({whole, other, access.launch, access.origin, true});
}

inline void track_free(char* start) {
  LOCK;
  Block block = std::move(state.blocks.extract(start).mapped());
  if (block.is_pinned) return;
  block.recorded_streams.insert(block.stream);
  for (auto& access : block.accesses) {
    if (std::ranges::any_of(block.recorded_streams, [&](int stream) { return is_after(stream, access); })) continue;
    Access& last = state.streams[block.stream].freed.try_emplace(access.stream, access).first->second;
    if (last.launch < access.launch) last = access;
  }
}

inline void record_stream(const void* address, int stream) {
  LOCK;
  if (Block* block = block_of(address).first) block->recorded_streams.insert(stream);
}

inline Clock clock_of(int stream) {
  LOCK;
  return state.streams[stream].clock;
}

inline void stream_waits(int stream, const Clock& clock) {
  LOCK;
  state.streams[stream].clock.join(clock);
}

inline void host_waits(const std::string& name, const Clock& clock) {
  std::string place = origin_of(name)->describe();
  LOCK;
  state.host.join(clock);
  count("sync: " + place);
}

}  // namespace emulated
