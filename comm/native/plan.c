#define _POSIX_C_SOURCE 200809L

#include "plan.h"

#include <sched.h>
#include <stdatomic.h>
#include <time.h>

/* So many polls take about as long as yielding the processor once. */
enum { POLLS_PER_YIELD = 64 };

/* Consecutive elements of the buffer. */
typedef struct {
    size_t start;
    size_t stop;
} Range;

static double seconds(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec + 1e-9 * now.tv_nsec;
}

static uint8_t *field(const Plan *plan, size_t rank, size_t offset) {
    return plan->pages[rank].data + offset;
}

static _Atomic int64_t *arrivals(const Plan *plan, size_t rank) {
    return (_Atomic int64_t *)field(plan, rank, plan->fields.arrivals);
}

/* Enters a barrier; returns false if some rank has not within `poll_s`. */
static bool meet(Run *run) {
    const Plan *plan = run->plan;
    /* Only this rank writes its counter. */
    int64_t wanted = atomic_load_explicit(arrivals(plan, plan->rank), memory_order_relaxed) + 1;
    /* Publishes this rank's header, blocks and results, and ends its reads of the others'. */
    atomic_store_explicit(arrivals(plan, plan->rank), wanted, memory_order_release);
    double begin = 0;
    size_t rank = 0;
    for (unsigned polls = 1; rank < plan->size; polls++) {
        /* Makes visible what that rank has published. */
        if (atomic_load_explicit(arrivals(plan, rank), memory_order_acquire) >= wanted) {
            rank++;
        } else if (run->poll_s == 0) {
            return false;
        } else if (begin == 0) {
            begin = seconds();
        } else if (polls % POLLS_PER_YIELD == 0) {
            if (seconds() - begin > run->poll_s) {
                break;
            }
            sched_yield();
        }
    }
    run->waited_s += begin ? seconds() - begin : 0;
    return rank == plan->size;
}

static bool barrier(Run *run) {
    return meet(run) || run->callbacks.wait(run);
}

/* As Board.show. */
static void show_call(const Run *run) {
    const Plan *plan = run->plan;
    const PageFields *fields = &plan->fields;
    int64_t length = smaller(run->name.length, fields->name_end - fields->name - sizeof length);
    memcpy(field(plan, plan->rank, fields->name + sizeof length), run->name.data, length);
    memcpy(field(plan, plan->rank, fields->name), &length, sizeof length);
    memcpy(field(plan, plan->rank, fields->number), &run->number, sizeof run->number);
    memcpy(field(plan, plan->rank, fields->headers[run->number & 1]), run->header.data,
           run->header.length);
}

static bool all_headers_are_equal(const Run *run) {
    for (size_t rank = 0; rank < run->plan->size; rank++) {
        uint8_t *theirs = field(run->plan, rank, run->plan->fields.headers[run->number & 1]);
        if (memcmp(theirs, run->header.data, run->header.length)) {
            return false;
        }
    }
    return true;
}

/* The first barrier, after which all ranks are known to make the same call. */
static bool enter(Run *run) {
    show_call(run);
    bool is_usual = meet(run) && !run->needs_enter && all_headers_are_equal(run);
    return is_usual || run->callbacks.enter(run);
}

/* The last barrier, after which all ranks know whether the result is finite. */
static bool leave(Run *run) {
    const Plan *plan = run->plan;
    int64_t found = !run->is_finite;
    memcpy(field(plan, plan->rank, plan->fields.found), &found, sizeof found);
    if (!barrier(run)) {
        return false;
    }
    for (size_t rank = 0; run->must_be_finite && rank < plan->size; rank++) {
        memcpy(&found, field(plan, rank, plan->fields.found), sizeof found);
        run->is_finite &= !found;
    }
    return true;
}

/* As `piece` in topology.py, without an overflow. */
static Range piece(Range range, size_t index, size_t count) {
    size_t whole = (range.stop - range.start) / count;
    size_t rest = (range.stop - range.start) % count;
    return (Range){range.start + whole * index + rest * index / count,
                   range.start + whole * (index + 1) + rest * (index + 1) / count};
}

static Range shard_of(const Plan *plan, size_t rank) {
    return piece((Range){0, plan->starts[plan->array_count]}, rank, plan->size);
}

size_t shard_length(const Plan *plan) {
    Range shard = shard_of(plan, plan->rank);
    return shard.stop - shard.start;
}

/* This rank's values from the start of a range that is not empty, as far as one array has them. */
static Array own_values(const Run *run, Range range) {
    const size_t *starts = run->plan->starts;
    size_t low = 0;
    for (size_t high = run->plan->array_count; high - low > 1;) {
        size_t middle = low + (high - low) / 2;
        low = starts[middle] <= range.start ? middle : low;
        high = starts[middle] <= range.start ? high : middle;
    }
    size_t count = smaller(range.stop, starts[low + 1]) - range.start;
    return slice(run->arrays[low], range.start - starts[low], count);
}

static Array block_of(const Run *run, size_t rank, size_t start, size_t count) {
    Array block = run->plan->blocks[run->number & 1][rank];
    block.itemsize = run->plan->itemsize;
    return slice(block, start, count);
}

/* Where the blocks have the chunk of this owner. */
static size_t place_of(const Plan *plan, size_t window, size_t owner) {
    return (window % 2 * plan->size + owner) * plan->chunk_length;
}

/* Copies a range to a place in this rank's block, or back. */
static void copy(const Run *run, Range range, size_t place, bool is_back) {
    while (range.start < range.stop) {
        Array own = own_values(run, range);
        Array staged = block_of(run, run->plan->rank, place, own.length);
        memcpy(is_back ? own.data : staged.data, is_back ? staged.data : own.data,
               own.length * own.itemsize);
        range.start += own.length;
        place += own.length;
    }
}

static void copy_window(const Run *run, size_t window, bool is_back) {
    const Plan *plan = run->plan;
    for (size_t owner = 0; owner < plan->size; owner++) {
        if (owner != plan->rank) {
            Range chunk = piece(shard_of(plan, owner), window, plan->windows);
            copy(run, chunk, place_of(plan, window, owner), is_back);
        }
    }
}

/* Writes the mean of run->parts to the targets; `in_shard` is its position in the outer step. */
static void average(Run *run, size_t in_shard, const Array *arrays, size_t count) {
    const Plan *plan = run->plan;
    Terms terms = {run->terms, run->term_weights, 0, run->weights ? run->total : plan->size};
    for (size_t rank = 0; rank < plan->size; rank++) {
        run->terms[terms.count] = run->parts[rank];
        run->term_weights[terms.count] = run->weights ? run->weights[rank] : 1;
        terms.count += run->term_weights[terms.count] > 0;
    }
    OuterStep step = run->step;
    step.anchor = slice(step.anchor, in_shard, arrays[0].length);
    step.state = slice(step.state, in_shard, arrays[0].length);
    Targets targets = {arrays, count, run->must_be_finite, false};
    run->is_finite &= (plan->itemsize == FLOAT64 ? mean_f64 : mean_f32)(&terms, &step, &targets);
}

/* Averages a range of which the other ranks have their values at a place in their blocks. */
static void average_staged(Run *run, Range range, size_t place) {
    const Plan *plan = run->plan;
    const size_t shard_start = shard_of(plan, plan->rank).start;
    while (range.start < range.stop) {
        Array own = own_values(run, range);
        for (size_t rank = 0; rank < plan->size; rank++) {
            run->parts[rank] = rank == plan->rank ? own : block_of(run, rank, place, own.length);
        }
        if (plan->route == SMALL) {
            average(run, 0, &own, 1);
        } else {
            average(run, range.start - shard_start, run->parts, plan->size);
        }
        range.start += own.length;
        place += own.length;
    }
}

static bool run_small(Run *run) {
    Range everything = {0, run->plan->starts[run->plan->array_count]};
    copy(run, everything, 0, false);
    if (!enter(run)) {
        return false;
    }
    average_staged(run, everything, 0);
    return true;
}

static bool run_shared(Run *run) {
    const Plan *plan = run->plan;
    if (!enter(run)) {
        return false;
    }
    Range shard = shard_of(plan, plan->rank);
    for (size_t rank = 0; rank < plan->size; rank++) {
        run->parts[rank] = slice(run->arrays[rank], shard.start, shard.stop - shard.start);
    }
    average(run, 0, run->parts, plan->size);
    return leave(run);
}

static bool run_staged(Run *run) {
    const Plan *plan = run->plan;
    copy_window(run, 0, false);
    if (!enter(run)) {
        return false;
    }
    for (size_t window = 0; window < plan->windows; window++) {
        Range chunk = piece(shard_of(plan, plan->rank), window, plan->windows);
        average_staged(run, chunk, place_of(plan, window, plan->rank));
        bool is_last = window + 1 == plan->windows;
        if (!is_last) {
            copy_window(run, window + 1, false);
        }
        if (!(is_last ? leave(run) : barrier(run))) {
            return false;
        }
        copy_window(run, window, true);
    }
    return true;
}

/* Returns false after an error of a callback. */
bool run_plan(Run *run) {
    run->is_finite = true;
    switch (run->plan->route) {
    case SMALL:
        return run_small(run);
    case SHARED:
        return run_shared(run);
    default:
        return run_staged(run);
    }
}
