// Registers the device: what torch.accelerator, torch.Stream, torch.Event and autograd call.
#include <ATen/CPUGeneratorImpl.h>
#include <ATen/detail/PrivateUse1HooksInterface.h>
#include <torch/library.h>
#include "operators.h"

namespace {
struct Guard final : c10::impl::DeviceGuardImplInterface {
  using Stream = c10::Stream;
  using Index = c10::DeviceIndex;
  static Stream stream(Device d, int64_t id) { return Stream(Stream::UNSAFE, indexed(d), id); }
  c10::DeviceType type() const override { return SIM; }
  Index deviceCount() const noexcept override { return DEVICES; }
  Device getDevice() const override { return Device(SIM, current_device); }
  void uncheckedSetDevice(Device d) const noexcept override { current_device = indexed(d).index(); }
  void setDevice(Device d) const override {
    TORCH_CHECK(d.index() < DEVICES, "sim: no device ", d);
    uncheckedSetDevice(d);
  }
  Device exchangeDevice(Device d) const override { Device old = getDevice(); setDevice(d); return old; }
  Stream getStream(Device d) const override { return stream(d, current_stream[indexed(d).index()]); }
  Stream getDefaultStream(Device d) const override { return stream(d, 0); }
  Stream getNewStream(Device d, int) const override { return stream(d, ++state.streams); }
  Stream getStreamFromGlobalPool(Device d, bool) const override { return getNewStream(d, 0); }
  Stream exchangeStream(Stream s) const override {
    return stream(s.device(), std::exchange(current_stream[s.device_index()], s.id()));
  }
  void record(void** event, const Stream& s, const Index, const c10::EventFlag) const override {
    if (!*event) *event = new Mark;
    *(Mark*)*event = end_of(queue_of(s));
  }
  void destroyEvent(void* event, const Index) const noexcept override { delete (Mark*)event; }
  void block(void* event, const Stream& s) const override { if (event) follow(queue_of(s), *(Mark*)event); }
  bool queryEvent(void* event) const override {  // true at the third question, so that polling ends
    Locked l;
    Mark* mark = (Mark*)event;
    if (mark && ++mark->polls >= 3) reach(*mark);
    return !mark || mark->queue->done >= mark->at;
  }
  bool queryStream(const Stream& s) const override {
    Locked l;
    Queue& queue = queue_of(s);
    reach({&queue, std::min(queue.given, queue.done + 1)});
    return queue.tasks.empty();
  }
  double elapsedTime(void* begin, void* end, const Index) const override {
    return 1000 * (time_of(*(Mark*)end) - time_of(*(Mark*)begin));
  }
  void synchronizeEvent(void* event) const override { if (event) host_waits(*(Mark*)event); }
  void synchronizeStream(const Stream& s) const override { host_waits(end_of(queue_of(s))); }
  void synchronizeDevice(const Index index) const override {
    Locked l;
    int device = indexed(Device(SIM, index)).index();
    count_wait(device);
    for (auto& [key, queue] : state.queues)
      if (key.first == device) reach(end_of(queue));
  }
  void recordDataPtrOnStream(const c10::DataPtr& data, const Stream& s) const override {
    memory.recordStream(data, s);
  }
};

struct Hooks final : at::PrivateUse1HooksInterface {
  bool isBuilt() const override { return true; }
  bool isAvailable() const override { return true; }
  bool hasPrimaryContext(c10::DeviceIndex) const override { return true; }
  c10::DeviceIndex deviceCount() const override { return DEVICES; }
  bool isPinnedPtr(const void* address) const override { return is_pinned(address); }
  c10::Allocator* getPinnedMemoryAllocator() const override { static auto* p = new PinnedMemory; return p; }
  void resizePrivateUse1Bytes(const c10::Storage& s, size_t size) const override { resize_storage(s, size); }
  at::Generator getNewGenerator(c10::DeviceIndex) const override { return at::detail::createCPUGenerator(); }
  const at::Generator& getDefaultGenerator(c10::DeviceIndex) const override {
    return at::detail::getDefaultCPUGenerator();
  }
};
}  // namespace

TORCH_LIBRARY_IMPL(_, PrivateUse1, m) { m.fallback(torch::CppFunction::makeFromBoxedFunction<&launch>()); }
TORCH_LIBRARY_IMPL(_, AutocastPrivateUse1, m) { m.fallback(torch::CppFunction::makeFallthrough()); }
TORCH_LIBRARY_IMPL(aten, PrivateUse1, m) {
  m.impl("empty.memory_format", empty);
  m.impl("empty_strided", empty_strided);
  m.impl("resize_", resize);
  m.impl("_copy_from", copy);
  m.impl("record_stream", record_stream);
  for (auto name : {"set_.source_Storage", "set_.source_Storage_storage_offset", "set_.source_Tensor", "is_set_to"})
    m.impl(name, torch::CppFunction::makeFromBoxedFunction<&only_metadata>());
  // torch would refuse these, or compose them of other operators, which gives other bits.
  for (auto name : {"convolution", "convolution_backward", "native_layer_norm", "native_group_norm"})
    m.impl(name, torch::CppFunction::makeFromBoxedFunction<&launch>());
}
TORCH_LIBRARY(sim, m) { m.def("peek", peek); m.def("await_work", await); m.def("deliver", deliver); }

extern "C" {
void sim_install() {
  c10::SetAllocator(SIM, &memory);
  c10::impl::registerDeviceGuard(SIM, new Guard);
  at::RegisterPrivateUse1HooksInterface(new Hooks);
}
void sim_configure(bool eager, bool late) { state.eager = eager; state.late = late; }
int64_t sim_count(int which) {
  if (which == WAITS) return waits_of_thread;
  if (which == PINNED) return state.pinned_bytes;
  return which == USED ? state.used : state.count[current_device][which];
}
int sim_pin(void* address, size_t size) { return !pin(address, size); }
int sim_refuse() { return pending_error = true; }
int sim_unpin(void* address) { return !unpin(address); }
}
