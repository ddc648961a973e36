/* Matrices in 4 or 2 bits, with the bits of levels.py, which explains the formulas. */
#include "codecs.h"

enum { COLUMN_SHIFT = 21, COLUMN_BIAS = (127 - 43) << 23, MANTISSA = 0x7FFFFF };
/* The most rows that take one step together, so that the ends of their sums overlap. */
enum { GROUP_ROWS = 16 };
static const float TINY = 0x1p-120f;
static const float PEAKED = 5;

/* One row, with the reciprocals of its size and of the columns' sizes. */
typedef struct {
    const float32 *values;
    size_t width;
    float inverse;
    const float *column_inverses;
} Row;

/* What rounding to the nearest level needs to know about a row. */
typedef struct {
    size_t nonzeros;
    double energy;
    float mean;
    float large;
} Moments;

static size_t row_bytes(Levels codec) {
    return divide_up(codec.width * codec.bits, 8);
}

/* A group stays in the first-level cache. */
static size_t group_rows(Levels codec) {
    return smaller(GROUP_ROWS, divide_up(4 * STRIP, codec.width));
}

/* Requests the same row of the next group, while this one is in the cache. */
static inline void prefetch_next_group(const float32 *row, size_t width, size_t group) {
    const uintptr_t next = (uintptr_t)row + group * width * FLOAT32;
    for (size_t i = 0; i < smaller(width, 4 * STRIP) * FLOAT32; i += CACHE_LINE) {
        __builtin_prefetch((const void *)(next + i), 0, 2);
    }
}

/* Without the padding at its end. */
size_t record_bytes(Levels codec) {
    return codec.height * (2 + row_bytes(codec)) + codec.width;
}

static inline uint32_t hashed(uint32_t number) {
    number = (number + 1) * 0x7FEB352Du;
    number ^= number >> 16;
    number = (number + 1) * 0x2C1B3C6Du;
    number ^= number >> 16;
    number = (number + 1) * 0x297A2D39u;
    return number ^ number >> 16;
}

/* The nearest bfloat16, upward in a tie. */
static inline float rounded(float size) {
    uint32_t bits = smaller(magnitude_bits(size), NAN_BITS);
    return float_of((bits + 0x8000) & 0x7FFF0000);
}

static inline float column_size(uint8_t code) {
    return float_of(code ? ((uint32_t)code << COLUMN_SHIFT) + COLUMN_BIAS : 0);
}

/* NaN becomes 0. */
static inline float clipped(float level, float top) {
    level = level > 0 ? level : 0;
    return level < top ? level : top;
}

/* Returns the size of row `index`, and adds to the seed. */
static inline float row_size(const float32 *row, size_t width, size_t index, uint32_t *seed) {
    double magnitudes = 0;
    uint32_t checksum = index;
#pragma omp simd reduction(+ : magnitudes, checksum)
    for (size_t j = 0; j < width; j++) {
        magnitudes += fabsf(row[j]);
        checksum += bits_of(row[j]) & MANTISSA;
    }
    *seed += hashed(checksum);
    float size = rounded(magnitudes * (1.0 / width)) + TINY;
    return size < INFINITY ? size : NAN;
}

/* Writes the sizes of the rows and the bytes of the columns; returns the seed. */
static uint32_t measure_matrix(Levels codec, const float32 *matrix, float *row_sizes,
                               double *restrict sums, uint8_t *columns) {
    const size_t width = codec.width;
    const size_t group = group_rows(codec);
    double total = 0;
    uint32_t seed = 0;
    memset(sums, 0, width * sizeof *sums);
    for (size_t first = 0; first < codec.height; first += group) {
        const size_t stop = smaller(first + group, codec.height);
        for (size_t i = first; i < stop; i++) {
            row_sizes[i] = row_size(matrix + i * width, width, i, &seed);
        }
        for (size_t i = first; i < stop; i++) {
            const float32 *row = matrix + i * width;
            const float inverse = 1 / row_sizes[i];
            total += row_sizes[i];
            prefetch_next_group(row, width, group);
            for (size_t j = 0; j < width; j++) {
                sums[j] += row[j] * inverse * row[j];
            }
        }
    }
    for (size_t j = 0; j < width; j++) {
        float root = sqrt(sums[j] / total);
        int32_t bits = magnitude_bits(root == root ? root : 1);
        int32_t code = (((bits - COLUMN_BIAS) >> (COLUMN_SHIFT - 1)) + 1) >> 1;
        columns[j] = code < 0 ? 0 : code > 255 ? 255 : code;
    }
    /* Devices differ in the bits of a NaN. */
    return total == total ? seed : 0;
}

static Moments measure_row(Row row) {
    uint32_t nonzeros = 0;
    double magnitudes = 0;
    double energy = 0;
    double weighted = 0;
#pragma omp simd reduction(+ : nonzeros, magnitudes, energy, weighted)
    for (size_t j = 0; j < row.width; j++) {
        float relative = row.values[j] * row.inverse;
        float magnitude = fabsf(relative * row.column_inverses[j]);
        nonzeros += magnitude != 0;
        magnitudes += magnitude;
        energy += relative * relative;
        weighted += relative * relative * magnitude;
    }
    return (Moments){
        .nonzeros = nonzeros,
        .energy = energy,
        .mean = rounded(magnitudes / (nonzeros ? nonzeros : 1)),
        .large = rounded(weighted / (energy + TINY)),
    };
}

/* Writes the codes of a row; returns its factor, relative to its size. */
static float round_at_random(Row row, float middle, uint32_t key, const uint32_t *column_keys,
                             uint32_t *restrict codes) {
    int32_t peak = 0;
    for (size_t j = 0; j < row.width; j++) {
        int32_t bits = magnitude_bits(row.values[j] * row.inverse * row.column_inverses[j]);
        peak = bits > peak ? bits : peak;
    }
    const float step = float_of(peak) * (1 / middle) + TINY;
    const float inverse = 1 / step;
    for (size_t j = 0; j < row.width; j++) {
        float noise = (int32_t)(key * column_keys[j]) * 0x1p-32f;
        float value = row.values[j] * row.inverse * row.column_inverses[j];
        codes[j] = (int32_t)clipped(nearest_integer(value * inverse + noise) + middle, 2 * middle);
    }
    return step;
}

/* As round_at_random. */
static float round_to_nearest(Row row, Moments moments, bool has_zeros, const float *column_sizes,
                              uint32_t *restrict codes) {
    const float middle = has_zeros ? 1 : 1.5f;
    const float typical = moments.mean < moments.large / 2 ? moments.large / 2 : moments.mean;
    const float step = typical * (has_zeros ? 1.7f : 1.35f) + TINY;
    const float inverse = 1 / step;
    double overlap = 0;
#pragma omp simd reduction(+ : overlap)
    for (size_t j = 0; j < row.width; j++) {
        float relative = row.values[j] * row.inverse;
        float level = nearest_integer(relative * row.column_inverses[j] * inverse + middle);
        float code = clipped(level, 2 * middle);
        codes[j] = (int32_t)code;
        overlap += (code - middle) * column_sizes[j] * relative;
    }
    float factor = moments.energy / (overlap + TINY);
    factor = factor < 0.5f * step ? 0.5f * step : factor;
    return factor > 1.5f * step ? 1.5f * step : factor;
}

/* Byte j of n gets the codes of the columns j, j + n and so on. */
static void pack_row(const uint32_t *wide, size_t n, unsigned bits, uint8_t *restrict codes) {
    if (bits == 4) {
        for (size_t j = 0; j < n; j++) {
            codes[j] = wide[j] | wide[n + j] << 4;
        }
    } else {
        /* With longer vectors, a short row would be packed byte by byte. */
#pragma omp simd simdlen(16)
        for (size_t j = 0; j < n; j++) {
            codes[j] = wide[j] | wide[n + j] << 2 | wide[2 * n + j] << 4 | wide[3 * n + j] << 6;
        }
    }
}

void encode_levels(Levels codec, const float32 *matrix, uint8_t *record, LevelsScratch scratch) {
    const size_t width = codec.width;
    uint16 *factors = (uint16 *)record;
    uint8_t *columns = record + 2 * codec.height;
    uint8_t *codes = columns + width;
    uint32_t seed = measure_matrix(codec, matrix, scratch.row_sizes, scratch.column_sums, columns);

    size_t used_columns = 0;
    for (size_t j = 0; j < width; j++) {
        float size = column_size(columns[j]);
        scratch.column_sizes[j] = size;
        scratch.column_inverses[j] = size != 0 ? 1 / size : 0;
        used_columns += size != 0;
    }
    for (uint32_t j = 0; j < width; j++) {
        scratch.column_keys[j] = hashed(j) | 1;
    }
    memset(scratch.codes + width, 0, 4 * sizeof *scratch.codes);

    const size_t group = group_rows(codec);
    for (size_t first = 0; first < codec.height; first += group) {
        const size_t count = smaller(group, codec.height - first);
        Row rows[GROUP_ROWS];
        Moments moments[GROUP_ROWS];
        for (size_t k = 0; k < count; k++) {
            const size_t i = first + k;
            rows[k] =
                (Row){matrix + i * width, width, 1 / scratch.row_sizes[i], scratch.column_inverses};
            moments[k] = codec.bits == 2 ? measure_row(rows[k]) : (Moments){0};
        }
        for (size_t k = 0; k < count; k++) {
            const size_t i = first + k;
            prefetch_next_group(rows[k].values, width, group);
            bool has_zeros = true;
            float factor;
            if (codec.bits == 4 || moments[k].large > PEAKED * moments[k].mean) {
                float middle = codec.bits == 4 ? 7 : 1;
                uint32_t key = hashed(seed + i);
                factor = round_at_random(rows[k], middle, key, scratch.column_keys, scratch.codes);
            } else {
                has_zeros = moments[k].nonzeros < used_columns;
                factor = round_to_nearest(rows[k], moments[k], has_zeros, scratch.column_sizes,
                                          scratch.codes);
            }
            factors[i] = bits_of(rounded(factor * scratch.row_sizes[i])) >> 16 | has_zeros << 15;
            pack_row(scratch.codes, row_bytes(codec), codec.bits, codes + i * row_bytes(codec));
        }
    }
}

/* A row of a record: its widened codes, and what turns them into its share of the values. */
typedef struct {
    const uint32_t *codes;
    float middle;
    float factor;
    const float *column_sizes;
} CodedRow;

static inline float decoded(CodedRow row, size_t byte, unsigned shift, uint32_t mask,
                            size_t column) {
    int32_t code = row.codes[byte] >> shift & mask;
    return (code - row.middle) * row.factor * row.column_sizes[column];
}

/* Adds one or two rows to `total`; the first record replaces its values. */
static inline void add_row(Levels codec, CodedRow one, CodedRow other, bool is_first, bool is_pair,
                           float32 *restrict total) {
    const size_t n = row_bytes(codec);
    const uint32_t mask = (1 << codec.bits) - 1;
    unsigned shift = 0;
    for (size_t start = 0; start < codec.width; start += n, shift += codec.bits) {
        size_t count = smaller(n, codec.width - start);
        prefetch(total + start, count * FLOAT32);
        for (size_t j = 0; j < count; j++) {
            float value = decoded(one, j, shift, mask, start + j);
            value = is_first ? value : total[start + j] + value;
            total[start + j] = is_pair ? value + decoded(other, j, shift, mask, start + j) : value;
        }
    }
}

/* The codes of several rows are widened at once, since a row may not fill a vector of bytes. */
static size_t rows_at_once(Levels codec) {
    return divide_up(STRIP, row_bytes(codec));
}

/* There is room for the rows of two records. */
size_t widened_length(Levels codec) {
    return 2 * (STRIP + row_bytes(codec));
}

/* A record, with its share and the sizes of its columns. */
typedef struct {
    const uint8_t *bytes;
    float share;
    const float *column_sizes;
} Record;

static inline void widen(Levels codec, Record record, size_t first_row, size_t rows,
                         uint32_t *restrict widened) {
    const size_t n = row_bytes(codec);
    const uint8_t *codes = record.bytes + 2 * codec.height + codec.width + first_row * n;
    for (size_t j = 0; j < rows * n; j++) {
        widened[j] = codes[j];
    }
}

static inline CodedRow coded_row(Levels codec, Record record, size_t row, const uint32_t *codes) {
    const uint16_t signed_factor = ((const uint16 *)record.bytes)[row];
    return (CodedRow){
        .codes = codes,
        .middle = codec.bits == 4       ? 7
                  : signed_factor >> 15 ? 1
                                        : 1.5f,
        .factor = from_bfloat16(signed_factor & 0x7FFF) * record.share,
        .column_sizes = record.column_sizes,
    };
}

/* Two records go together, so that decoding overlaps with the writes to memory. */
static inline void add_rows(Levels codec, Record one, Record other, bool is_first, bool is_pair,
                            size_t first_row, float32 *matrix, uint32_t *widened) {
    const size_t n = row_bytes(codec);
    const size_t rows = smaller(rows_at_once(codec), codec.height - first_row);
    widen(codec, one, first_row, rows, widened);
    widen(codec, other, first_row, is_pair ? rows : 0, widened + rows * n);
    for (size_t i = 0; i < rows; i++) {
        const size_t row = first_row + i;
        add_row(codec, coded_row(codec, one, row, widened + i * n),
                coded_row(codec, other, row, widened + (rows + i) * n), is_first, is_pair,
                matrix + row * codec.width);
    }
}

/* Sets the matrix to the sum of the records' shares; `column_sizes` has a row for each record. */
void decode_levels(Levels codec, const Array *records, const double *shares, size_t count,
                   float32 *matrix, float *column_sizes, uint32_t *widened) {
    const size_t width = codec.width;
    for (size_t index = 0; index < count; index++) {
        const uint8_t *columns = records[index].data + 2 * codec.height;
        for (size_t j = 0; j < width; j++) {
            column_sizes[index * width + j] = column_size(columns[j]);
        }
    }
    for (size_t row = 0; row < codec.height; row += rows_at_once(codec)) {
        for (size_t index = 0; index < count; index += 2) {
            const size_t next = smaller(index + 1, count - 1);
            Record one = {records[index].data, shares[index], column_sizes + index * width};
            Record other = {records[next].data, shares[next], column_sizes + next * width};
            add_rows(codec, one, other, index == 0, next > index, row, matrix, widened);
        }
    }
}
