/* The passes of a compressed mean, which read and write each array in memory once. */
#pragma once

#include "arithmetic.h"
#include "codecs.h"

/* Whole blocks of a batch: their elements, and where their scales and codes are in a message. */
typedef struct {
    int64_t start;
    int64_t stop;
    int64_t scales;
    int64_t codes;
} Tile;

/* The part of a batch that a pass works on. Messages have differences from `base`, if any. */
typedef struct {
    Scaled codec;
    const Tile *tiles;
    size_t tile_count;
    Array base;
    size_t decoded_itemsize; /* The dtype to which the values of a host are rounded. */
} Batch;

/* The terms are the hosts' messages. This host has the values `own`, which count if its message is
 * None. Without a weight it has no values, and `home` is no index. */
typedef struct {
    Terms terms;
    size_t home;
    Array own;
} Received;

size_t send_scratch_length(Scaled codec);
bool send_tile(const Batch *batch, Tile tile, Array values, Array unsent, uint8_t *message,
               float *scratch);
bool combine(const Batch *batch, const Received *received, const OuterStep *step, bool is_direct,
             bool checks, const Targets *targets);
bool apply(const Batch *batch, Array sent, Array values, Array unsent, Array result,
           const Targets *targets);
