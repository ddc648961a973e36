// Memory of the device, which the host cannot read, and pinned memory. New and freed memory is NaN.
#pragma once
#include <ATen/core/Tensor.h>
#include <c10/core/CachingDeviceAllocator.h>
#include <cstring>
#include <set>
#include "streams.h"

namespace {
using at::Tensor;
constexpr uintptr_t HIDDEN = uintptr_t(1) << 54;  // no process can read an address with this bit

using Bytes = std::shared_ptr<char>;
struct Block { Bytes bytes; size_t size; Queue* home; std::set<Queue*> users; };

Bytes poisoned(size_t size) {
  char* bytes = static_cast<char*>(std::aligned_alloc(64, (size / 64 + 1) * 64));
  TORCH_CHECK(bytes, "sim: out of memory");
  std::memset(bytes, 0xFF, size);
  return Bytes(bytes, std::free);
}
// As with a caching allocator, the next task of the block's own stream may overwrite it.
void release(void* context) {
  std::unique_ptr<Block> block(static_cast<Block*>(context));
  Locked l;
  state.count[block->home->device][MEMORY] -= block->size;
  for (Queue* user : block->users) follow(*block->home, end_of(*user));
  give(*block->home, [bytes = block->bytes, n = block->size] { std::memset(bytes.get(), 0xFF, n); });
}
Block* block_of(const c10::DataPtr& data) { return data.cast_context<Block>(&release); }

struct Memory final : c10::DeviceAllocator {
  c10::DataPtr allocate(size_t size) override {
    Device device(SIM, current_device);
    if (!size) return {nullptr, device};
    auto* block = new Block{poisoned(size), size, &queue_of(device), {}};
    Locked l;
    state.used |= 1 << current_device;
    auto& count = state.count[current_device];
    count[PEAK] = std::max<int64_t>(count[PEAK], count[MEMORY] += size);
    return {(void*)(uintptr_t(block->bytes.get()) | HIDDEN), block, &release, device};
  }
  void recordStream(const c10::DataPtr& data, c10::Stream stream) override {
    Locked l;
    if (Block* block = block_of(data)) block->users.insert(&queue_of(stream));
  }
  c10::CachingDeviceAllocator::DeviceStats getDeviceStats(c10::DeviceIndex index) override {
    c10::CachingDeviceAllocator::DeviceStats stats;
    stats.allocated_bytes[0].current = state.count[index][MEMORY];
    stats.allocated_bytes[0].peak = state.count[index][PEAK];
    return stats;
  }
  void resetPeakStats(c10::DeviceIndex index) override {
    state.count[index][PEAK] = +state.count[index][MEMORY];
  }
  void resetAccumulatedStats(c10::DeviceIndex) override {}
  void emptyCache(c10::MempoolId_t) override {}
  bool initialized() override { return true; }
  void copy_data(void*, const void*, size_t) const override { TORCH_CHECK(false, "sim: copy_data"); }
};
Memory& memory = *new Memory;

// Whether one registration has all of these bytes.
bool is_pinned(const void* address, size_t size = 1) {
  Locked l;
  auto after = state.pinned.upper_bound(uintptr_t(address));
  if (after == state.pinned.begin()) return false;
  --after;
  return uintptr_t(address) + size <= after->first + after->second;
}
bool pin(void* address, size_t size) {
  Locked l;
  auto next = state.pinned.lower_bound(uintptr_t(address));
  if (is_pinned(address) || (next != state.pinned.end() && next->first < uintptr_t(address) + size))
    return false;
  state.pinned[uintptr_t(address)] = size;
  state.pinned_bytes += size;
  state.used |= 1 << current_device;
  return true;
}
bool unpin(void* address) {
  Locked l;
  auto found = state.pinned.extract(uintptr_t(address));
  if (found) state.pinned_bytes -= found.mapped();
  return bool(found);
}
struct PinnedMemory final : c10::Allocator {
  c10::DataPtr allocate(size_t size) override {
    auto* bytes = new Bytes(poisoned(size));
    pin(bytes->get(), std::max<size_t>(size, 1));
    auto drop = [](void* context) { unpin(((Bytes*)context)->get()); delete (Bytes*)context; };
    return {bytes->get(), bytes, drop, Device(c10::kCPU)};
  }
  void copy_data(void* to, const void* from, size_t n) const override { std::memcpy(to, from, n); }
};

void resize_storage(const c10::Storage& storage, size_t size) {
  c10::DeviceGuard guard(storage.device());
  c10::DataPtr data = memory.allocate(size);
  Block *to = block_of(data), *from = block_of(storage.data_ptr());
  if (to && from)
    give(*to->home, [a = to->bytes, b = from->bytes, n = std::min(size, from->size)] {
      std::memcpy(a.get(), b.get(), n);
    });
  storage.set_data_ptr_noswap(std::move(data));
  storage.set_nbytes(size);
}

bool on_sim(const Tensor& t) { return t.defined() && t.device().type() == SIM; }

// A new CPU tensor on the real memory of a tensor of the device or the host.
Tensor seen(const Tensor& t) {
  auto* kept = new Bytes;
  if (!on_sim(t)) *kept = Bytes((char*)t.storage().data(), [storage = t.storage()](char*) {});
  else if (Block* block = block_of(t.storage().data_ptr())) *kept = block->bytes;
  TORCH_CHECK(*kept || !t.numel(), "sim: the memory of a tensor was freed");
  c10::DataPtr data(kept->get(), kept, [](void* c) { delete (Bytes*)c; }, Device(c10::kCPU));
  c10::Storage storage(c10::Storage::use_byte_size_t{}, t.storage().nbytes(), std::move(data));
  auto view = at::detail::make_tensor<c10::TensorImpl>(
      std::move(storage), c10::DispatchKeySet(c10::DispatchKey::CPU), t.dtype());
  view.unsafeGetTensorImpl()->set_sizes_and_strides(t.sizes(), t.strides(), t.storage_offset());
  view._set_conj(t.is_conj());
  view._set_neg(t.is_neg());
  return view;
}
}  // namespace
