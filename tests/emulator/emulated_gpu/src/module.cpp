// The Python module. It is the only translation unit, because parsing torch's headers takes most of the build time.
#include "backends.h"

using namespace emulated;
using Addresses = std::vector<std::pair<uintptr_t, uintptr_t>>;

template <typename Backend>
void bind_nccl(py::module_& module, const char* name) {
  py::class_<Backend, c10d::Backend, c10::intrusive_ptr<Backend>>(module, name)
      .def(py::init([](const c10::intrusive_ptr<c10d::Store>& store, int rank, int size, py::object options,
                       std::optional<c10::Device>) {
        return c10::make_intrusive<Backend>(store, rank, size, options);
      }))
      .def_property_readonly("options", [](Backend& self) { return self.communicator.attr("options"); })
      .def("perform_nocolor_split", [](Backend&, c10::Device) {});
}

PYBIND11_MODULE(_emulated_gpu, module) {
  module.attr("MAX_DEVICES") = MAX_DEVICES;
  module.def("install", [] {
    install_device();
    install_operators();
    install_backends();
  });

  module.def("device_count", [] { return int(device_count()); });
  module.def("current_device", [] { return int(current_device); });
  module.def("set_device", [](int index) { DeviceGuard().setDevice({c10::kCUDA, c10::DeviceIndex(index)}); });
  module.def("default_generator", [](int index) { return default_generator(index); });
  module.def("sync_debug_mode", [] { return sync_debug_mode.load(); });
  module.def("set_sync_debug_mode", [](int mode) { sync_debug_mode = mode; });
  module.def("priority", [](const c10::Stream& stream) {
    LOCK;
    return state.streams[index_of(stream)].priority;
  });
  module.def("resize_storage", &resize_storage);

  module.def("device_bytes", [] { return device_bytes.load(); });
  module.def("exchange_device_bytes", [](size_t size) { return device_bytes.exchange(size); });
  module.def("exchange_pinnable_bytes", [](size_t size) { return pinnable_bytes.exchange(size); });
  module.def("set_integrated", [](bool value) { is_integrated = value; });
  module.def("pinned_bytes", [] { return PinnedAllocator::bytes; });
  module.def("pin", &PinnedAllocator::pin);
  module.def("unpin", &PinnedAllocator::unpin);
  module.def("empty_host_cache", &PinnedAllocator::empty_cache);
  module.def("set_last_error", [](int error) { last_error = error; });

  module.def("alias_on_cpu", &alias_on_cpu);
  module.def("is_pinned", [](const Tensor& tensor) { return emulated::is_pinned(tensor); });
  module.def("access_from_host", &access_from_host);
  module.def("fail_on_mismatch", &fail_on_mismatch);
  module.def("launch", [](const std::string& name, const Tensors& reads, const Tensors& writes) {
    launch(name, current_stream(), ranges_of(reads, writes));
  });
  module.def("launch_at", [](const std::string& name, const Addresses& reads, const Addresses& writes) {
    std::vector<Range> ranges;
    for (auto [begin, end] : reads) ranges.push_back({(char*)begin, (char*)end, false});
    for (auto [begin, end] : writes) ranges.push_back({(char*)begin, (char*)end, true});
    launch(name, current_stream(), ranges);
  });
  module.def("counts", [] {
    std::unique_lock lock(state.mutex);
    return state.counts;
  });
  module.def("printed_findings", [] { return state.printed.size(); });

  bind_nccl<Nccl>(module, "ProcessGroupNCCL2");
  bind_nccl<NcclLazy>(module, "ProcessGroupNCCLLazy");
}
