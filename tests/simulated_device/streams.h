// Streams are queues that run only as far as something waits for them. An event is a position.
// Each queue has a clock that shows when a task would have ended if it had not been put off.
#pragma once
#include <c10/core/DeviceGuard.h>
#include <c10/core/GradMode.h>
#include <atomic>
#include <chrono>
#include <deque>
#include <functional>
#include <map>
#include <mutex>

// The interpreter has these, so its headers need not be installed.
extern "C" {
int PyGILState_Check();
struct _ts* PyEval_SaveThread();
void PyEval_RestoreThread(struct _ts*);
}

namespace {
using c10::Device;
using Task = std::function<void()>;
constexpr auto SIM = c10::DeviceType::PrivateUse1;
constexpr size_t DEPTH = 8192;  // a stream with more tasks runs the oldest
// In the order of COUNTERS in device.py.
enum Counter { TO_DEVICE, TO_HOST, PAGEABLE, ASIDE, COPIES, SYNCS, KERNELS, RACES, MEMORY, PEAK,
               WAITS, PINNED, USED, COUNTERS };

double now_s() {
  return std::chrono::duration<double>(std::chrono::steady_clock::now().time_since_epoch()).count();
}

// A task that waits for something else sets the clock itself.
struct Queued { Task task; double given_s; bool only_waits; };
struct Queue {
  int device = 0;
  std::deque<Queued> tasks;
  uint64_t given = 0, done = 0;
  double clock_s = 0;
  std::deque<double> ends_s{0.0};  // by the number of tasks that were done
};
struct Mark { Queue* queue = nullptr; uint64_t at = 0; double made_s = 0; int polls = 0; };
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

// torch calls some functions of a device with the GIL, which the threads of gloo need for a
// collective. So no thread may keep it while it waits for one, or for a thread that does.
void without_gil(const Task& wait) {
  auto* thread = PyGILState_Check() ? PyEval_SaveThread() : nullptr;
  std::exception_ptr error;
  try { wait(); } catch (const std::exception&) { error = std::current_exception(); }
  if (thread) PyEval_RestoreThread(thread);
  if (error) std::rethrow_exception(error);
}

// Tasks hold arrays of Python. Freeing those takes the GIL, so it must follow the unlocking.
struct Locked {
  std::vector<Task> mine;
  Locked() {
    if (!state.mutex.try_lock()) without_gil([] { state.mutex.lock(); });
    if (!depth++) finished = &mine;
  }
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
Mark end_of(Queue& queue) { Locked l; return {&queue, queue.given, now_s()}; }
double time_of(const Mark& mark) { Locked l; return std::max(mark.made_s, mark.queue->ends_s.at(mark.at)); }

void reach(const Mark& mark) {
  Locked l;
  Plain plain;
  while (mark.queue && mark.queue->done < mark.at) {
    Queue& queue = *mark.queue;
    Queued next = std::move(queue.tasks.front());
    queue.tasks.pop_front();
    uint64_t number = ++queue.done;
    queue.ends_s.push_back(queue.clock_s = std::max(queue.clock_s, next.given_s));
    double begin_s = now_s();
    next.task();
    if (!next.only_waits) queue.clock_s += now_s() - begin_s;
    queue.ends_s[number] = queue.clock_s;
    finished->push_back(std::move(next.task));
  }
}
void count_wait(int device) { state.count[device][SYNCS]++; waits_of_thread++; }
void host_waits(const Mark& mark) { count_wait(mark.queue->device); reach(mark); }
void give(Queue& queue, Task task, bool only_waits = false) {
  Locked l;
  queue.tasks.push_back({std::move(task), now_s(), only_waits});
  queue.given++;
  if (state.eager) reach(end_of(queue));
  else if (queue.tasks.size() > DEPTH) reach({&queue, queue.done + 1});
}
void follow(Queue& queue, Mark mark) {
  give(queue, [&queue, mark] {
    reach(mark);
    queue.clock_s = std::max(queue.clock_s, time_of(mark));
  }, true);
}
}  // namespace
