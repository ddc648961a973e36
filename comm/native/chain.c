#include "chain.h"

static bool copy_array(Array source, Array target, bool must_be_finite) {
    if (!must_be_finite) {
        memmove(target.data, source.data, source.length * source.itemsize);
        return true;
    }
    const double weight = 1;
    Terms terms = {&source, &weight, 1, weight};
    Targets targets = {&target, 1, true, false};
    return (source.itemsize == FLOAT64 ? mean_f64 : mean_f32)(&terms, &(OuterStep){0}, &targets);
}

/* As `gather` and Arithmetic.scatter in comm/reduction/arithmetic.py, for chains of one length. */
bool copy_chain(Chain sources, Chain targets, bool must_be_finite) {
    bool is_finite = true;
    Array target = {0};
    for (size_t index = 0; index < sources.count; index++) {
        Array source = sources.arrays[index];
        while (source.length) {
            while (!target.length) {
                target = *targets.arrays++;
            }
            size_t count = smaller(source.length, target.length);
            is_finite &=
                copy_array(slice(source, 0, count), slice(target, 0, count), must_be_finite);
            source = slice(source, count, source.length - count);
            target = slice(target, count, target.length - count);
        }
    }
    return is_finite;
}
