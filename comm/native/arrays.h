/* Arrays as the kernels see them, and conversions between float32, bfloat16 and their bits. */
#pragma once

#include <math.h>
#include <float.h>
#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>
#include <string.h>

#if FLT_EVAL_METHOD == 2 || __BYTE_ORDER__ != __ORDER_LITTLE_ENDIAN__
#error "The kernels need a little-endian processor that rounds each operation."
#endif

/* A view of numpy may begin at any address. */
typedef float float32 __attribute__((aligned(1)));
typedef double float64 __attribute__((aligned(1)));
typedef uint16_t uint16 __attribute__((aligned(1)));
typedef uint32_t uint32 __attribute__((aligned(1)));
typedef uint64_t uint64 __attribute__((aligned(1)));

/* Kernels take one strip of so many values through all their steps, in the first-level cache. */
enum { STRIP = 256, CACHE_LINE = 64, PREFETCH_BYTES = 1024 };
#define ALIGNED _Alignas(CACHE_LINE)
#define RARE __attribute__((cold, noinline))

enum { BFLOAT16 = 2, FLOAT32 = 4, FLOAT64 = 8 };
enum { MAGNITUDE_BITS = 0x7FFFFFFF, INFINITY_BITS = 0x7F800000, NAN_BITS = 0x7FC00000 };

/* Contiguous memory. The item size tells the dtype of floats, and `data` is NULL for None. */
typedef struct {
    uint8_t *data;
    size_t length;
    size_t itemsize;
} Array;

static inline Array slice(Array array, size_t start, size_t count) {
    return array.data ? (Array){array.data + start * array.itemsize, count, array.itemsize} : array;
}

static inline size_t smaller(size_t one, size_t other) {
    return one < other ? one : other;
}

static inline size_t divide_up(size_t count, size_t divisor) {
    return count / divisor + (count % divisor != 0);
}

static inline uint32_t bits_of(float value) {
    uint32_t bits;
    memcpy(&bits, &value, sizeof bits);
    return bits;
}

static inline float float_of(uint32_t bits) {
    float value;
    memcpy(&value, &bits, sizeof value);
    return value;
}

/* These bits are ordered like the magnitudes, with NaN above infinity. */
static inline int32_t magnitude_bits(float value) {
    return bits_of(value) & MAGNITUDE_BITS;
}

/* The bits of np.abs(values).max(); a maximum of integers gets vector instructions. */
static inline int32_t highest_bits(const float32 *values, size_t count) {
    int32_t highest = 0;
    for (size_t i = 0; i < count; i++) {
        int32_t bits = magnitude_bits(values[i]);
        highest = bits > highest ? bits : highest;
    }
    return highest;
}

/* np.rint for magnitudes below 2^22; not every processor has a vector instruction for it. */
static inline float nearest_integer(float value) {
    return (value + 0x1.8p23f) - 0x1.8p23f;
}

static inline float from_bfloat16(uint16_t bits) {
    return float_of((uint32_t)bits << 16);
}

/* astype(bfloat16), to nearest and ties to even; a NaN must have the payload of a bfloat16. */
static inline uint16_t nearest_bfloat16(float value) {
    uint32_t bits = bits_of(value);
    return (bits + (bits & 0x10000 ? 0x8000 : 0x7FFF)) >> 16;
}

/* The same for any NaN, whose payload could carry into the sign. */
static inline uint16_t to_bfloat16(float value) {
    return nearest_bfloat16(value == value ? value : NAN);
}

/* Requests the memory that follows these bytes, which need not exist. Otherwise the memory bus
 * would be idle while a strip is in the cache. */
static inline void prefetch(const void *strip, size_t bytes) {
    for (size_t i = 0; i < smaller(bytes, 2 * PREFETCH_BYTES); i += CACHE_LINE) {
        __builtin_prefetch((const void *)((uintptr_t)strip + PREFETCH_BYTES + i));
    }
}

/* A strip of an array as float32: in its own memory, or converted in `buffer`. */
static inline const float32 *read_f32(Array array, size_t start, size_t count,
                                      float *restrict buffer) {
    if (array.itemsize == FLOAT32) {
        prefetch(array.data + start * FLOAT32, count * FLOAT32);
        return (const float32 *)array.data + start;
    }
    prefetch(array.data + start * BFLOAT16, count * BFLOAT16);
    const uint16 *bits = (const uint16 *)array.data + start;
    for (size_t i = 0; i < count; i++) {
        buffer[i] = from_bfloat16(bits[i]);
    }
    return buffer;
}

/* array[start:start + count] = values */
static inline void write_f32(Array array, size_t start, size_t count,
                             const float32 *restrict values) {
    if (array.itemsize == FLOAT32) {
        memcpy(array.data + start * FLOAT32, values, count * FLOAT32);
        return;
    }
    uint16 *bits = (uint16 *)array.data + start;
    for (size_t i = 0; i < count; i++) {
        bits[i] = to_bfloat16(values[i]);
    }
}

/* Rounds values to the precision of a dtype. */
static inline void round_f32(float32 *values, size_t count, size_t itemsize) {
    if (itemsize == BFLOAT16) {
        for (size_t i = 0; i < count; i++) {
            values[i] = from_bfloat16(to_bfloat16(values[i]));
        }
    }
}

/* The same three for float64, which is never converted. */
static inline const float64 *read_f64(Array array, size_t start, size_t count, double *buffer) {
    (void)buffer;
    prefetch(array.data + start * FLOAT64, count * FLOAT64);
    return (const float64 *)array.data + start;
}

static inline void write_f64(Array array, size_t start, size_t count, const float64 *values) {
    memcpy(array.data + start * FLOAT64, values, count * FLOAT64);
}

static inline void round_f64(float64 *values, size_t count, size_t itemsize) {
    (void)values;
    (void)count;
    (void)itemsize;
}
