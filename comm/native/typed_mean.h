/* The shifted mean, with the bits of Scratch.combine and write in comm/reduction/one_host.py. */

/* Whether multiplying by the reciprocal gives the bits of a division, which is slower. */
static inline bool is_power_of_two(double value) {
    uint64_t bits;
    memcpy(&bits, &value, sizeof bits);
    return bits << 12 == 0;
}

/* Adds the weighted difference of term `index`, from 1, to `mean`; the last makes it the mean. */
void TYPED(add_term)(element *restrict mean, const element *first, const element *other,
                     size_t count, const Terms *terms, size_t index) {
    const number weight = terms->weights[index];
    const number total = terms->total;
    const number reciprocal = 1 / terms->total;
    const bool has_sum = index > 1;
    if (index + 1 < terms->count) {
        for (size_t i = 0; i < count; i++) {
            number term = (first[i] - other[i]) * weight;
            mean[i] = has_sum ? mean[i] + term : term;
        }
    } else if (is_power_of_two(terms->total)) {
        for (size_t i = 0; i < count; i++) {
            number term = (first[i] - other[i]) * weight;
            mean[i] = first[i] - (has_sum ? mean[i] + term : term) * reciprocal;
        }
    } else {
        for (size_t i = 0; i < count; i++) {
            number term = (first[i] - other[i]) * weight;
            mean[i] = first[i] - (has_sum ? mean[i] + term : term) / total;
        }
    }
}

static void write_targets(const Targets *targets, size_t start, size_t count,
                          const element *result) {
    for (size_t index = 0; index < targets->count; index++) {
        Array target = targets->arrays[index];
        if (!targets->is_relative) {
            TYPED(write)(target, start, count, result);
            continue;
        }
        ALIGNED number buffer[STRIP], change[STRIP];
        const element *own = TYPED(read)(target, start, count, buffer);
        for (size_t i = 0; i < count; i++) {
            change[i] = result[i] - own[i];
        }
        TYPED(write)(target, start, count, change);
    }
}

static RARE void write_where_finite(const Targets *targets, size_t start, size_t count,
                                    const element *result) {
    for (size_t i = 0; i < count; i++) {
        if (isfinite(result[i])) {
            write_targets(targets, start + i, 1, result + i);
        }
    }
}

/* Writes a strip of a result, which it may round; returns whether it is finite, if it must be. */
bool TYPED(write_result)(const Targets *targets, size_t start, size_t count, element *result) {
    if (targets->must_be_finite || targets->is_relative) {
        TYPED(round)(result, count, targets->arrays[0].itemsize);
    }
    if (!targets->must_be_finite || TYPED(all_finite)(result, count)) {
        write_targets(targets, start, count, result);
        return true;
    }
    write_where_finite(targets, start, count, result);
    return false;
}

static bool mean_of_strip(const Terms *terms, const OuterStep *step, const Targets *targets,
                          size_t start, size_t count) {
    ALIGNED number mean[STRIP], first_buffer[STRIP], buffer[STRIP];
    const element *first = TYPED(read)(terms->arrays[0], start, count, first_buffer);
    if (terms->count < 2) {
        memcpy(mean, first, count * sizeof(number));
    }
    for (size_t index = 1; index < terms->count; index++) {
        const element *other = TYPED(read)(terms->arrays[index], start, count, buffer);
        TYPED(add_term)(mean, first, other, count, terms, index);
    }
    TYPED(outer_step)(step, start, count, mean, targets->must_be_finite);
    return TYPED(write_result)(targets, start, count, mean);
}

__attribute__((flatten, noinline)) static bool
mean_of_whole_strips(Terms terms, OuterStep step, Targets targets, size_t start, size_t stop) {
    bool is_finite = true;
    for (; start < stop; start += STRIP) {
        is_finite &= mean_of_strip(&terms, &step, &targets, start, STRIP);
    }
    return is_finite;
}

#include "typed_groups.h"

static bool has_bfloat16(const Array *arrays, size_t count) {
    bool is_found = false;
    for (size_t index = 0; index < count; index++) {
        is_found |= arrays[index].itemsize == BFLOAT16;
    }
    return is_found;
}

/* Writes the mean after the outer step to the targets, which may be terms; as write_result. */
bool TYPED(mean)(const Terms *terms, const OuterStep *step, const Targets *targets) {
    const Array target = targets->arrays[0];
    const bool needs_strips = targets->is_relative || has_bfloat16(&step->anchor, 1) ||
                              has_bfloat16(terms->arrays, terms->count) ||
                              has_bfloat16(targets->arrays, targets->count);
    /* Vectors that lie in two cache lines are slow. */
    size_t start = smaller(-(uintptr_t)target.data % CACHE_LINE / sizeof(number), target.length);
    size_t stop = target.length - (target.length - start) % (needs_strips ? STRIP : GROUP);
    bool is_finite = mean_of_strip(terms, step, targets, 0, start);
    is_finite &= needs_strips ? mean_of_whole_strips(*terms, *step, *targets, start, stop)
                              : mean_of_groups(*terms, *step, *targets, start, stop);
    return mean_of_strip(terms, step, targets, stop, target.length - stop) && is_finite;
}
