/* The mean of typed_mean.h for arrays that need no conversion.
 *
 * A mean has so little arithmetic that its reads, divisions and writes must overlap. They do for a
 * group of values that stays in registers, where compilers keep only vector types.
 */

typedef number Vector __attribute__((vector_size(VECTOR_BITS / 8), aligned(1), may_alias));
typedef uint64_t VectorBits __attribute__((vector_size(sizeof(Vector))));
enum { VECTORS = 4 };
static const size_t GROUP = VECTORS * sizeof(Vector) / sizeof(number);

static inline Vector *group_of(Array array, size_t start) {
    return (Vector *)((element *)array.data + start);
}

static inline const Vector *read_group(Array array, size_t start) {
    prefetch(group_of(array, start), VECTORS * sizeof(Vector));
    return group_of(array, start);
}

static inline void copy_group(Vector *target, const Vector *source) {
    for (size_t i = 0; i < VECTORS; i++) {
        target[i] = source[i];
    }
}

static inline bool is_group_finite(const Vector *group) {
    VectorBits differences = {0};
    for (size_t i = 0; i < VECTORS; i++) {
        /* No bit is set unless a value is NaN or infinite. */
        differences |= (VectorBits)(group[i] - group[i]);
    }
    uint64_t any = 0;
    for (size_t i = 0; i < sizeof differences / sizeof any; i++) {
        any |= differences[i];
    }
    return any == 0;
}

/* As add_term for all terms; `reciprocal` is that of their total. */
static inline void mean_of_group(const Terms *terms, number reciprocal, size_t start,
                                 Vector *mean) {
    Vector sum[VECTORS];
    copy_group(mean, read_group(terms->arrays[0], start));
    if (terms->count < 2) {
        return;
    }
    for (size_t i = 0; i < VECTORS; i++) {
        /* Adding -0.0 changes no bit. */
        sum[i] = -(Vector){0};
    }
    for (size_t index = 1; index < terms->count; index++) {
        const Vector *other = read_group(terms->arrays[index], start);
        const number weight = terms->weights[index];
        for (size_t i = 0; i < VECTORS; i++) {
            sum[i] += (mean[i] - other[i]) * weight;
        }
    }
    const number total = terms->total;
    for (size_t i = 0; i < VECTORS; i++) {
        mean[i] -= is_power_of_two(terms->total) ? sum[i] * reciprocal : sum[i] / total;
    }
}

/* For a group whose mean is not finite everywhere. */
static RARE bool mean_with_gaps(Terms terms, OuterStep step, Targets targets, size_t start) {
    return mean_of_strip(&terms, &step, &targets, start, GROUP);
}

__attribute__((flatten, noinline)) static bool
mean_of_groups(Terms terms, OuterStep step, Targets targets, size_t start, size_t stop) {
    const number reciprocal = 1 / terms.total;
    bool is_finite = true;
    for (; start < stop; start += GROUP) {
        Vector mean[VECTORS];
        mean_of_group(&terms, reciprocal, start, mean);
        if (targets.must_be_finite && !is_group_finite(mean)) {
            is_finite &= mean_with_gaps(terms, step, targets, start);
            continue;
        }
        if (step.anchor.data) {
            Vector strip[VECTORS];
            copy_group(strip, mean);
            TYPED(outer_step)(&step, start, GROUP, (element *)strip, false);
            copy_group(mean, strip);
            if (targets.must_be_finite && !is_group_finite(mean)) {
                write_where_finite(&targets, start, GROUP, (element *)strip);
                is_finite = false;
                continue;
            }
        }
        for (size_t index = 0; index < targets.count; index++) {
            copy_group(group_of(targets.arrays[index], start), mean);
        }
    }
    return is_finite;
}
