// Streams are queues that run only as far as something waits for them. An event is a position.
#pragma once
#include <c10/core/DeviceGuard.h>
#include <c10/core/GradMode.h>
#include <atomic>
#include <deque>
#include <functional>
#include <map>
#include <mutex>

namespace {
using c10::Device;
using Task = std::function<void()>;
constexpr auto SIM = c10::DeviceType::PrivateUse1;
constexpr size_t DEPTH = 8192;  // a stream with more tasks runs the oldest
// In the order of COUNTERS in device.py.
enum Counter { TO_DEVICE, TO_HOST, PAGEABLE, ASIDE, COPIES, SYNCS, KERNELS, RACES, MEMORY, PEAK,
               WAITS, PINNED, USED, COUNTERS };

struct Queue { int device = 0; std::deque<Task> tasks; uint64_t given = 0, done = 0; };
struct Mark { Queue* queue = nullptr; uint64_t at = 0; int polls = 0; };
struct State {
  std::recursive_mutex mutex;
  std::map<std::pair<int, int64_t>, Queue> queues;
  std::map<uintptr_t, size_t> pinned;
  std::atomic<int64_t> count[DEVICES][COUNTERS] = {}, pinned_bytes = 0, used = 0, streams = 0;
  bool eager = false, late = false;
};
State& state = *new State;  // tensors are freed after static objects
thread_local int current_device = 0, depth = 0;
thread_local int64_t current_stream[DEVICES] = {}, waits_of_thread = 0;
thread_local bool pending_error = false;
thread_local std::vector<Task>* finished = nullptr;

// Tasks hold arrays of Python. Freeing those takes the GIL, so it must follow the unlocking.
struct Locked {
  std::vector<Task> mine;
  Locked() { state.mutex.lock(); if (!depth++) finished = &mine; }
  ~Locked() { --depth; state.mutex.unlock(); }
};
// Calls go straight to the CPU's kernels, whatever modes the thread is in.
struct Plain {
  c10::AutoGradMode grad{false};
  c10::impl::ForceDispatchKeyGuard keys{c10::default_included_set,
      c10::default_excluded_set | c10::autograd_dispatch_keyset_with_ADInplaceOrView};
};

Queue& queue_of(int device, int64_t id) {
  Locked l;
  Queue& queue = state.queues[{device, id}];
  queue.device = device;
  return queue;
}
Queue& queue_of(const c10::Stream& s) { return queue_of(s.device_index(), s.id()); }
Queue& queue_of(Device d) { return queue_of(d.index(), current_stream[d.index()]); }
Mark end_of(Queue& queue) { Locked l; return {&queue, queue.given}; }

void reach(const Mark& mark) {
  Locked l;
  Plain plain;
  while (mark.queue && mark.queue->done < mark.at) {
    Task task = std::move(mark.queue->tasks.front());
    mark.queue->tasks.pop_front();
    mark.queue->done++;
    task();
    finished->push_back(std::move(task));
  }
}
void count_wait(int device) { state.count[device][SYNCS]++; waits_of_thread++; }
void host_waits(const Mark& mark) { count_wait(mark.queue->device); reach(mark); }
void give(Queue& queue, Task task) {
  Locked l;
  queue.tasks.push_back(std::move(task));
  queue.given++;
  if (state.eager) reach(end_of(queue));
  else if (queue.tasks.size() > DEPTH) reach({&queue, queue.done + 1});
}
void follow(Queue& queue, Mark mark) { give(queue, [mark] { reach(mark); }); }
}  // namespace
