// What torch's C++ core asks of a device: streams, events, allocators and random generators.
#pragma once

#include <ATen/CPUGeneratorImpl.h>
#include <ATen/detail/CUDAHooksInterface.h>
#include <c10/core/CachingDeviceAllocator.h>

#include <bit>

#include "checker.h"

namespace emulated {

constexpr size_t DEVICE_BYTES = 80ull << 30;
constexpr size_t ALIGNMENT = 512;
constexpr size_t POISONED_BYTES = 16 << 20;  // Filling more would commit the pages of large, mostly unused buffers.
constexpr size_t POOL_STREAMS = 32;
constexpr int MAX_POLLS = 1000;

inline thread_local c10::DeviceIndex current_device = 0;
inline thread_local std::array<int, MAX_DEVICES> current_stream_ids{};
inline std::atomic<int> sync_debug_mode = 0;
inline std::atomic<size_t> device_bytes = DEVICE_BYTES;
inline std::atomic<bool> is_integrated = false;  // Pinned memory then counts against `device_bytes`.
inline std::atomic<size_t> pinnable_bytes = SIZE_MAX;

// Unless the devices are listed, each rank of a host has its own, as under torchrun on a real one.
inline c10::DeviceIndex device_count() {
  if (const char* listed = getenv("CUDA_VISIBLE_DEVICES")) {
    return std::min<int>(1 + std::ranges::count(std::string_view(listed), ','), MAX_DEVICES);
  }
  const char* ranks = getenv("LOCAL_WORLD_SIZE");
  return std::clamp(ranks ? atoi(ranks) : 1, 1, MAX_DEVICES);
}

inline c10::Device resolve(c10::Device device) { return {c10::kCUDA, device.has_index() ? device.index() : current_device}; }

inline c10::Stream stream_with_id(c10::Device device, int id) { return c10::Stream(c10::Stream::UNSAFE, resolve(device), id); }

// Return a stream's index in the checker. As in CUDA, every default stream has the id 0.
inline int index_of(const c10::Stream& stream) { return stream.id() ? stream.id() : stream.device_index(); }

inline int current_stream() { return current_stream_ids[current_device] ?: current_device; }

inline c10::Stream new_stream(c10::Device device, int priority = 0) {
  LOCK;
  state.streams.push_back({resolve(device).index(), priority});
  return stream_with_id(device, state.streams.size() - 1);
}

inline void synchronize_stream(const std::string& name, int stream) {
  TORCH_CHECK(sync_debug_mode != 2, "called a synchronizing CUDA operation");
  host_waits(name, clock_of(stream));
}

inline bool is_complete(const Clock& clock) {
  LOCK;
  return state.host.includes(clock);
}

// Work is complete only once the host has waited for it. Polling without launching anything is a way to wait.
inline bool query(const Clock& clock) {
  static thread_local int64_t launches = 0;
  static thread_local int polls = 0;
  {
    LOCK;
    if (is_complete(clock)) return true;
    polls = std::exchange(launches, state.launches) == state.launches ? polls + 1 : 0;
  }
  if (polls < MAX_POLLS) return false;
  polls = 0;
  host_waits("polling", clock);
  return true;
}

// An event is the clock of its stream at the time of recording.
struct DeviceGuard final : c10::impl::DeviceGuardImplInterface {
  c10::DeviceType type() const override { return c10::kCUDA; }
  c10::DeviceIndex deviceCount() const noexcept override { return device_count(); }
  c10::Device getDevice() const override { return {c10::kCUDA, current_device}; }
  void uncheckedSetDevice(c10::Device device) const noexcept override { current_device = resolve(device).index(); }

  void setDevice(c10::Device device) const override {
    TORCH_CHECK(device.index() < device_count(), "CUDA error: invalid device ordinal");
    uncheckedSetDevice(device);
  }

  c10::Device exchangeDevice(c10::Device device) const override {
    c10::Device before = getDevice();
    setDevice(device);
    return before;
  }

  c10::Stream getDefaultStream(c10::Device device) const override { return stream_with_id(device, 0); }
  c10::Stream getNewStream(c10::Device device, int priority) const override { return new_stream(device, priority); }

  c10::Stream getStream(c10::Device device) const override {
    return stream_with_id(device, current_stream_ids[resolve(device).index()]);
  }

  // The callbacks of futures run on these.
  c10::Stream getStreamFromGlobalPool(c10::Device device, bool) const override {
    static auto& pools = *new std::array<std::deque<c10::Stream>, MAX_DEVICES>;
    LOCK;
    auto& pool = pools[resolve(device).index()];
    pool.push_back(pool.size() < POOL_STREAMS ? new_stream(device) : pool.front());
    if (pool.size() > POOL_STREAMS) pool.pop_front();
    return pool.back();
  }

  c10::Stream exchangeStream(c10::Stream stream) const override {
    return stream_with_id(stream.device(), std::exchange(current_stream_ids[stream.device_index()], stream.id()));
  }

  bool queryStream(const c10::Stream& stream) const override { return query(clock_of(index_of(stream))); }
  bool isStreamCapturing(const c10::Stream&) const override { return false; }

  void synchronizeStream(const c10::Stream& stream) const override {
    synchronize_stream("Stream.synchronize", index_of(stream));
  }

  void synchronizeDevice(c10::DeviceIndex index) const override {
    Clock all;
    {
      LOCK;
      for (auto& stream : state.streams) {
        if (stream.device == resolve({c10::kCUDA, index}).index()) all.join(stream.clock);
      }
    }
    host_waits("cuda.synchronize", all);
  }

  void record(void** event, const c10::Stream& stream, c10::DeviceIndex index, c10::EventFlag) const override {
    TORCH_CHECK(index == -1 || index == stream.device_index(), "Event device does not match recording stream's device");
    LOCK;
    if (!*event) *event = new Clock;
    *(Clock*)*event = clock_of(index_of(stream));
  }

  void block(void* event, const c10::Stream& stream) const override {
    if (event) stream_waits(index_of(stream), *(Clock*)event);
  }

  void destroyEvent(void* event, c10::DeviceIndex) const noexcept override { delete (Clock*)event; }
  bool queryEvent(void* event) const override { return !event || query(*(Clock*)event); }

  void synchronizeEvent(void* event) const override {
    if (event && !is_complete(*(Clock*)event)) host_waits("Event.synchronize", *(Clock*)event);
  }

  // Time is not modeled, so every span takes one millisecond.
  double elapsedTime(void* start, void* end, c10::DeviceIndex) const override {
    TORCH_CHECK(queryEvent(start) && queryEvent(end), "Both events must be completed before calculating elapsed time.");
    return 1.0;
  }

  void recordDataPtrOnStream(const c10::DataPtr& data, const c10::Stream& stream) const override {
    record_stream(data.get(), index_of(stream));
  }
};

inline char* allocate_block(size_t size, bool is_pinned) {
  auto* start = (char*)aligned_alloc(ALIGNMENT, (size + ALIGNMENT - 1) / ALIGNMENT * ALIGNMENT);
  TORCH_CHECK_WITH(OutOfMemoryError, start, "The emulated GPU could not allocate ", size, " bytes of host memory.");
  memset(start, 0xFF, std::min(size, POISONED_BYTES));  // NaN, so that reads of uninitialized memory show
  track_allocation(start, size, current_stream(), is_pinned);
  return start;
}

inline void free_block(void* start) {
  track_free((char*)start);
  free(start);
}

// Like torch's, it rounds sizes up to a power of two, and freed blocks stay pinned until `empty_cache`.
struct PinnedAllocator final : c10::Allocator {
  static inline size_t bytes = 0;
  static inline std::map<size_t, size_t> unused_blocks;  // by size

  // Count more pinned memory, unless it would exceed the machine's limit.
  static bool pin(size_t size) {
    LOCK;
    if (bytes + size > pinnable_bytes) return false;
    bytes += size;
    return true;
  }

  static void unpin(size_t size) {
    LOCK;
    bytes -= size;
  }

  static void empty_cache() {
    LOCK;
    for (auto [size, number] : std::exchange(unused_blocks, {})) unpin(size * number);
  }

  c10::DataPtr allocate(size_t size) override {
    if (!size) return {nullptr, c10::kCPU};
    {
      LOCK;
      if (size_t& unused = unused_blocks[std::bit_ceil(size)]) {
        unused--;
      } else if (!pin(std::bit_ceil(size))) {
        last_error = 0;  // torch's check reads it before it raises.
        TORCH_CHECK(false, "CUDA error: out of memory");  // which is no OutOfMemoryError
      }
    }
    char* start = allocate_block(size, true);
    return {start, start, release, c10::kCPU};
  }

  static void release(void* start) {
    {
      LOCK;
      unused_blocks[std::bit_ceil(state.blocks.at((char*)start).size)]++;
    }
    free_block(start);
  }

  void copy_data(void* target, const void* source, size_t size) const override { memcpy(target, source, size); }
};

struct DeviceAllocator final : c10::DeviceAllocator {
  static inline std::array<c10::CachingAllocator::Stat, MAX_DEVICES> bytes;

  c10::DataPtr allocate(size_t size) override {
    c10::Device device(c10::kCUDA, current_device);
    if (!size) return {nullptr, device};
    size_t used = bytes[current_device].current + (is_integrated ? PinnedAllocator::bytes : 0);
    TORCH_CHECK_WITH(OutOfMemoryError, used + size <= device_bytes, "CUDA out of memory. Tried to allocate ", size, " bytes.");
    char* start = allocate_block(size, false);
    LOCK;
    bytes[current_device].increase(size);
    return {start, start, release, device};
  }

  static void release(void* start) {
    {
      LOCK;
      Block& block = state.blocks.at((char*)start);
      bytes[state.streams[block.stream].device].decrease(block.size);
    }
    free_block(start);
  }

  c10::CachingDeviceAllocator::DeviceStats getDeviceStats(c10::DeviceIndex device) override {
    c10::CachingDeviceAllocator::DeviceStats stats;
    LOCK;
    stats.allocated_bytes[0] = bytes[device];
    stats.reserved_bytes[0] = bytes[device];
    return stats;
  }

  std::pair<size_t, size_t> getMemoryInfo(c10::DeviceIndex device) override {
    return {device_bytes - bytes[device].current, device_bytes};
  }

  void copy_data(void* target, const void* source, size_t size) const override { memcpy(target, source, size); }
  void recordStream(const c10::DataPtr& data, c10::Stream stream) override { record_stream(data.get(), index_of(stream)); }
  void resetAccumulatedStats(c10::DeviceIndex device) override { bytes[device].reset_accumulated(); }
  void resetPeakStats(c10::DeviceIndex device) override { bytes[device].reset_peak(); }
  void emptyCache(c10::MempoolId_t) override {}
  bool initialized() override { return true; }
};

inline DeviceAllocator& device_allocator = *new DeviceAllocator;
inline PinnedAllocator& pinned_allocator = *new PinnedAllocator;

// Its state is a seed and an offset, as in CUDA, which DTensor relies on. Its numbers are not CUDA's.
struct Generator final : c10::GeneratorImpl {
  std::array<uint64_t, 2> seed_and_offset{c10::default_rng_seed_val, 0};

  explicit Generator(c10::Device device) : GeneratorImpl(resolve(device), c10::DispatchKeySet(c10::DispatchKey::CUDA)) {}

  // Return the generator of the next random operation.
  at::Generator next_on_cpu() {
    std::lock_guard<std::mutex> lock(mutex_);
    seed_and_offset[1] += 4;
    return at::detail::createCPUGenerator(c10::twang_mix64(c10::twang_mix64(current_seed()) + get_offset()));
  }

  void set_current_seed(uint64_t seed) override { seed_and_offset = {seed, 0}; }
  void set_offset(uint64_t offset) override { seed_and_offset[1] = offset; }
  uint64_t current_seed() const override { return seed_and_offset[0]; }
  uint64_t get_offset() const override { return seed_and_offset[1]; }

  uint64_t seed() override {
    set_current_seed(c10::detail::getNonDeterministicRandom(true));
    return current_seed();
  }

  void set_state(const c10::TensorImpl& bytes) override {
    at::detail::check_rng_state(bytes);
    TORCH_CHECK(bytes.numel() == sizeof seed_and_offset, "RNG state is wrong size");
    memcpy(seed_and_offset.data(), bytes.data(), sizeof seed_and_offset);
  }

  c10::intrusive_ptr<c10::TensorImpl> get_state() const override {
    auto bytes = at::detail::empty_cpu({sizeof seed_and_offset}, c10::kByte);
    memcpy(bytes.data_ptr(), seed_and_offset.data(), sizeof seed_and_offset);
    return bytes.getIntrusivePtr();
  }

  Generator* clone_impl() const override {
    auto* clone = new Generator(device());
    clone->seed_and_offset = seed_and_offset;
    return clone;
  }
};

inline const at::Generator& default_generator(c10::DeviceIndex index) {
  static auto& generators = *new std::map<c10::DeviceIndex, at::Generator>;
  c10::Device device = resolve({c10::kCUDA, index});
  LOCK;
  if (!generators.contains(device.index())) generators[device.index()] = at::make_generator<Generator>(device);
  return generators[device.index()];
}

struct Hooks final : at::CUDAHooksInterface {
  void init() const override {}
  bool isBuilt() const override { return true; }
  bool isAvailable() const override { return true; }
  bool hasCUDA() const override { return true; }
  bool hasPrimaryContext(c10::DeviceIndex) const override { return true; }
  int getNumGPUs() const override { return device_count(); }
  c10::DeviceIndex deviceCount() const override { return device_count(); }
  c10::DeviceIndex getCurrentDevice() const override { return emulated::current_device; }
  c10::DeviceIndex current_device() const override { return emulated::current_device; }
  c10::Allocator* getPinnedMemoryAllocator() const override { return &pinned_allocator; }
  c10::Allocator* getCUDADeviceAllocator() const override { return &device_allocator; }
  const at::Generator& getDefaultGenerator(c10::DeviceIndex index) const override { return default_generator(index); }

  at::Generator getNewGenerator(c10::DeviceIndex index) const override {
    return at::make_generator<Generator>(c10::Device(c10::kCUDA, index));
  }

  bool isPinnedPtr(const void* address) const override {
    LOCK;
    Block* block = block_of(address).first;
    return block && block->is_pinned;
  }
};

inline void install_device() {
  for (c10::DeviceIndex device = 0; device < MAX_DEVICES; device++) state.streams.push_back({device});
  c10::impl::registerDeviceGuard(c10::kCUDA, new DeviceGuard);
  c10::SetAllocator(c10::kCUDA, &device_allocator, 1);
  // `import torch` has already cached a stub without CUDA, so it is overwritten in place.
  static_assert(sizeof(Hooks) == sizeof(at::CUDAHooksInterface));
  new (const_cast<at::CUDAHooksInterface*>(&at::detail::getCUDAHooks())) Hooks;
  // A DataLoader's worker must not inherit the mutex while another thread holds it.
  pthread_atfork([] { state.mutex.lock(); }, [] { state.mutex.unlock(); }, [] { new (&state.mutex) std::recursive_mutex; });
}

}  // namespace emulated
