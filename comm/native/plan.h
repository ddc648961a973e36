/* A mean on one host as a single call; comm/reduction/plan.py describes it, and has it in numpy. */
#pragma once

#include "arithmetic.h"

/* The values of Route in plan.py. */
typedef enum { SMALL, SHARED, STAGED } Route;

/* Where a rank's page has these fields, in bytes; see Board.fields. */
typedef struct {
    size_t arrivals, headers[2], number, found, name, name_end;
} PageFields;

/* What stays the same in all runs. Lengths and positions count elements. */
typedef struct {
    Route route;
    size_t size;
    size_t rank;
    const Array *pages;
    PageFields fields;
    const Array *blocks[2]; /* of all ranks, for even and odd collectives */
    size_t itemsize;
    size_t array_count;
    const size_t *starts; /* of each array, and the end of the last */
    size_t windows;
    size_t chunk_length; /* the longest */
} Plan;

typedef struct Run Run;

/* What a run leaves to its caller. They return false after an error, which ends the run. */
typedef struct {
    /* Waits for the headers, compares them, and sets the run's weights and their total. */
    bool (*enter)(Run *run);
    /* Waits for a later barrier. */
    bool (*wait)(Run *run);
} Callbacks;

struct Run {
    const Plan *plan;
    const Array *arrays; /* this rank's; with SHARED, the buffers of all ranks */
    Array header;
    Array name;
    int64_t number;
    bool needs_enter; /* even if all headers are equal */
    double poll_s;
    Callbacks callbacks;
    OuterStep step; /* for this rank's shard */
    bool must_be_finite;
    const double *weights; /* NULL if they are equal */
    double total;
    /* Memory with an entry for each rank. */
    Array *parts;
    Array *terms;
    double *term_weights;
    /* Results. */
    bool is_finite;
    double waited_s;
};

size_t shard_length(const Plan *plan);
bool run_plan(Run *run);
