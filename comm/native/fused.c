/* The passes of comm/reduction/fused.py, with the bits of comm/reduction/passes.py.
 *
 * Each takes one strip after the other through the small functions of the other files.
 */
#include "fused.h"

/* Whole blocks, since a block is encoded at once. */
size_t send_scratch_length(Scaled codec) {
    return codec.block < STRIP ? STRIP / codec.block * codec.block : codec.block;
}

/* moved = values + unsent - base, for a strip. */
static void find_changes(Array values, Array unsent, Array base, size_t start, size_t count,
                         float *restrict moved) {
    ALIGNED float own_buffer[STRIP], base_buffer[STRIP];
    const float32 *own = read_f32(values, start, count, own_buffer);
    if (!base.data) {
        memcpy(moved, own, count * sizeof(float));
        return;
    }
    const float32 *old = read_f32(base, start, count, base_buffer);
    if (!unsent.data) {
        for (size_t i = 0; i < count; i++) {
            moved[i] = own[i] - old[i];
        }
        return;
    }
    const float32 *left = (const float32 *)unsent.data + start;
    prefetch(left, count * FLOAT32);
    for (size_t i = 0; i < count; i++) {
        moved[i] = own[i] + left[i] - old[i];
    }
}

/* Encodes values + unsent - base; returns as encode_scaled. */
bool send_tile(const Batch *batch, Tile tile, Array values, Array unsent, uint8_t *message,
               float *scratch) {
    const Scaled codec = batch->codec;
    const size_t length = send_scratch_length(codec);
    const size_t scales_length = scale_bytes(codec, length);
    uint8_t *scales = message + tile.scales;
    bool is_certain = true;
    for (size_t start = tile.start; start < (size_t)tile.stop; start += length) {
        size_t count = smaller(length, tile.stop - start);
        for (size_t done = 0; done < count; done += STRIP) {
            find_changes(values, unsent, batch->base, start + done, smaller(STRIP, count - done),
                         scratch + done);
        }
        uint8_t *codes = message + tile.codes + code_bytes(codec, start - tile.start);
        is_certain &= encode_scaled(codec, scratch, count, (float32 *)scales, codes);
        scales += scales_length;
    }
    return is_certain;
}

/* Some elements of a tile, with their base as float32, or NULL. */
typedef struct {
    Tile tile;
    size_t start;
    size_t count;
    const float32 *base;
} Strip;

static inline Strip strip_of(const Batch *batch, Tile tile, size_t start, float *buffer) {
    size_t count = smaller(STRIP, tile.stop - start);
    const float32 *base = batch->base.data ? read_f32(batch->base, start, count, buffer) : NULL;
    return (Strip){tile, start, count, base};
}

/* values = base + the decoded message */
static void decode_strip(Scaled codec, const Strip *strip, Array message, float *restrict values) {
    const float32 *scales = (const float32 *)(message.data + strip->tile.scales);
    const uint8_t *codes = message.data + strip->tile.codes;
    const float32 *base = strip->base;
    const size_t count = strip->count;
    decode_scaled(codec, scales, codes, strip->start - strip->tile.start, count, values);
    if (base) {
        for (size_t i = 0; i < count; i++) {
            values[i] += base[i];
        }
    }
}

/* Sets `mean` to that of the hosts, and `sent` to the values for which this host counts. */
static void mean_of_hosts(const Batch *batch, const Received *received, const Strip *strip,
                          float *mean, float *sent) {
    ALIGNED float first_buffer[STRIP], other_buffer[STRIP];
    const Terms *terms = &received->terms;
    const float32 *first = NULL;
    for (size_t host = 0; host < terms->count; host++) {
        float *buffer = host == received->home ? sent : host ? other_buffer : first_buffer;
        const float32 *values = buffer;
        if (terms->arrays[host].data) {
            decode_strip(batch->codec, strip, terms->arrays[host], buffer);
            round_f32(buffer, strip->count, batch->decoded_itemsize);
        } else {
            values = read_f32(received->own, strip->start, strip->count, buffer);
        }
        if (host == 0) {
            first = values;
        } else {
            add_term_f32(mean, first, values, strip->count, terms, host);
        }
    }
    if (terms->count == 1) {
        memcpy(mean, first, strip->count * sizeof(float));
    }
}

/* Writes the mean of the hosts after the outer step; `checks` is that of outer_step_f32.
 *
 * In a direct round, it adds what this host's message has lost. Returns as write_result_f32.
 */
bool combine(const Batch *batch, const Received *received, const OuterStep *step, bool is_direct,
             bool checks, const Targets *targets) {
    ALIGNED float mean[STRIP], sent[STRIP], buffer[STRIP];
    bool is_finite = true;
    for (size_t index = 0; index < batch->tile_count; index++) {
        Tile tile = batch->tiles[index];
        for (size_t start = tile.start; start < (size_t)tile.stop; start += STRIP) {
            Strip strip = strip_of(batch, tile, start, buffer);
            const size_t count = strip.count;
            mean_of_hosts(batch, received, &strip, mean, sent);
            outer_step_f32(step, start, count, mean, checks);
            if (is_direct && received->own.data) {
                const float32 *own = read_f32(received->own, start, count, buffer);
                for (size_t i = 0; i < count; i++) {
                    mean[i] += own[i] - sent[i];
                }
            }
            is_finite &= write_result_f32(targets, start, count, mean);
        }
    }
    return is_finite;
}

/* unsent = values + unsent - what the message `sent` stands for */
static void keep_unsent(const Batch *batch, const Strip *strip, Array sent, Array values,
                        Array unsent) {
    ALIGNED float decoded[STRIP], buffer[STRIP];
    const size_t count = strip->count;
    decode_strip(batch->codec, strip, sent, decoded);
    round_f32(decoded, count, batch->decoded_itemsize);
    const float32 *own = read_f32(values, strip->start, count, buffer);
    float32 *left = (float32 *)unsent.data + strip->start;
    prefetch(left, count * FLOAT32);
    for (size_t i = 0; i < count; i++) {
        left[i] = own[i] + left[i] - decoded[i];
    }
}

/* Updates `unsent`, then decodes `result` into the base and the targets; either may be None.
 *
 * Returns as write_result_f32.
 */
bool apply(const Batch *batch, Array sent, Array values, Array unsent, Array result,
           const Targets *targets) {
    ALIGNED float decoded[STRIP], buffer[STRIP];
    bool is_finite = true;
    for (size_t index = 0; index < batch->tile_count; index++) {
        Tile tile = batch->tiles[index];
        for (size_t start = tile.start; start < (size_t)tile.stop; start += STRIP) {
            Strip strip = strip_of(batch, tile, start, buffer);
            if (unsent.data) {
                keep_unsent(batch, &strip, sent, values, unsent);
            }
            if (result.data) {
                decode_strip(batch->codec, &strip, result, decoded);
                if (strip.base) {
                    write_f32(batch->base, start, strip.count, decoded);
                }
                is_finite &= write_result_f32(targets, start, strip.count, decoded);
            }
        }
    }
    return is_finite;
}
