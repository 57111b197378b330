// The NCCL backends of c10d, which order streams and keep memory alive as torch's do. `nccl.py` moves the data.
#pragma once

#include <pybind11/chrono.h>

#include <torch/csrc/distributed/c10d/Backend.hpp>
#include <torch/csrc/distributed/c10d/ProcessGroup.hpp>

#include "operators.h"

namespace emulated {

using WorkPtr = c10::intrusive_ptr<c10d::Work>;

// An operation that has just been launched on the current stream.
struct Work final : c10d::Work {
  c10::Device device = resolve(c10::kCUDA);
  int stream = current_stream();
  Clock end = clock_of(stream);
  Tensors kept;  // so that the allocator cannot reuse them before `wait`
  bool blocks_host;
  c10::intrusive_ptr<c10::ivalue::Future> future;

  Work(const Tensors& outputs, Tensors kept, bool blocks_host) : kept(std::move(kept)), blocks_host(blocks_host) {
    // The future is complete at once. It records an event here, and whoever uses its value waits for that.
    future = c10::make_intrusive<c10::ivalue::Future>(c10::ListType::ofTensors(), std::vector{device});
    future->markCompleted(outputs);
  }

  // If nobody waits, torch's watchdog keeps the tensors until the operation has ended.
  ~Work() override {
    for (auto& tensor : kept) record_stream(tensor.storage().data(), stream);
  }

  bool wait(std::chrono::milliseconds timeout) override {
    synchronize();
    if (blocks_host || timeout != kNoTimeout) host_waits("Work.wait", end);
    return true;
  }

  void synchronize() override {
    stream_waits(index_of(DeviceGuard().getStream(device)), end);
    kept.clear();
  }

  bool isCompleted() override { return query(end); }
  Tensors result() override { return future->value().toTensorVector(); }
  c10::intrusive_ptr<c10::ivalue::Future> getFuture() override { return future; }
};

struct Operation {
  std::string name;  // of a method of `Communicator` in `nccl.py`
  Tensors outputs;
  Tensors inputs;
  int64_t peer = 0;  // or root
  c10d::ReduceOp reduction = c10d::ReduceOp::SUM;

  // Reject what torch's backend rejects. It copies a list with one tensor per rank, which may then have any strides.
  void check() const {
    for (auto* tensors : {&inputs, &outputs}) {
      for (auto& tensor : *tensors) {
        bool is_supported = tensor.is_floating_point() || tensor.is_complex() || tensor.itemsize() == 1 ||
                            tensor.scalar_type() == c10::kInt || tensor.scalar_type() == c10::kLong;
        TORCH_CHECK_TYPE(is_supported, "Data type is not supported for NCCL process group: ", tensor.scalar_type());
        bool is_dense = tensors->size() > 1 || tensor.is_contiguous(tensor.suggest_memory_format());
        TORCH_CHECK_VALUE(is_dense, "Tensors must be contiguous");
      }
    }
  }
};

// An all-gather in place does not change this rank's part.
inline std::vector<Range> ranges_of_all_gather(const Tensors& inputs, const Tensors& outputs) {
  std::vector<Range> ranges = ranges_of(inputs, {});
  for (size_t i = 0; i < inputs.size(); i++) {
    auto* own = (char*)inputs[i].const_data_ptr();
    auto* begin = (char*)outputs[i].const_data_ptr();
    char* end = begin + outputs[i].nbytes();
    bool is_in_place = begin <= own && own < end;
    ranges.push_back({begin, is_in_place ? own : end, true});
    if (is_in_place) ranges.push_back({own + inputs[i].nbytes(), end, true});
  }
  return ranges;
}

// What torch creates for both "nccl" and "nccl2".
struct Nccl : c10d::Backend {
  py::object communicator;
  std::map<c10::DeviceIndex, c10::Stream> streams;
  std::optional<std::vector<Operation>> batch;
  uint64_t collectives = 0;

  Nccl(const c10::intrusive_ptr<c10d::Store>& store, int rank, int size, py::object options) : Backend(rank, size) {
    communicator = py::module_::import("emulated_gpu.nccl").attr("Communicator")(store, rank, size, options);
  }

  ~Nccl() override {
    py::handle handle = communicator.release();
    if (!Py_IsInitialized()) return;
    py::gil_scoped_acquire gil;
    handle.dec_ref();
  }

  WorkPtr run(Operation operation, bool is_async) {
    collectives += operation.name != "send" && operation.name != "recv";
    if (!batch) return run_together({std::move(operation)}, is_async, false);
    batch->push_back(std::move(operation));
    return {};
  }

  WorkPtr run_together(const std::vector<Operation>& operations, bool is_async, bool is_batch) {
    Tensors inputs, outputs;
    for (auto& operation : operations) {
      inputs.insert(inputs.end(), operation.inputs.begin(), operation.inputs.end());
      outputs.insert(outputs.end(), operation.outputs.begin(), operation.outputs.end());
    }
    Tensors all = inputs;
    all.insert(all.end(), outputs.begin(), outputs.end());
    std::string name = "nccl " + (is_batch ? "batch" : operations[0].name);
    c10::Device device = device_of({all});
    for (auto& tensor : all) {
      if (tensor.device() != device) fail_on_mismatch(name, device, tensor.device());
    }
    for (auto& operation : operations) operation.check();
    move_data(operations, is_batch);

    std::vector<Range> ranges = name == "nccl all_gather" ? ranges_of_all_gather(inputs, outputs) : ranges_of(inputs, outputs);
    c10::DeviceGuard device_guard(device);
    if (!is_async) {  // It runs on the caller's stream, and returns no work.
      launch(name, current_stream(), ranges);
      return {};
    }
    if (!streams.contains(device.index())) streams.emplace(device.index(), new_stream(device));
    c10::Stream own = streams.at(device.index());
    stream_waits(index_of(own), clock_of(current_stream()));
    c10::StreamGuard stream_guard(own);
    launch(name, current_stream(), ranges);
    if (std::ranges::all_of(operations, [](auto& one) { return one.name == "send" || one.name == "recv"; })) {
      for (auto& tensor : std::exchange(all, {})) record_stream(tensor.storage().data(), current_stream());
    }
    return c10::make_intrusive<Work>(outputs, std::move(all), name == "nccl barrier");
  }

  void move_data(const std::vector<Operation>& operations, bool is_batch) {
    Hidden hidden;
    py::gil_scoped_acquire gil;
    py::list calls;
    for (auto& [name, outputs, inputs, peer, reduction] : operations) {
      calls.append(py::make_tuple(name, c10::fmap(outputs, alias_on_cpu), c10::fmap(inputs, alias_on_cpu), peer, reduction));
    }
    communicator.attr("run")(calls, is_batch);
  }

  void startCoalescing() override { batch.emplace(); }
  WorkPtr endCoalescing() override { return run_together(*std::exchange(batch, {}), true, true); }

  WorkPtr send(Tensors& tensors, int peer, int) override { return run({"send", {}, tensors, peer}, true); }
  WorkPtr recv(Tensors& tensors, int peer, int) override { return run({"recv", tensors, {}, peer}, true); }

  WorkPtr barrier(const c10d::BarrierOptions& options) override {
    WorkPtr work = run({"barrier"}, true);
    if (!options.asyncOp) work->wait();
    return work;
  }

  WorkPtr broadcast(Tensors& tensors, const c10d::BroadcastOptions& options) override {
    bool is_root = options.rootRank == rank_;
    WorkPtr work = run({"broadcast", is_root ? Tensors{} : tensors, tensors, options.rootRank}, options.asyncOp);
    return with_result(work, tensors);
  }

  WorkPtr allreduce(Tensors& tensors, const c10d::AllreduceOptions& options) override {
    return run({"all_reduce", tensors, tensors, 0, options.reduceOp}, options.asyncOp);
  }

  WorkPtr allreduce_coalesced(Tensors& tensors, const c10d::AllreduceCoalescedOptions& options) override {
    return allreduce(tensors, options);
  }

  WorkPtr reduce(Tensors& tensors, const c10d::ReduceOptions& options) override {
    Tensors outputs = options.rootRank == rank_ ? tensors : Tensors{};
    return with_result(run({"reduce", outputs, tensors, options.rootRank, options.reduceOp}, options.asyncOp), tensors);
  }

  WorkPtr allgather(std::vector<Tensors>& outputs, Tensors& inputs, const c10d::AllgatherOptions& options) override {
    return run({"all_to_all", outputs[0], Tensors(size_, inputs[0])}, options.asyncOp);
  }

  WorkPtr _allgather_base(Tensor& output, Tensor& input, const c10d::AllgatherOptions& options) override {
    return run({"all_gather", {output}, {input}}, options.asyncOp);
  }

  WorkPtr allgather_into_tensor_coalesced(Tensors& outputs, Tensors& inputs, const c10d::AllgatherOptions& options) override {
    return run({"all_gather", outputs, inputs}, options.asyncOp);
  }

  WorkPtr reduce_scatter(Tensors& outputs, std::vector<Tensors>& inputs, const c10d::ReduceScatterOptions& options) override {
    return run({"reduce_scatter_list", outputs, inputs[0], 0, options.reduceOp}, options.asyncOp);
  }

  WorkPtr _reduce_scatter_base(Tensor& output, Tensor& input, const c10d::ReduceScatterOptions& options) override {
    return run({"reduce_scatter", {output}, {input}, 0, options.reduceOp}, options.asyncOp);
  }

  WorkPtr reduce_scatter_tensor_coalesced(Tensors& outputs, Tensors& inputs, const c10d::ReduceScatterOptions& options) override {
    return run({"reduce_scatter", outputs, inputs, 0, options.reduceOp}, options.asyncOp);
  }

  WorkPtr gather(std::vector<Tensors>& outputs, Tensors& inputs, const c10d::GatherOptions& options) override {
    return run({"gather", outputs.empty() ? Tensors{} : outputs[0], inputs, options.rootRank}, options.asyncOp);
  }

  WorkPtr scatter(Tensors& outputs, std::vector<Tensors>& inputs, const c10d::ScatterOptions& options) override {
    return run({"scatter", outputs, inputs.empty() ? Tensors{} : inputs[0], options.rootRank}, options.asyncOp);
  }

  WorkPtr alltoall(Tensors& outputs, Tensors& inputs, const c10d::AllToAllOptions& options) override {
    return run({"all_to_all", outputs, inputs}, options.asyncOp);
  }

  WorkPtr alltoall_base(Tensor& output, Tensor& input, std::vector<int64_t>& output_sizes,
                        std::vector<int64_t>& input_sizes, const c10d::AllToAllOptions& options) override {
    auto split = [&](const Tensor& tensor, auto& sizes) { return sizes.empty() ? tensor.tensor_split(size_) : tensor.split(sizes); };
    return with_result(run({"all_to_all", split(output, output_sizes), split(input, input_sizes)}, options.asyncOp), {output});
  }

  // Give a work's future a value other than the tensors that the operation has written.
  WorkPtr with_result(const WorkPtr& work, const Tensors& result) {
    if (!work) return work;
    auto& done = static_cast<Work&>(*work);
    c10::StreamGuard guard(streams.at(done.device.index()));
    return c10::make_intrusive<Work>(result, std::exchange(done.kept, {}), false);
  }

  c10::intrusive_ptr<Backend> split(const c10::intrusive_ptr<c10d::Store>& store, const std::vector<int>& ranks,
                                    const c10::intrusive_ptr<Options>& options) override {
    auto own = std::ranges::find(ranks, rank_);
    if (own == ranks.end()) return {};
    auto parent = getBackendOptions()->global_ranks_in_group;  // empty for the world
    options->global_ranks_in_group = c10::fmap(ranks, [&](int rank) { return parent.empty() ? uint64_t(rank) : parent[rank]; });
    py::gil_scoped_acquire gil;
    return c10::make_intrusive<Nccl>(store, own - ranks.begin(), ranks.size(), py::cast(options));
  }

  c10::intrusive_ptr<Options> getBackendOptions() override {
    py::gil_scoped_acquire gil;
    return communicator.attr("options").cast<c10::intrusive_ptr<Options>>();
  }

  void call(const char* method, auto... arguments) {
    py::gil_scoped_acquire gil;
    communicator.attr(method)(arguments...);
  }

  void setTimeout(std::chrono::milliseconds timeout) override { call("set_timeout", timeout); }
  void shutdown() override { call("close"); }
  void abort() override { call("close"); }
  const std::string getBackendName() const override { return "nccl2"; }
  bool supportsSplitting() const override { return true; }
  bool supportsCoalescing() const override { return true; }
  uint64_t getSequenceNumberForGroup() override { return collectives; }
};

// torch's wrapper does not pass on the sequence number, so asking for it raises.
struct NcclLazy final : Nccl {
  using Nccl::Nccl;
  const std::string getBackendName() const override { return "nccl-lazy"; }
  uint64_t getSequenceNumberForGroup() override { return Backend::getSequenceNumberForGroup(); }
};

// The stub of libtorch_cuda.so lacks gloo's all-reduce of CUDA tensors, which its reduce-scatters use too. It has streams of its own.
inline void reduce_with_gloo(const c10::OperatorHandle& op, c10::DispatchKeySet keys, torch::jit::Stack* stack) {
  auto arguments = std::span(*stack).last(op.schema().arguments().size());
  auto group = arguments[*op.schema().argumentIndexWithName("process_group")].toCustomClass<c10d::ProcessGroup>();
  c10::IValue result = arguments[0];
  Tensors outputs, all;
  for_each_tensor(result, [&](const Tensor& tensor) { outputs.push_back(tensor); });
  if (outputs.empty() || !outputs[0].is_cuda() || group->getBackend(c10::kCUDA)->getBackendName() != "gloo") {
    op.redispatchBoxed(keys & c10::DispatchKeySet(c10::DispatchKeySet::FULL_AFTER, c10::DispatchKey::BackendSelect), stack);
    return;
  }
  Hidden hidden;
  c10::DeviceGuard guard(outputs[0].device());
  for (auto& value : arguments) {
    for_each_tensor(value, [&](const Tensor& tensor) { all.push_back(tensor); });
    value = map_tensors(value, alias_on_cpu);
  }
  op.redispatchBoxed(CPU_KEY, stack);
  stack->back().toCustomClass<c10d::Work>()->wait();
  c10::Stream own = DeviceGuard().getStreamFromGlobalPool(outputs[0].device(), true);
  stream_waits(index_of(own), clock_of(current_stream()));
  c10::StreamGuard stream_guard(own);
  launch("gloo " + name_of(op), current_stream(), ranges_of(all, outputs));
  stack->back() = WorkPtr(c10::make_intrusive<Work>(outputs, all, true));
  if (op.schema().returns().size() == 2) stack->rbegin()[1] = result;
}

inline void install_backends() {
  auto& library = *new torch::Library(torch::Library::IMPL, "c10d", c10::DispatchKey::BackendSelect, __FILE__, __LINE__);
  for (auto name : {"allreduce_", "allreduce_coalesced_", "reduce_scatter_", "_reduce_scatter_base_",
                    "reduce_scatter_tensor_coalesced_"}) {
    library.impl(name, torch::CppFunction::makeFromBoxedFunction<&reduce_with_gloo>());
  }
}

}  // namespace emulated
