/* Turns Python's arguments into those of the kernels, and checks their lengths.
 *
 * After an error these functions do nothing and return zeros, so a caller converts all its
 * arguments and then asks `begin_work` once.
 */
#pragma once

#define PY_SSIZE_T_CLEAN
#include <Python.h>

#include "fused.h"

/* The buffers and the memory that one call holds until `end_call`. */
typedef struct {
    struct Resource *resources;
    PyThreadState *thread;
} Call;

/* What an array may be: a set of item sizes, and these options. */
enum { BYTES = 1, NARROW = BFLOAT16 | FLOAT32, WIDE = FLOAT32 | FLOAT64, FLOATS = NARROW | WIDE };
enum { WRITTEN = 16, OPTIONAL = 32 };
#define ANY_LENGTH SIZE_MAX

bool require(bool condition, const char *message);
void *allocate(Call *call, size_t count, size_t itemsize);
bool begin_work(Call *call, size_t values);
PyObject *end_call(Call *call, PyObject *result);

Array array_of(Call *call, PyObject *object, const char *name, int kind, size_t length);
Array *arrays_of(Call *call, PyObject *sequence, const char *name, int kind, size_t length,
                 size_t *count);
double *numbers_of(Call *call, PyObject *sequence, const char *name, size_t count);

Terms terms_of(Call *call, PyObject *tuple, int kind);
Targets targets_of(Call *call, PyObject *tuple, int kind, size_t length);
OuterStep step_of(Call *call, PyObject *tuple, int kind, size_t length);
Scaled scaled_of(PyObject *tuple);
Levels levels_of(Array matrix, Py_ssize_t width, int bits);
Batch batch_of(Call *call, PyObject *tuple, size_t *length, size_t *message_bytes);

/* Functions of the module that have their own files. */
PyObject *py_make_plan(PyObject *module, PyObject *args);
PyObject *py_run_plan(PyObject *module, PyObject *args);
PyObject *py_matching_arrays(PyObject *module, PyObject *args);
