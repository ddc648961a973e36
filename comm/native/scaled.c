/* Codecs with scales for each block, with the bits of their _encode and _decode in scaled.py.
 *
 * Codes of less than a byte pass through a strip with a byte for each, so that all loops are simple
 * enough for vector instructions.
 */
#include "codecs.h"

/* The exponent and the first two mantissa bits of the float32 1.0, less its code 127. */
enum { E5M2_BIAS = 4 * 127 - 127 };
/* The optimal threshold between small and large magnitudes for normal numbers of variance 1. */
static const double BORDER = 0.9816;

static unsigned bits_per_value(Format format) {
    return format == SIGN ? 1 : format == TWO_BIT ? 2 : format == E3M0 ? 4 : 8;
}

static size_t scales_per_block(Format format) {
    return format == TWO_BIT ? 2 : 1;
}

size_t scale_bytes(Scaled codec, size_t count) {
    return divide_up(count, codec.block) * scales_per_block(codec.format) * sizeof(float);
}

size_t code_bytes(Scaled codec, size_t count) {
    return divide_up(count * bits_per_value(codec.format), 8);
}

/* Packs a strip with a code in each byte; the first code gets the lowest bits. */
static inline void pack(uint8_t *restrict wide, size_t count, unsigned bits,
                        uint8_t *restrict codes) {
    size_t bytes = divide_up(count * bits, 8);
    for (size_t i = count; i % 8; i++) {
        wide[i] = 0;
    }
    for (size_t i = 0; i < bytes; i++) {
        if (bits == 4) {
            uint16_t pair;
            memcpy(&pair, wide + 2 * i, sizeof pair);
            codes[i] = pair | pair >> 4;
        } else if (bits == 2) {
            uint32_t quad;
            memcpy(&quad, wide + 4 * i, sizeof quad);
            codes[i] = quad * 0x01041040u >> 24;
        } else {
            uint64_t octet;
            memcpy(&octet, wide + 8 * i, sizeof octet);
            octet |= octet >> 7;
            octet |= octet >> 14;
            codes[i] = octet | octet >> 28;
        }
    }
}

/* The reverse of `pack`, but the higher bits of a byte are arbitrary. */
static inline void unpack(const uint8_t *restrict codes, size_t count, unsigned bits,
                          uint8_t *restrict wide) {
    size_t bytes = divide_up(count * bits, 8);
    for (size_t i = 0; i < bytes; i++) {
        if (bits == 4) {
            uint16_t pair = (codes[i] & 0x0F) | codes[i] >> 4 << 8;
            memcpy(wide + 2 * i, &pair, sizeof pair);
        } else if (bits == 2) {
            uint32_t quad = codes[i];
            quad |= quad << 6;
            quad |= quad << 12;
            memcpy(wide + 4 * i, &quad, sizeof quad);
        } else {
            uint64_t octet = (codes[i] & 0x0F) | (uint64_t)(codes[i] >> 4) << 32;
            octet |= octet << 7;
            octet |= octet << 14;
            memcpy(wide + 8 * i, &octet, sizeof octet);
        }
    }
}

static inline float largest_magnitude(const float32 *values, size_t count) {
    int32_t highest = highest_bits(values, count);
    return float_of(highest > INFINITY_BITS ? NAN_BITS : highest);
}

/* The bits of |value| / scale: those of 0 for a scale of 0, and of 1 if it is not finite. */
static inline int32_t ratio_bits(float value, float scale) {
    int32_t ratio = bits_of(fabsf(value) / scale);
    return scale == 0 ? 0 : scale < INFINITY ? ratio : (int32_t)bits_of(1);
}

/* Whether another order of a sum of `count` positive terms could round this result otherwise. */
static inline bool is_near_tie(double result, size_t count) {
    double margin = (count + 8) * 0x1p-51;
    return (float)(result * (1 - margin)) != (float)(result * (1 + margin));
}

/* Whether a sum of some of these magnitudes is exact in float64, whatever its order. */
static bool is_exact_sum(const float32 *values, size_t count, double sum) {
    for (size_t i = 0; i < count; i++) {
        if (values[i] != 0 && !(sum < fabsf(values[i]) * 0x1p28)) {
            return false;
        }
    }
    return true;
}

static void encode_int8(const float32 *values, size_t count, float32 *scale,
                        uint8_t *restrict codes) {
    float step = largest_magnitude(values, count) / 127;
    /* Subnormal scales are too coarse. */
    step = step < FLT_MIN ? 0 : step;
    *scale = step;
    if (step == 0 || !(step < INFINITY)) {
        memset(codes, step != 0, count);
        return;
    }
    for (size_t i = 0; i < count; i++) {
        codes[i] = (int32_t)nearest_integer(values[i] / step);
    }
}

static void decode_int8(float scale, const uint8_t *codes, size_t count, float32 *restrict values) {
    for (size_t i = 0; i < count; i++) {
        values[i] = (int8_t)codes[i] * scale;
    }
}

static void encode_e5m2(const float32 *values, size_t count, float32 *scale,
                        uint8_t *restrict codes) {
    const float largest = largest_magnitude(values, count);
    *scale = largest;
    for (size_t i = 0; i < count; i++) {
        int32_t code = ((ratio_bits(values[i], largest) + (1 << 20)) >> 21) - E5M2_BIAS;
        codes[i] = (code > 0 ? code : 0) | (bits_of(values[i]) >> 24 & 128);
    }
}

static void decode_e5m2(float scale, const uint8_t *codes, size_t count, float32 *restrict values) {
    for (size_t i = 0; i < count; i++) {
        uint32_t code = codes[i];
        uint32_t magnitude = code & 127 ? ((code & 127) + E5M2_BIAS) << 21 : 0;
        values[i] = float_of(magnitude | code >> 7 << 31) * scale;
    }
}

static void encode_e3m0(const float32 *values, size_t count, float32 *scale, uint8_t *codes) {
    const float largest = largest_magnitude(values, count);
    *scale = largest;
    for (size_t start = 0; start < count; start += STRIP) {
        ALIGNED uint8_t wide[STRIP];
        size_t length = smaller(STRIP, count - start);
        for (size_t i = 0; i < length; i++) {
            float value = values[start + i];
            int32_t ratio = ratio_bits(value, largest);
            /* The first mantissa bit tells whether it is nearer to the next power of two. */
            int32_t power = 127 - ((ratio + (1 << 22)) >> 23);
            power = power < 6 ? power : 6;
            power = ratio < (int32_t)bits_of(0x1p-7f) ? 7 : power;
            wide[i] = power | (bits_of(value) >> 28 & 8);
        }
        pack(wide, length, 4, codes + start / 2);
    }
}

static void decode_e3m0(float scale, const uint8_t *codes, size_t count, float32 *restrict values) {
    ALIGNED uint8_t wide[STRIP];
    unpack(codes, count, 4, wide);
    for (size_t i = 0; i < count; i++) {
        uint32_t code = wide[i];
        uint32_t power = (127 - (code & 7)) << 23 | code >> 3 << 31;
        values[i] = float_of((code & 7) == 7 ? 0 : power) * scale;
    }
}

static bool encode_two_bits(const float32 *values, size_t count, float32 *scales, uint8_t *codes) {
    double squares = 0;
#pragma omp simd reduction(+ : squares)
    for (size_t i = 0; i < count; i++) {
        squares += (double)values[i] * values[i];
    }
    const double exact_border = BORDER * sqrt(squares / count);
    const float border = exact_border;

    /* The sum of the large magnitudes is exact in any order, since they are of similar size. */
    double small_sum = 0;
    double large_sum = 0;
#pragma omp simd reduction(+ : small_sum, large_sum)
    for (size_t i = 0; i < count; i++) {
        float magnitude = fabsf(values[i]);
        float large = magnitude > border ? magnitude : 0;
        small_sum += magnitude - large;
        large_sum += large;
    }

    size_t large_count = 0;
    for (size_t start = 0; start < count; start += STRIP) {
        ALIGNED uint8_t wide[STRIP];
        size_t length = smaller(STRIP, count - start);
        uint32_t large_in_strip = 0;
        for (size_t i = 0; i < length; i++) {
            uint32_t is_large = fabsf(values[start + i]) > border;
            wide[i] = bits_of(values[start + i]) >> 31 | is_large << 1;
            large_in_strip += is_large;
        }
        pack(wide, length, 2, codes + start / 4);
        large_count += large_in_strip;
    }

    const double small_mean = small_sum / (large_count < count ? count - large_count : 1);
    scales[0] = small_mean;
    scales[1] = large_sum / (large_count ? large_count : 1);
    return !is_near_tie(exact_border, count) &&
           (!is_near_tie(small_mean, count) || is_exact_sum(values, count, small_sum));
}

static void decode_two_bits(const float32 *scales, const uint8_t *codes, size_t count,
                            float32 *restrict values) {
    const uint32_t small = bits_of(scales[0]);
    const uint32_t large = magnitude_bits(scales[1]) | (small & ~MAGNITUDE_BITS);
    ALIGNED uint8_t wide[STRIP];
    unpack(codes, count, 2, wide);
    for (size_t i = 0; i < count; i++) {
        uint32_t code = wide[i];
        values[i] = float_of((code & 2 ? large : small) ^ code << 31);
    }
}

static bool encode_sign(const float32 *values, size_t count, float32 *scale, uint8_t *codes) {
    double sum = 0;
#pragma omp simd reduction(+ : sum)
    for (size_t i = 0; i < count; i++) {
        sum += fabsf(values[i]);
    }
    *scale = sum / count;
    for (size_t start = 0; start < count; start += STRIP) {
        ALIGNED uint8_t wide[STRIP];
        size_t length = smaller(STRIP, count - start);
        for (size_t i = 0; i < length; i++) {
            wide[i] = values[start + i] < 0;
        }
        pack(wide, length, 1, codes + start / 8);
    }
    return !is_near_tie(sum / count, count) || is_exact_sum(values, count, sum);
}

static void decode_sign(float scale, const uint8_t *codes, size_t count, float32 *restrict values) {
    /* Multiplying NaN by -1 leaves its sign. */
    const float negative = scale == scale ? -scale : scale;
    ALIGNED uint8_t wide[STRIP];
    unpack(codes, count, 1, wide);
    for (size_t i = 0; i < count; i++) {
        values[i] = wide[i] & 1 ? negative : scale;
    }
}

/* Returns false if numpy must encode the values, since the order of its sums could matter. */
bool encode_scaled(Scaled codec, const float32 *values, size_t count, float32 *scales,
                   uint8_t *codes) {
    bool is_certain = true;
    for (size_t start = 0; start < count; start += codec.block) {
        const float32 *block = values + start;
        size_t length = smaller(codec.block, count - start);
        switch (codec.format) {
        case INT8:
            encode_int8(block, length, scales, codes);
            break;
        case E5M2:
            encode_e5m2(block, length, scales, codes);
            break;
        case E3M0:
            encode_e3m0(block, length, scales, codes);
            break;
        case TWO_BIT:
            is_certain &= encode_two_bits(block, length, scales, codes);
            break;
        case SIGN:
            is_certain &= encode_sign(block, length, scales, codes);
        }
        scales += scales_per_block(codec.format);
        codes += code_bytes(codec, length);
    }
    return is_certain;
}

/* Decodes `count` of the encoded values, from `start`, which is a multiple of 8. */
void decode_scaled(Scaled codec, const float32 *scales, const uint8_t *codes, size_t start,
                   size_t count, float32 *values) {
    size_t left_in_block = codec.block - start % codec.block;
    scales += start / codec.block * scales_per_block(codec.format);
    codes += code_bytes(codec, start);
    while (count) {
        size_t length = smaller(smaller(count, left_in_block), STRIP);
        if (count > STRIP) {
            prefetch(values, length * FLOAT32);
        }
        switch (codec.format) {
        case INT8:
            decode_int8(*scales, codes, length, values);
            break;
        case E5M2:
            decode_e5m2(*scales, codes, length, values);
            break;
        case E3M0:
            decode_e3m0(*scales, codes, length, values);
            break;
        case TWO_BIT:
            decode_two_bits(scales, codes, length, values);
            break;
        case SIGN:
            decode_sign(*scales, codes, length, values);
        }
        codes += code_bytes(codec, length);
        values += length;
        count -= length;
        left_in_block -= length;
        if (!left_in_block) {
            scales += scales_per_block(codec.format);
            left_in_block = codec.block;
        }
    }
}
