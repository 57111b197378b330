// torch's operators under the CUDA dispatch key. Each runs its CPU kernel at once, and tells the checker what it used.
#pragma once

#include <ATen/EmptyTensor.h>
#include <ATen/ops/resize_cpu_dispatch.h>
#include <ATen/MemoryOverlap.h>
#include <ATen/core/dispatch/Dispatcher.h>
#include <ATen/record_function.h>
#include <torch/library.h>

#include "device.h"

namespace emulated {

using Names = std::set<std::string, std::less<>>;
inline const c10::DispatchKeySet CPU_KEY(c10::DispatchKey::CPU);
inline const c10::DispatchKeySet CUDA_KEY(c10::DispatchKey::CUDA);

// Their CPU kernels work on any device, because they change only metadata or call other operators.
inline const Names& GENERIC = *new Names{"as_strided", "view", "_reshape_alias", "unfold", "view_as_real",
                                         "view_as_complex", "resize_", "set_", "is_set_to", "native_dropout"};
// Arguments that, unlike other scalars, kernels read on the device.
inline const Names& NEVER_ON_HOST = *new Names{"mask", "index", "state_steps", "inv_scale", "grad_scale", "found_inf"};
inline const Names& PRODUCTS = *new Names{"mm", "addmm", "bmm", "baddbmm"};

inline std::string name_of(const c10::OperatorHandle& op) { return op.schema().name().substr(op.schema().name().find("::") + 2); }

inline bool is_written(const c10::Argument& argument) { return argument.alias_info() && argument.alias_info()->isWrite(); }

// Hides the emulator's own operations from autograd, autocast and the observer of the host's accesses.
struct Hidden {
  c10::impl::ExcludeDispatchKeyGuard keys{c10::autograd_dispatch_keyset_with_ADInplaceOrView | c10::autocast_dispatch_keyset};
  at::RecordFunctionGuard observers{false};
};

[[noreturn]] inline void fail_on_mismatch(const std::string& name, c10::Device expected, c10::Device found) {
  std::string devices = c10::str(expected, " and ", found);
  report("device mismatch: " + devices + " in " + origin_of(name)->describe());
  TORCH_CHECK(false, "Expected all tensors to be on the same device, but found ", devices, " in ", name);
}

// Return a CPU tensor that shares a device tensor's memory. The checker does not see its accesses.
inline Tensor alias_on_cpu(const Tensor& tensor) {
  if (!tensor.is_cuda()) return tensor;
  auto options = at::TensorOptions(c10::kCPU).dtype(tensor.dtype());
  if (!tensor.numel()) return at::empty(tensor.sizes(), options);
  TORCH_CHECK(tensor.storage().nbytes(), "CUDA error: an illegal memory access to a storage that was resized to zero");
  Tensor alias = at::from_blob(const_cast<void*>(tensor.const_data_ptr()), tensor.sizes(), tensor.strides(), options);
  alias._set_conj(tensor.is_conj());
  alias._set_neg(tensor.is_neg());
  return alias;
}

inline Tensor empty(c10::IntArrayRef size, std::optional<c10::ScalarType> dtype, std::optional<c10::Layout>,
                    std::optional<c10::Device> device, std::optional<bool> pin, std::optional<c10::MemoryFormat> format) {
  TORCH_CHECK(!pin.value_or(false), "Only dense CPU tensors can be pinned");
  c10::OptionalDeviceGuard guard(device);
  return at::detail::empty_generic(size, &device_allocator, CUDA_KEY, c10::dtype_or_default(dtype), format);
}

inline Tensor empty_strided(c10::IntArrayRef size, c10::IntArrayRef stride, std::optional<c10::ScalarType> dtype,
                            std::optional<c10::Layout> = {}, std::optional<c10::Device> device = {},
                            std::optional<bool> = {}) {
  c10::OptionalDeviceGuard guard(device);
  return at::detail::empty_strided_generic(size, stride, &device_allocator, CUDA_KEY, c10::dtype_or_default(dtype));
}

// Call `visit` with each tensor in an argument or a result.
inline void for_each_tensor(const c10::IValue& value, const std::function<void(const Tensor&)>& visit) {
  if (value.isTensor() && value.toTensor().defined()) visit(value.toTensor());
  if (!value.isList()) return;
  for (auto& item : value.toListRef()) for_each_tensor(item, visit);
}

inline c10::IValue map_tensors(const c10::IValue& value, const std::function<Tensor(const Tensor&)>& convert) {
  if (value.isTensor() && value.toTensor().defined()) return convert(value.toTensor());
  if (!value.isList()) return value;
  bool is_nested = value.toList().elementType()->kind() == c10::TypeKind::ListType;
  if (!value.isTensorList() && !value.isOptionalTensorList() && !is_nested) return value;
  c10::impl::GenericList list(value.toList().elementType());
  for (auto& item : value.toListRef()) list.push_back(map_tensors(item, convert));
  return list;
}

inline c10::Device device_of(c10::ArrayRef<c10::IValue> arguments) {
  std::optional<c10::Device> device;
  for (auto& value : arguments) {
    if (!device && value.isDevice()) device = value.toDevice();
    for_each_tensor(value, [&](const Tensor& tensor) {
      if (!device && tensor.is_cuda()) device = tensor.device();
    });
  }
  return resolve(device.value_or(c10::kCUDA));
}

// Return whether CUDA's kernel makes the host wait, because the host needs a value or the size of the result.
inline bool blocks_host(const c10::OperatorHandle& op, const std::string& name, c10::ArrayRef<c10::IValue> arguments) {
  if (name == "index" || name == "_index_put_impl_") {
    bool has_mask = false;
    bool has_host_index = false;
    for_each_tensor(arguments[1], [&](const Tensor& index) {
      has_mask |= index.scalar_type() == c10::kBool;
      has_host_index |= !index.is_cuda();
    });
    bool is_masked_fill = name != "index" && arguments[2].toTensor().is_cpu() && !arguments[3].toBool();
    return has_host_index || (has_mask && !is_masked_fill);
  }
  if (name == "repeat_interleave") return arguments.back().isNone();  // without `output_size`
  return op.hasTag(at::Tag::data_dependent_output) || op.hasTag(at::Tag::dynamic_output_shape);
}

inline at::Generator generator_on_cpu(const std::string& name, const c10::IValue& given) {
  at::Generator generator = given.isNone() ? default_generator(current_device) : given.toGenerator();
  if (!generator.device().is_cuda()) fail_on_mismatch(name, resolve(c10::kCUDA), generator.device());
  return generator.get<Generator>()->next_on_cpu();
}

// Return whether CUDA's kernel multiplies by the reciprocal instead, which may round differently.
inline bool divides_by_number(const std::string& name, std::span<c10::IValue> arguments) {
  if ((name != "div" && name != "div_") || arguments.size() != 2 || !arguments[1].isTensor()) return false;
  return arguments[0].toTensor().is_floating_point() && arguments[1].toTensor().unsafeGetTensorImpl()->is_wrapped_number();
}

// Run the CPU's kernel, with CUDA's division, and its float32 arithmetic for some 16-bit arguments.
inline void compute(const c10::OperatorHandle& op, const std::string& name, torch::jit::Stack* stack) {
  size_t first = stack->size() - op.schema().arguments().size();
  auto arguments = std::span(*stack).subspan(first);
  auto widen = [](const Tensor& tensor) { return tensor.to(c10::kFloat); };
  std::optional<c10::ScalarType> result_type;
  bool has_out = op.schema().is_mutable();
  if (divides_by_number(name, arguments)) {
    double reciprocal = 1 / torch::jit::pop(*stack).toTensor().item<double>();
    Tensor dividend = stack->back().toTensor();
    stack->back() = has_out ? dividend.mul_(reciprocal) : dividend.mul(reciprocal);
    return;
  }
  if (PRODUCTS.contains(name) && !has_out && c10::isReducedFloatingType(arguments[0].toTensor().scalar_type())) {
    // The CPU's kernels are also very slow for these types.
    result_type = arguments[0].toTensor().scalar_type();
    for (auto& value : arguments) {
      TORCH_CHECK(!value.isTensor() || value.toTensor().scalar_type() == result_type, name, ": the dtypes must be equal");
      value = map_tensors(value, widen);
    }
  } else if ((name == "_softmax" || name == "_log_softmax") && arguments[2].toBool()) {  // half_to_float
    arguments[0] = map_tensors(arguments[0], widen);
    arguments[2] = false;
  } else if (name.ends_with("softmax_backward_data") && !has_out) {
    result_type = arguments[3].toScalarType();
    arguments[3] = arguments[0].toTensor().scalar_type();
  }
  op.redispatchBoxed(CPU_KEY, stack);
  if (result_type) stack->back() = stack->back().toTensor().to(*result_type);
}

inline void run_kernel(const c10::OperatorHandle& op, torch::jit::Stack* stack) {
  Hidden hidden;
  std::string name = name_of(op);
  auto& schema = op.schema().arguments();
  size_t first = stack->size() - schema.size();
  c10::Device device = device_of(torch::jit::last(stack, schema.size()));
  c10::DeviceGuard guard(device);
  bool is_blocking = blocks_host(op, name, torch::jit::last(stack, schema.size()));

  // Replace the arguments with CPU tensors on the same memory.
  Tensors reads, writes, aliases;
  for (size_t i = 0; i < schema.size(); i++) {
    c10::IValue& value = (*stack)[first + i];
    bool is_index = schema[i].name() == "indices" && name.find("index") != std::string::npos;
    if (value.isDevice()) value = c10::Device(c10::kCPU);
    if (schema[i].name() == "generator") value = generator_on_cpu(name, value);
    value = map_tensors(value, [&](const Tensor& tensor) {
      bool is_scalar = tensor.dim() == 0 && !is_written(schema[i]) && !NEVER_ON_HOST.contains(schema[i].name());
      if (tensor.is_cpu() && (is_scalar || is_index)) return tensor;
      if (tensor.device() != device) fail_on_mismatch(name, device, tensor.device());
      Tensor alias = alias_on_cpu(tensor);
      (is_written(schema[i]) ? writes : reads).push_back(tensor);
      if (is_written(schema[i])) aliases.push_back(alias);
      return alias;
    });
  }
  if (op.hasTag(at::Tag::pointwise) && writes.size() == 1) {
    for (auto& tensor : reads) at::assert_no_partial_overlap(writes[0], tensor);
  }
  compute(op, name, stack);

  if (name.starts_with("_foreach_")) {  // Their kernels do this, and not autograd's.
    for (auto& tensor : writes) {
      if (!tensor.is_inference()) tensor.unsafeGetTensorImpl()->bump_version();
    }
  }

  // Move the results to the device. The kernel has allocated new memory for an `out` argument that was empty.
  for (size_t i = 0; i < aliases.size(); i++) {
    if (writes[i].sizes() != aliases[i].sizes()) writes[i].resize_(aliases[i].sizes());
    if (writes[i].const_data_ptr() != aliases[i].const_data_ptr()) alias_on_cpu(writes[i]).copy_(aliases[i]);
  }
  for (size_t i = first; i < stack->size(); i++) {
    (*stack)[i] = map_tensors((*stack)[i], [&](const Tensor& result) {
      for (size_t k = 0; k < aliases.size(); k++) {
        if (aliases[k].is_same(result)) return writes[k];
      }
      Tensor dense = result.is_non_overlapping_and_dense() ? result : result.contiguous();
      writes.push_back(emulated::empty_strided(dense.sizes(), dense.strides(), dense.scalar_type()));
      if (dense.numel()) memcpy(writes.back().data_ptr(), dense.const_data_ptr(), dense.nbytes());
      return writes.back();
    });
  }
  launch(name, current_stream(), ranges_of(reads, writes));
  if (is_blocking) synchronize_stream(name, current_stream());
}

inline void run_generic(const c10::OperatorHandle& op, torch::jit::Stack* stack) {
  c10::DeviceGuard guard(device_of(torch::jit::last(stack, op.schema().arguments().size())));
  op.redispatchBoxed(CPU_KEY, stack);
}

// A foreach operation is one launch if all its tensors are on one device. Otherwise it is a loop over them.
inline void run_foreach(const c10::OperatorHandle& op, torch::jit::Stack* stack) {
  auto arguments = torch::jit::last(stack, op.schema().arguments().size());
  c10::Device device = device_of(arguments);
  bool is_one_launch = true;
  for (auto& value : arguments) {
    for_each_tensor(value, [&](const Tensor& tensor) { is_one_launch &= tensor.device() == device; });
  }
  (is_one_launch ? run_kernel : run_generic)(op, stack);
}

inline bool is_pinned(const Tensor& tensor) {
  if (!tensor.is_cpu() || !tensor.has_storage()) return false;
  // A storage without an allocator, such as one from NumPy, may lie in a pinned block.
  if (auto* allocator = tensor.storage().allocator()) return allocator == &pinned_allocator;
  return Hooks().isPinnedPtr(tensor.storage().data());
}

inline void copy_between_devices(const Tensor& target, const Tensor& source) {
  c10::DeviceGuard guard(source.device());
  int other = index_of(DeviceGuard().getStream(target.device()));
  stream_waits(current_stream(), clock_of(other));
  launch("copy_", current_stream(), ranges_of({source}, {target}));
  stream_waits(other, clock_of(current_stream()));
}

inline void copy_over_pcie(const Tensor& target, const Tensor& source, bool non_blocking) {
  bool is_upload = target.is_cuda();
  const Tensor& on_host = is_upload ? source : target;
  c10::DeviceGuard guard(is_upload ? target.device() : source.device());
  std::string name = is_upload ? "upload" : "download";
  // Otherwise the host stages the data. It need not wait for the device before an upload, but must after a download.
  bool is_direct = is_pinned(on_host) && on_host.is_non_overlapping_and_dense();
  Tensors reads = is_upload && !is_direct ? Tensors{} : Tensors{source};
  Tensors writes = !is_upload && !is_direct ? Tensors{} : Tensors{target};
  launch(name, current_stream(), ranges_of(reads, writes));
  count(is_upload ? "bytes to the device" : "bytes to the host", on_host.numel() * on_host.itemsize());
  if (!non_blocking || writes.empty()) synchronize_stream(name, current_stream());
  if (reads.empty()) access_from_host(name, {source}, {});
  if (writes.empty()) access_from_host(name, {}, {target});
}

inline Tensor& copy_(Tensor& target, const Tensor& source, bool non_blocking) {
  TORCH_CHECK_NOT_IMPLEMENTED(!source.is_meta(), "Cannot copy out of meta tensor; no data!");
  bool is_same_view = target.const_data_ptr() == source.const_data_ptr() && target.dtype() == source.dtype() &&
                      target.sizes() == source.sizes() && target.strides() == source.strides() &&
                      target.is_conj() == source.is_conj() && target.is_neg() == source.is_neg();
  if (!target.numel() || is_same_view) return target;
  at::assert_no_partial_overlap(target, source);  // Their aliases have separate storages.
  Hidden hidden;
  alias_on_cpu(target).copy_(alias_on_cpu(source));
  if (target.is_cuda() && source.is_cuda()) {
    copy_between_devices(target, source);
  } else {
    copy_over_pcie(target, source, non_blocking);
  }
  return target;
}

inline void resize_storage(const c10::Storage& storage, size_t size) {
  c10::DeviceGuard guard(storage.device());
  c10::DataPtr data = device_allocator.allocate(size);
  if (size_t kept = std::min(size, storage.nbytes())) {
    auto* source = (char*)storage.data();
    auto* target = (char*)memcpy(data.get(), source, kept);
    launch("resize_", current_stream(), {{source, source + kept, false}, {target, target + kept, true}});
  }
  storage.set_data_ptr_noswap(std::move(data));
  storage.set_nbytes(size);
}

inline const Tensor& resize_(const Tensor& tensor, c10::IntArrayRef size, std::optional<c10::MemoryFormat> format) {
  size_t bytes = at::detail::computeStorageNbytesContiguous(size, tensor.itemsize(), tensor.storage_offset());
  if (tensor.sizes() != size && bytes > tensor.storage().nbytes()) resize_storage(tensor.storage(), bytes);
  return at::cpu::resize_(tensor, size, format);
}

inline Tensor& set_empty_(Tensor& tensor) { return tensor.set_(tensor.new_empty({0})); }

// Called before every operator. Of those that run on the host, only CPU kernels and collectives access memory.
inline std::unique_ptr<at::ObserverContext> observe_host(const at::RecordFunction& call) {
  bool has_pinned = false;
  bool has_device = false;
  for (auto& value : call.inputs()) {
    for_each_tensor(value, [&](const Tensor& tensor) {
      has_pinned |= is_pinned(tensor);
      has_device |= tensor.is_cuda();
    });
  }
  if (!has_pinned || !call.operator_name()) return nullptr;
  c10::OperatorHandle op = *c10::Dispatcher::singleton().findOp(*call.operator_name());
  std::string name = name_of(op);
  bool is_kernel = op.hasKernelForDispatchKey(c10::DispatchKey::CPU) && !GENERIC.contains(name);
  if (name == "copy_" ? has_device : !is_kernel) return nullptr;
  // The schemas of collectives do not mark their outputs.
  bool has_output_first = op.schema().name().starts_with("c10d::") && name.ends_with("_");
  Tensors reads, writes;
  for (size_t i = 0; i < call.inputs().size(); i++) {
    bool is_output = is_written(op.schema().arguments()[i]) || (has_output_first && i == 0);
    for_each_tensor(call.inputs()[i], [&](const Tensor& tensor) {
      if (is_pinned(tensor)) (is_output ? writes : reads).push_back(tensor);
    });
  }
  access_from_host(name, reads, writes);
  return nullptr;
}

inline void install_operators() {
  auto& library = *new torch::Library(torch::Library::IMPL, "aten", c10::DispatchKey::CUDA, __FILE__, __LINE__);
  library.impl("empty.memory_format", &empty);
  library.impl("empty_strided", &empty_strided);
  library.impl("copy_", &copy_);
  library.impl("resize_", &resize_);
  library.impl("set_", &set_empty_);
  library.impl("record_stream", [](Tensor& tensor, c10::Stream stream) { record_stream(tensor.storage().data(), index_of(stream)); });
  auto& dispatcher = c10::Dispatcher::singleton();
  for (auto& full_name : dispatcher.getAllOpNames()) {
    auto op = dispatcher.findSchema(full_name);
    if (!op || !full_name.name.starts_with("aten::") || op->hasKernelForDispatchKey(c10::DispatchKey::CUDA)) continue;
    std::string name = name_of(*op);
    std::string overload = full_name.overload_name.empty() ? name : name + "." + full_name.overload_name;
    if (name.starts_with("_foreach_")) {
      library.impl(overload.c_str(), torch::CppFunction::makeFromBoxedFunction<&run_foreach>());
    } else if (!op->hasKernelForDispatchKey(c10::DispatchKey::CPU) || name == "_fused_sdp_choice") {
      continue;  // Composite operators call others. Without a choice of kernels, attention is composite too.
    } else if (GENERIC.contains(name)) {
      library.impl(overload.c_str(), torch::CppFunction::makeFromBoxedFunction<&run_generic>());
    } else {
      library.impl(overload.c_str(), torch::CppFunction::makeFromBoxedFunction<&run_kernel>());
    }
  }
  at::addGlobalCallback(at::RecordFunctionCallback(observe_host).needsInputs(true).scopes({at::RecordScope::FUNCTION}));
}

}  // namespace emulated
