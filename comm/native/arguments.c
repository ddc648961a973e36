#include "arguments.h"

/* Releasing the interpreter lock for less work would only make threads take turns more often. */
enum { LEAST_UNLOCKED_VALUES = 8192 };

struct Resource {
    struct Resource *next;
    Py_buffer view;
};

/* Raises ValueError unless the condition holds; returns whether there is no error so far. */
bool require(bool condition, const char *message) {
    if (!condition && !PyErr_Occurred()) {
        PyErr_SetString(PyExc_ValueError, message);
    }
    return !PyErr_Occurred();
}

static struct Resource *add_resource(Call *call, size_t extra_bytes) {
    struct Resource *resource = PyMem_Malloc(sizeof *resource + extra_bytes);
    if (!resource) {
        PyErr_NoMemory();
        return NULL;
    }
    resource->view.obj = NULL;
    resource->next = call->resources;
    call->resources = resource;
    return resource;
}

/* Memory at the start of a cache line. */
void *allocate(Call *call, size_t count, size_t itemsize) {
    if (!require(count <= PY_SSIZE_T_MAX / 2 / itemsize, "a length is too large")) {
        return NULL;
    }
    struct Resource *resource = add_resource(call, count * itemsize + CACHE_LINE);
    if (!resource) {
        return NULL;
    }
    char *memory = (char *)(resource + 1);
    return memory + -(uintptr_t)memory % CACHE_LINE;
}

/* Whether all arguments were valid. If so, Python's API must not be used until `end_call`. */
bool begin_work(Call *call, size_t values) {
    if (PyErr_Occurred()) {
        return false;
    }
    if (values >= LEAST_UNLOCKED_VALUES) {
        call->thread = PyEval_SaveThread();
    }
    return true;
}

/* Returns a new reference to `result`, or NULL after an error. */
PyObject *end_call(Call *call, PyObject *result) {
    if (call->thread) {
        PyEval_RestoreThread(call->thread);
    }
    while (call->resources) {
        struct Resource *resource = call->resources;
        call->resources = resource->next;
        PyBuffer_Release(&resource->view);
        PyMem_Free(resource);
    }
    return PyErr_Occurred() ? NULL : Py_NewRef(result);
}

Array array_of(Call *call, PyObject *object, const char *name, int kind, size_t length) {
    if (PyErr_Occurred() || (kind & OPTIONAL && object == Py_None)) {
        return (Array){0};
    }
    struct Resource *resource = add_resource(call, 0);
    /* numpy has no format for bfloat16, so none is requested. */
    int flags = kind & WRITTEN ? PyBUF_CONTIG : PyBUF_CONTIG_RO;
    if (!resource || PyObject_GetBuffer(object, &resource->view, flags) < 0) {
        return (Array){0};
    }
    size_t itemsize = resource->view.itemsize;
    if (itemsize & (itemsize - 1) || !(itemsize & kind & (BYTES | FLOATS))) {
        PyErr_Format(PyExc_TypeError, "%s cannot have items of %zu bytes", name, itemsize);
        return (Array){0};
    }
    Array array = {resource->view.buf, resource->view.len / itemsize, itemsize};
    if (length != ANY_LENGTH && array.length != length) {
        PyErr_Format(PyExc_ValueError, "%s must have length %zu, got %zu", name, length,
                     array.length);
        return (Array){0};
    }
    return array;
}

Array *arrays_of(Call *call, PyObject *sequence, const char *name, int kind, size_t length,
                 size_t *count) {
    *count = 0;
    PyObject *items = PyErr_Occurred() ? NULL : PySequence_Tuple(sequence);
    if (!items) {
        return NULL;
    }
    size_t size = PyTuple_GET_SIZE(items);
    Array *arrays = allocate(call, size, sizeof *arrays);
    for (size_t i = 0; arrays && i < size; i++) {
        arrays[i] = array_of(call, PyTuple_GET_ITEM(items, i), name, kind, length);
    }
    Py_DECREF(items);
    *count = PyErr_Occurred() ? 0 : size;
    return arrays;
}

double *numbers_of(Call *call, PyObject *sequence, const char *name, size_t count) {
    PyObject *items = PyErr_Occurred() ? NULL : PySequence_Tuple(sequence);
    if (!items) {
        return NULL;
    }
    if ((size_t)PyTuple_GET_SIZE(items) != count) {
        PyErr_Format(PyExc_ValueError, "there must be %zu %s, got %zd", count, name,
                     PyTuple_GET_SIZE(items));
    }
    double *numbers = allocate(call, count, sizeof *numbers);
    for (size_t i = 0; i < count && !PyErr_Occurred(); i++) {
        numbers[i] = PyFloat_AsDouble(PyTuple_GET_ITEM(items, i));
    }
    Py_DECREF(items);
    return numbers;
}

static bool is_tuple(PyObject *object) {
    return require(PyTuple_Check(object), "a group of arguments must be a tuple");
}

/* From (arrays, weights, total); the arrays may have any lengths. */
Terms terms_of(Call *call, PyObject *tuple, int kind) {
    Terms terms = {0};
    PyObject *arrays, *weights;
    if (is_tuple(tuple) && PyArg_ParseTuple(tuple, "OOd", &arrays, &weights, &terms.total)) {
        terms.arrays = arrays_of(call, arrays, "a term", kind, ANY_LENGTH, &terms.count);
        terms.weights = numbers_of(call, weights, "weights", terms.count);
    }
    return require(terms.count > 0, "a mean needs a term") ? terms : (Terms){0};
}

/* From (arrays, must_be_finite, is_relative). */
Targets targets_of(Call *call, PyObject *tuple, int kind, size_t length) {
    Targets targets = {0};
    PyObject *arrays;
    int must_be_finite, is_relative;
    if (is_tuple(tuple) && PyArg_ParseTuple(tuple, "Opp", &arrays, &must_be_finite, &is_relative)) {
        targets.arrays =
            arrays_of(call, arrays, "a target", kind | WRITTEN, length, &targets.count);
        targets.must_be_finite = must_be_finite;
        targets.is_relative = is_relative;
    }
    return require(targets.count > 0, "a result needs a target") ? targets : (Targets){0};
}

/* From None or (formula, anchor, state, numbers); `kind` is NARROW or FLOAT64. */
OuterStep step_of(Call *call, PyObject *tuple, int kind, size_t length) {
    static const size_t NUMBER_COUNTS[FORMULA_COUNT] = {1, 3, 3, 4};
    OuterStep step = {0};
    PyObject *anchor, *state, *given;
    int formula;
    if (tuple == Py_None || !is_tuple(tuple) ||
        !PyArg_ParseTuple(tuple, "iOOO", &formula, &anchor, &state, &given) ||
        !require(0 <= formula && formula < FORMULA_COUNT, "the formula is unknown")) {
        return step;
    }
    step.formula = formula;
    step.anchor = array_of(call, anchor, "anchor", kind | WRITTEN, length);
    if (formula != SGD_STEP) {
        step.state = array_of(call, state, "state", (kind & WIDE) | WRITTEN, length);
    }
    double *numbers = numbers_of(call, given, "numbers", NUMBER_COUNTS[formula]);
    if (!PyErr_Occurred()) {
        memcpy(step.numbers, numbers, NUMBER_COUNTS[formula] * sizeof *numbers);
    }
    return step;
}

/* From (format, block). After an error the result is still a codec, to compute lengths with. */
Scaled scaled_of(PyObject *tuple) {
    int format;
    Py_ssize_t block;
    if (is_tuple(tuple) && PyArg_ParseTuple(tuple, "in", &format, &block) &&
        require(INT8 <= format && format <= SIGN, "the codec is unknown") &&
        require(block > 0 && block % 8 == 0, "block must be a positive multiple of 8")) {
        return (Scaled){format, block};
    }
    return (Scaled){INT8, 8};
}

Levels levels_of(Array matrix, Py_ssize_t width, int bits) {
    if (require(bits == 2 || bits == 4, "bits must be 2 or 4") &&
        require(0 < width && width <= INT32_MAX, "a matrix must have from 1 to 2^31 - 1 columns") &&
        require(matrix.length && matrix.length % width == 0, "a matrix must have whole rows")) {
        return (Levels){matrix.length / width, width, bits};
    }
    return (Levels){0};
}

/* From (codec, tiles, length, base, rounds_decoded); also finds how long messages must be. */
Batch batch_of(Call *call, PyObject *tuple, size_t *length, size_t *message_bytes) {
    PyObject *codec, *table, *base;
    Py_ssize_t elements;
    int rounds_decoded;
    *length = 0;
    *message_bytes = 0;
    if (!is_tuple(tuple) ||
        !PyArg_ParseTuple(tuple, "OOnOp", &codec, &table, &elements, &base, &rounds_decoded) ||
        !require(0 <= elements && elements < PY_SSIZE_T_MAX / 8, "a batch has no such length")) {
        return (Batch){.codec = {INT8, 8}};
    }
    *length = elements;
    Batch batch = {.codec = scaled_of(codec)};
    batch.decoded_itemsize = rounds_decoded ? BFLOAT16 : FLOAT32;
    batch.base = array_of(call, base, "base", NARROW | WRITTEN | OPTIONAL, elements);
    Array numbers = array_of(call, table, "tiles", sizeof(int64_t), ANY_LENGTH);
    size_t count = numbers.length * sizeof(int64_t) / sizeof(Tile);
    Tile *tiles = allocate(call, count, sizeof *tiles);
    for (size_t i = 0; tiles && i < count; i++) {
        Tile *tile = memcpy(tiles + i, numbers.data + i * sizeof *tile, sizeof *tile);
        bool fits = 0 <= tile->start && tile->start <= tile->stop && tile->stop <= elements;
        if (!require(fits && tile->scales >= 0 && tile->codes >= 0, "a tile is out of range")) {
            return batch;
        }
        size_t scales_end = tile->scales + scale_bytes(batch.codec, tile->stop - tile->start);
        size_t codes_end = tile->codes + code_bytes(batch.codec, tile->stop - tile->start);
        size_t end = scales_end > codes_end ? scales_end : codes_end;
        *message_bytes = end > *message_bytes ? end : *message_bytes;
    }
    batch.tiles = tiles;
    batch.tile_count = count;
    return batch;
}
