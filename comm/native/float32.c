/* The functions of arithmetic.h for float32 and bfloat16. */
#include "arithmetic.h"

typedef float number;
typedef float32 element;
#define TYPED(name) name##_f32
#define SQRT sqrtf

#include "typed_mean.h"
#include "typed_outer.h"
#include "typed_optimizers.h"

/* np.isfinite(values).all() */
bool all_finite_f32(const float32 *values, size_t count) {
    return highest_bits(values, count) < INFINITY_BITS;
}

bool all_finite_bfloat16(const uint16 *values, size_t count) {
    int16_t highest = 0;
    for (size_t i = 0; i < count; i++) {
        int16_t bits = values[i] & MAGNITUDE_BITS >> 16;
        highest = bits > highest ? bits : highest;
    }
    return highest < INFINITY_BITS >> 16;
}

/* np.add(values, changes, values) */
void add_bfloat16(uint16 *values, const uint16 *changes, size_t count) {
    for (size_t start = 0; start < count; start += STRIP) {
        prefetch(values + start, STRIP * BFLOAT16);
        prefetch(changes + start, STRIP * BFLOAT16);
        for (size_t i = start; i < smaller(start + STRIP, count); i++) {
            values[i] = nearest_bfloat16(from_bfloat16(values[i]) + from_bfloat16(changes[i]));
        }
    }
}
