/* The functions of arithmetic.h for float64. */
#include "arithmetic.h"

typedef double number;
typedef float64 element;
#define TYPED(name) name##_f64
#define SQRT sqrt

#include "typed_mean.h"
#include "typed_outer.h"
#include "typed_optimizers.h"

/* np.isfinite(values).all(); adding 1 to an exponent with all bits set carries to the sign. */
bool all_finite_f64(const float64 *values, size_t count) {
    const uint64_t exponent = 0x7FFULL << 52;
    uint64_t carries = 0;
    for (size_t i = 0; i < count; i++) {
        uint64_t bits;
        memcpy(&bits, values + i, sizeof bits);
        carries |= (bits & exponent) + (1ULL << 52);
    }
    return carries >> 63 == 0;
}
