/* Means, outer steps and inner optimizers.
 *
 * The files typed_*.h define them once; float32.c and float64.c compile them for their dtypes. The
 * versions in float32 also serve bfloat16.
 */
#pragma once

#include "arrays.h"

/* The values of a mean. All weights are above 0, and `total` is their sum. */
typedef struct {
    const Array *arrays;
    const double *weights;
    size_t count;
    double total;
} Terms;

/* The arrays that get a result, all of one dtype. */
typedef struct {
    const Array *arrays;
    size_t count;
    bool must_be_finite; /* They keep their values where the result is not. */
    bool is_relative;    /* They get the result minus their values. */
} Targets;

/* The functions of comm/reduction/formulas.py, in the order of its FORMULAS. */
typedef enum { SGD_STEP, HEAVY_BALL_STEP, NESTEROV_STEP, SLOWMO_STEP, FORMULA_COUNT } Formula;

/* There is no step if `anchor` is None. */
typedef struct {
    Formula formula;
    Array anchor;
    Array state;
    double numbers[4];
} OuterStep;

typedef struct {
    double lr, momentum, undamped, weight_decay;
    int is_nesterov, is_first;
} SgdOptions;

typedef struct {
    double weight_decay; /* added to the gradient */
    double shrinkage;    /* the factor of decoupled weight decay */
    double share1, beta2, share2, correction2, eps, step_size;
} AdamOptions;

bool all_finite_f32(const float32 *values, size_t count);
bool all_finite_f64(const float64 *values, size_t count);

void add_term_f32(float32 *mean, const float32 *first, const float32 *other, size_t count,
                  const Terms *terms, size_t index);
void add_term_f64(float64 *mean, const float64 *first, const float64 *other, size_t count,
                  const Terms *terms, size_t index);

bool write_result_f32(const Targets *targets, size_t start, size_t count, float32 *result);
bool write_result_f64(const Targets *targets, size_t start, size_t count, float64 *result);

bool mean_f32(const Terms *terms, const OuterStep *step, const Targets *targets);
bool mean_f64(const Terms *terms, const OuterStep *step, const Targets *targets);

void outer_step_f32(const OuterStep *step, size_t start, size_t count, float32 *mean, bool checks);
void outer_step_f64(const OuterStep *step, size_t start, size_t count, float64 *mean, bool checks);

void sgd_f32(float32 *params, float32 *grad, float32 *buffer, size_t count, SgdOptions options);
void sgd_f64(float64 *params, float64 *grad, float64 *buffer, size_t count, SgdOptions options);

void adam_f32(float32 *params, float32 *grad, float32 *mean, float32 *square, size_t count,
              AdamOptions options);
void adam_f64(float64 *params, float64 *grad, float64 *mean, float64 *square, size_t count,
              AdamOptions options);

bool all_finite_bfloat16(const uint16 *values, size_t count);
void add_bfloat16(uint16 *values, const uint16 *changes, size_t count);
