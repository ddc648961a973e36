// Copies, and one fallback for all other operators, which queues the CPU's kernel.
#pragma once
#include <ATen/EmptyTensor.h>
#include <ATen/core/dispatch/Dispatcher.h>
#include <torch/csrc/distributed/c10d/Work.hpp>
#include <thread>
#include "memory.h"

namespace {
using c10::IValue;
using Stack = std::vector<IValue>;

const c10::DispatchKeySet KEYS(c10::DispatchKey::PrivateUse1);
Device indexed(std::optional<Device> d) { return d && d->has_index() ? *d : Device(SIM, current_device); }

Tensor empty(c10::IntArrayRef size, std::optional<c10::ScalarType> dtype, std::optional<c10::Layout>,
             std::optional<Device> device, std::optional<bool>, std::optional<c10::MemoryFormat> format) {
  c10::DeviceGuard guard(indexed(device));
  return at::detail::empty_generic(size, &memory, KEYS, c10::dtype_or_default(dtype), format);
}
Tensor empty_strided(c10::IntArrayRef size, c10::IntArrayRef stride, std::optional<c10::ScalarType> dtype,
                     std::optional<c10::Layout>, std::optional<Device> device, std::optional<bool>) {
  c10::DeviceGuard guard(indexed(device));
  return at::detail::empty_strided_generic(size, stride, &memory, KEYS, c10::dtype_or_default(dtype));
}
void reshape(const Tensor& t, c10::IntArrayRef size, c10::IntArrayRef stride) {
  size_t needed = at::detail::computeStorageNbytes(size, stride, t.itemsize(), t.storage_offset());
  if (needed > t.storage().nbytes()) resize_storage(t.storage(), needed);
  t.unsafeGetTensorImpl()->set_sizes_and_strides(size, stride);
}
const Tensor& resize(const Tensor& t, c10::IntArrayRef size, std::optional<c10::MemoryFormat> format) {
  if (t.sizes() != size || format)
    reshape(t, size, at::detail::empty_meta(size, t.scalar_type(), format).strides());
  return t;
}
void record_stream(Tensor& t, c10::Stream stream) { memory.recordStream(t.storage().data_ptr(), stream); }

bool same_layout(const Tensor& a, const Tensor& b) {
  if (a.sizes() != b.sizes() || !a.is_non_overlapping_and_dense()) return false;
  for (int64_t d = 0; d < a.dim(); d++)
    if (a.size(d) > 1 && a.stride(d) != b.stride(d)) return false;
  return true;
}
Tensor copy(const Tensor& from, const Tensor& to, bool non_blocking) {
  if (!to.numel()) return to;
  Plain plain;
  Tensor source = seen(from).expand(to.sizes()), target = seen(to);
  Device device = (on_sim(to) ? to : from).device();
  Queue& queue = queue_of(device);
  auto& count = state.count[device.index()];
  if (on_sim(from) && on_sim(to)) {
    count[KERNELS]++;
    Queue& other = queue_of(from.device());
    if (&other != &queue) follow(queue, end_of(other));
    give(queue, [=] { target.copy_(source); });
    if (&other != &queue) follow(other, end_of(queue));
    return to;
  }
  const Tensor& host = on_sim(to) ? from : to;
  // Between different layouts a copy takes a detour through pageable memory.
  bool direct = is_pinned(host.const_data_ptr()) && same_layout(source, target);
  TORCH_CHECK(!direct || !host.is_non_overlapping_and_dense() || is_pinned(host.const_data_ptr(), host.nbytes()),
              "sim: invalid argument: a copy runs past the end of pinned memory");
  bool late = non_blocking && (direct || state.late);
  int64_t size = to.nbytes();
  count[on_sim(to) ? TO_DEVICE : TO_HOST] += size;
  count[PAGEABLE] += direct ? 0 : size;
  count[ASIDE] += current_stream[device.index()] ? size : 0;
  count[COPIES]++;
  if (on_sim(to)) {
    Tensor then = source.clone(c10::MemoryFormat::Contiguous);
    give(queue, [=] {
      if (late && std::memcmp(then.const_data_ptr(), source.contiguous().const_data_ptr(), then.nbytes()))
        state.count[device.index()][RACES]++;
      target.copy_(late ? source : then);
    });
  } else {
    give(queue, [=] { target.copy_(source); });
  }
  if (!non_blocking || (!late && !on_sim(to))) host_waits(end_of(queue));
  return to;
}

// The value with other tensors, and with the CPU for a device.
IValue mapped(const IValue& value, const std::function<Tensor(const Tensor&)>& change) {
  if (value.isTensor()) return value.toTensor().defined() ? IValue(change(value.toTensor())) : value;
  if (value.isDevice()) return Device(c10::kCPU);
  if (!value.isTensorList() && !value.isOptionalTensorList()) return value;
  c10::impl::GenericList list(value.toList().elementType());
  for (const IValue& entry : value.toListRef()) list.push_back(mapped(entry, change));
  return list;
}
std::vector<Tensor> tensors_in(const IValue& value) {
  std::vector<Tensor> found;
  mapped(value, [&](const Tensor& t) { found.push_back(t); return t; });
  return found;
}
Stack mapped(Stack values, const std::function<Tensor(const Tensor&)>& change) {
  for (IValue& value : values) value = mapped(value, change);
  return values;
}
Tensor zeros_for(const Tensor& t) {
  if (!on_sim(t)) return t;
  Tensor zeros = at::detail::empty_strided_cpu(t.sizes(), t.strides(), t.scalar_type());
  if (t.numel()) std::memset(zeros.storage().mutable_data(), 0, zeros.storage().nbytes());
  return zeros;
}
// Numbers and indices on the host are read at the launch.
Tensor for_later(const Tensor& t) {
  if (on_sim(t)) return seen(t);
  return t.unsafeGetTensorImpl()->is_wrapped_number() ? t : t.clone();
}
bool writes(const c10::Argument& a) { return a.alias_info() && a.alias_info()->isWrite(); }

void only_metadata(const c10::OperatorHandle& op, Stack* stack) {
  op.redispatchBoxed(c10::DispatchKeySet(c10::DispatchKey::CPU), stack);
}

// Any operator: a rehearsal on zeros tells the shapes of its results, and the real call is queued.
void launch(const c10::OperatorHandle& op, Stack* stack) {
  const auto &arguments = op.schema().arguments(), &returns = op.schema().returns();
  if (!returns.empty() && returns[0].alias_info() && !writes(returns[0])) return only_metadata(op, stack);
  TORCH_CHECK(!std::exchange(pending_error, false), "sim: an earlier call has failed");
  Stack given = torch::jit::pop(*stack, arguments.size());
  Plain plain;
  std::optional<Device> found;
  bool rehearse = !std::all_of(returns.begin(), returns.end(), writes);
  for (size_t i = 0; i < given.size(); i++)
    for (const Tensor& t : tensors_in(given[i])) {
      if (!found && on_sim(t)) found = t.device();
      bool number = !t.dim() && !writes(arguments[i]), index = given[i].isOptionalTensorList();
      TORCH_CHECK(on_sim(t) ? t.device() == *found : number || index, "sim: all tensors must be on "
                  "one device, got ", arguments[i].name(), " of ", op.schema().name(), " on ", t.device());
      rehearse |= writes(arguments[i]) && !t.numel();
    }
  Device device = indexed(found);
  Queue& queue = queue_of(device);
  state.count[device.index()][KERNELS]++;
  // Results that the host needs make it wait. Random numbers are drawn in the order of the calls.
  bool waits = op.hasTag(at::Tag::data_dependent_output) || op.hasTag(at::Tag::dynamic_output_shape);
  bool now = waits || op.hasTag(at::Tag::nondeterministic_seeded);
  Stack stand_ins, results;
  if (!now && rehearse) {
    try { op.callBoxed(results = stand_ins = mapped(given, zeros_for)); }
    catch (const c10::Error&) { now = true; }
  }
  if (now) {
    waits ? host_waits(end_of(queue)) : reach(end_of(queue));
    stand_ins = mapped(given, [](const Tensor& t) { return on_sim(t) && t.numel() ? seen(t) : zeros_for(t); });
    op.callBoxed(results = stand_ins);
  }
  for (size_t i = 0; i < stand_ins.size(); i++)
    if (writes(arguments[i]) && given[i].isTensor() && on_sim(given[i].toTensor())) {
      const Tensor &out = given[i].toTensor(), &made = stand_ins[i].toTensor();
      if (out.sizes() == made.sizes()) continue;
      reshape(out, made.sizes(), made.strides());
      if (now) seen(out).copy_(made);
    }
  Stack targets(returns.size());
  for (size_t i = 0; i < returns.size(); i++) {
    if (writes(returns[i])) {
      size_t a = 0;
      while (!writes(arguments[a]) || !(*arguments[a].alias_info() == *returns[i].alias_info())) a++;
      stack->push_back(given[a]);
      continue;
    }
    stack->push_back(mapped(results[i], [&](const Tensor& t) {
      Tensor like = t.is_non_overlapping_and_dense() ? t : t.contiguous();
      Tensor out = empty_strided(like.sizes(), like.strides(), t.scalar_type(), {}, device, {});
      if (now) seen(out).copy_(t);
      return out;
    }));
    targets[i] = mapped(stack->back(), seen);
  }
  if (!now)
    give(queue, [op, targets, values = mapped(given, for_later)] {
      Stack results = values;
      op.callBoxed(results);
      for (size_t i = 0; i < targets.size(); i++) {
        auto to = tensors_in(targets[i]), from = tensors_in(results[i]);
        for (size_t j = 0; j < to.size(); j++) to[j].copy_(from[j]);
      }
    });
}

// For collectives, which are not counted: the values at the end of the stream, and a late result.
Tensor peek(const Tensor& t) { Plain plain; reach(end_of(queue_of(t.device()))); return seen(t).clone(); }
// Keeps the current stream busy until a collective of gloo has ended, and for at least this long.
void await(const Tensor& on, const c10::intrusive_ptr<c10d::Work>& work, double seconds) {
  Queue& queue = queue_of(on.device());
  give(queue, [&queue, work, seconds] {
    queue.clock_s += seconds;
    if (!work->isCompleted()) {
      without_gil([&work] { work->wait(); });
      queue.clock_s = std::max(queue.clock_s, now_s());
    }
    work->wait();  // raises its error
    std::this_thread::sleep_for(std::chrono::duration<double>(queue.clock_s - now_s()));
  }, true);
}
void deliver(const Tensor& to, const Tensor& from) {
  give(queue_of(to.device()), [target = seen(to), source = seen(from)] { target.copy_(source); });
}
}  // namespace
