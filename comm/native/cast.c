/* Conversions between float32 and float16, with the bits of numpy's astype. */
#include "codecs.h"

enum {
    HALF_INFINITY = 0x7C00,
    /* As bits of float32: the smallest normal float16, and the difference of the biases. */
    LEAST_NORMAL = 0x38800000,
    BIAS_DIFFERENCE = 0x38000000,
};

void encode_float16(const float32 *values, uint16 *restrict codes, size_t count) {
    for (size_t i = 0; i < count; i++) {
        int32_t magnitude = magnitude_bits(values[i]);
        /* To nearest, ties to even. A carry from the largest finite value gives infinity. */
        int32_t code = (magnitude - BIAS_DIFFERENCE + 0xFFF + (magnitude >> 13 & 1)) >> 13;
        code = code < HALF_INFINITY ? code : HALF_INFINITY;
        /* Above 1/2, the distance between two float32 is that between two subnormal float16. */
        int32_t subnormal = bits_of(float_of(magnitude) + 0.5f) - bits_of(0.5f);
        code = magnitude < LEAST_NORMAL ? subnormal : code;
        /* NaN keeps its leading mantissa bits, but must not become infinity. */
        int32_t payload = magnitude >> 13 & 0x3FF;
        code = magnitude > INFINITY_BITS ? HALF_INFINITY | (payload > 1 ? payload : 1) : code;
        codes[i] = code | (bits_of(values[i]) >> 16 & 0x8000);
    }
}

void decode_float16(const uint16 *codes, float32 *restrict values, size_t count) {
    for (size_t i = 0; i < count; i++) {
        uint32_t code = codes[i];
        int32_t magnitude = code & 0x7FFF;
        uint32_t bits = (magnitude << 13) + BIAS_DIFFERENCE;
        bits = magnitude >= HALF_INFINITY ? bits + BIAS_DIFFERENCE : bits;
        bits = magnitude < 0x400 ? bits_of(magnitude * 0x1p-24f) : bits;
        values[i] = float_of(bits | code >> 15 << 31);
    }
}
