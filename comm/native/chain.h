/* Separate arrays that stand for one buffer, as in comm/chain.py. */
#pragma once

#include "arithmetic.h"

typedef struct {
    const Array *arrays;
    size_t count;
} Chain;

bool copy_chain(Chain sources, Chain targets, bool must_be_finite);
