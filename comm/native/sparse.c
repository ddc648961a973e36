/* The places of the largest magnitudes in each block, as `largest` in sparse.py finds them. */
#include "codecs.h"

/* A lower bound of the k-th largest magnitude: each of k groups has a value at least as large. */
static int32_t lower_bound(const float32 *values, size_t block, size_t k) {
    size_t group = block / k;
    int32_t bound = MAGNITUDE_BITS;
    for (size_t start = 0; start < group * k; start += group) {
        int32_t highest = highest_bits(values + start, group);
        bound = highest < bound ? highest : bound;
    }
    return bound;
}

/* Lists the values with at least this magnitude; returns their number. */
static size_t collect(const float32 *values, size_t block, int32_t least, Candidates candidates) {
    size_t count = 0;
    for (size_t start = 0; start < block; start += STRIP) {
        /* A byte for each value, so that eight are tested at once. */
        ALIGNED uint8_t is_large[STRIP] = {0};
        size_t length = smaller(STRIP, block - start);
        for (size_t i = 0; i < length; i++) {
            is_large[i] = magnitude_bits(values[start + i]) >= least;
        }
        for (size_t i = 0; i < length; i += 8) {
            uint64_t octet;
            memcpy(&octet, is_large + i, sizeof octet);
            for (; octet; octet &= octet - 1) {
                size_t place = start + i + __builtin_ctzll(octet) / 8;
                candidates.places[count] = place;
                candidates.magnitudes[count] = magnitude_bits(values[place]);
                count++;
            }
        }
    }
    return count;
}

static size_t count_above(const int32_t *magnitudes, size_t count, int32_t bound) {
    uint32_t above = 0;
    for (size_t i = 0; i < count; i++) {
        above += magnitudes[i] > bound;
    }
    return above;
}

/* Finds the k-th largest bit by bit, or a lower bound that exactly k reach. */
static int32_t threshold(const int32_t *magnitudes, size_t count, size_t k) {
    int32_t least = 0;
    for (int bit = 30; bit >= 0; bit--) {
        int32_t trial = least | 1 << bit;
        size_t reaching = count_above(magnitudes, count, trial - 1);
        least = reaching >= k ? trial : least;
        if (reaching == k) {
            break;
        }
    }
    return least;
}

void find_largest(const float32 *values, size_t rows, size_t block, size_t k, uint16 *places,
                  Candidates candidates) {
    int32_t guess = rows ? lower_bound(values, block, k) : 0;
    for (size_t row = 0; row < rows; row++, values += block) {
        size_t count = collect(values, block, guess, candidates);
        if (count < k) {
            count = collect(values, block, lower_bound(values, block, k), candidates);
        }
        int32_t least = threshold(candidates.magnitudes, count, k);
        size_t ties = k - count_above(candidates.magnitudes, count, least);
        /* The limit on `chosen` holds even if another thread changes the values. */
        for (size_t i = 0, chosen = 0; i < count && chosen < k; i++) {
            bool is_tie = candidates.magnitudes[i] == least && ties > 0;
            places[row * k + chosen] = candidates.places[i];
            chosen += candidates.magnitudes[i] > least || is_tie;
            ties -= is_tie;
        }
        /* The next row probably has k values above a slightly smaller magnitude. */
        guess = least - (1 << 21);
    }
}
