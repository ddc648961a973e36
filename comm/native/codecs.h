/* The codecs of comm/codecs, each in the file with the name of its Python module. */
#pragma once

#include "arrays.h"

/* The numbers are those of the classes' `_kernel`. */
typedef enum { INT8 = 1, E5M2, E3M0, TWO_BIT, SIGN } Format;

/* A codec of scaled.py; `block` is a positive multiple of 8. */
typedef struct {
    Format format;
    size_t block;
} Scaled;

size_t scale_bytes(Scaled codec, size_t count);
size_t code_bytes(Scaled codec, size_t count);
bool encode_scaled(Scaled codec, const float32 *values, size_t count, float32 *scales,
                   uint8_t *codes);
void decode_scaled(Scaled codec, const float32 *scales, const uint8_t *codes, size_t start,
                   size_t count, float32 *values);

void encode_float16(const float32 *values, uint16 *codes, size_t count);
void decode_float16(const uint16 *codes, float32 *values, size_t count);

/* Memory for the candidates of one block. */
typedef struct {
    int32_t *magnitudes;
    uint16_t *places;
} Candidates;

void find_largest(const float32 *values, size_t rows, size_t block, size_t k, uint16 *places,
                  Candidates candidates);

/* A matrix in 4 or 2 bits per value. */
typedef struct {
    size_t height;
    size_t width;
    unsigned bits;
} Levels;

/* Memory with an entry for each row or column; `codes` has 4 more. */
typedef struct {
    float *row_sizes;
    double *column_sums;
    float *column_sizes;
    float *column_inverses;
    uint32_t *column_keys;
    uint32_t *codes;
} LevelsScratch;

size_t record_bytes(Levels codec);
size_t widened_length(Levels codec);
void encode_levels(Levels codec, const float32 *matrix, uint8_t *record, LevelsScratch scratch);
void decode_levels(Levels codec, const Array *records, const double *shares, size_t count,
                   float32 *matrix, float *column_sizes, uint32_t *widened);
