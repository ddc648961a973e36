/* Python's API of the kernels; _kernels.pyi describes each function.
 *
 * setup.py compiles it for each width of vectors, and defines VECTOR_BITS, SOURCE_DIGEST and
 * INIT_FUNCTION.
 */
#include "arguments.h"
#include "chain.h"

#include <stdatomic.h>
#ifdef __x86_64__
#include <cpuid.h>
#endif

static PyObject *as_bool(bool value) {
    return value ? Py_True : Py_False;
}

static void require_message(Array message, size_t bytes) {
    require(!message.data || message.length >= bytes, "a message is too short");
}

/* Means and optimizers */

static PyObject *py_mean(PyObject *Py_UNUSED(module), PyObject *args) {
    PyObject *given_terms, *given_step, *given_targets;
    if (!PyArg_ParseTuple(args, "OOO", &given_terms, &given_step, &given_targets)) {
        return NULL;
    }
    Call call = {0};
    Terms terms = terms_of(&call, given_terms, FLOATS);
    Array first = terms.count ? terms.arrays[0] : (Array){0};
    int kind = first.itemsize == FLOAT64 ? FLOAT64 : NARROW;
    for (size_t i = 0; i < terms.count; i++) {
        require(terms.arrays[i].itemsize & kind, "all terms or none must be float64");
        require(terms.arrays[i].length == first.length, "all terms must have one length");
    }
    OuterStep step = step_of(&call, given_step, kind, first.length);
    Targets targets = targets_of(&call, given_targets, kind, first.length);
    bool is_finite = begin_work(&call, first.length) &&
                     (kind == FLOAT64 ? mean_f64 : mean_f32)(&terms, &step, &targets);
    return end_call(&call, as_bool(is_finite));
}

static size_t total_length(const Array *arrays, size_t count, size_t itemsize) {
    size_t length = 0;
    for (size_t i = 0; i < count; i++) {
        require(arrays[i].itemsize == itemsize, "all arrays must have one item size");
        length += arrays[i].length;
    }
    return length;
}

static PyObject *py_copy(PyObject *Py_UNUSED(module), PyObject *args) {
    PyObject *given_sources, *given_targets;
    int must_be_finite;
    if (!PyArg_ParseTuple(args, "OOp", &given_sources, &given_targets, &must_be_finite)) {
        return NULL;
    }
    Call call = {0};
    int kind = must_be_finite ? FLOATS : BYTES | FLOATS;
    Chain sources, targets;
    sources.arrays = arrays_of(&call, given_sources, "a source", kind, ANY_LENGTH, &sources.count);
    targets.arrays =
        arrays_of(&call, given_targets, "a target", kind | WRITTEN, ANY_LENGTH, &targets.count);
    size_t itemsize = sources.count ? sources.arrays[0].itemsize : 0;
    size_t length = total_length(sources.arrays, sources.count, itemsize);
    require(length == total_length(targets.arrays, targets.count, itemsize),
            "the sources and the targets must have one length in all");
    bool is_finite = begin_work(&call, length) && copy_chain(sources, targets, must_be_finite);
    return end_call(&call, as_bool(is_finite));
}

static PyObject *py_all_finite(PyObject *Py_UNUSED(module), PyObject *given) {
    Call call = {0};
    Array values = array_of(&call, given, "values", NARROW, ANY_LENGTH);
    bool is_finite = false;
    if (begin_work(&call, values.length)) {
        is_finite = values.itemsize == BFLOAT16
                        ? all_finite_bfloat16((uint16 *)values.data, values.length)
                        : all_finite_f32((float32 *)values.data, values.length);
    }
    return end_call(&call, as_bool(is_finite));
}

static PyObject *py_add_bfloat16(PyObject *Py_UNUSED(module), PyObject *args) {
    PyObject *given_values, *given_changes;
    if (!PyArg_ParseTuple(args, "OO", &given_values, &given_changes)) {
        return NULL;
    }
    Call call = {0};
    Array values = array_of(&call, given_values, "values", BFLOAT16 | WRITTEN, ANY_LENGTH);
    Array changes = array_of(&call, given_changes, "changes", BFLOAT16, values.length);
    if (begin_work(&call, values.length)) {
        add_bfloat16((uint16 *)values.data, (uint16 *)changes.data, values.length);
    }
    return end_call(&call, Py_None);
}

/* An array with the dtype and the length of the parameters. */
static void *like(Call *call, PyObject *object, const char *name, Array params, int options) {
    return array_of(call, object, name, params.itemsize | WRITTEN | options, params.length).data;
}

static PyObject *py_sgd(PyObject *Py_UNUSED(module), PyObject *args) {
    PyObject *given_params, *given_grad, *given_buffer;
    SgdOptions options;
    if (!PyArg_ParseTuple(args, "OOOddddpp", &given_params, &given_grad, &given_buffer, &options.lr,
                          &options.momentum, &options.undamped, &options.weight_decay,
                          &options.is_nesterov, &options.is_first)) {
        return NULL;
    }
    Call call = {0};
    Array params = array_of(&call, given_params, "params", WIDE | WRITTEN, ANY_LENGTH);
    void *grad = like(&call, given_grad, "grad", params, 0);
    void *buffer = like(&call, given_buffer, "buffer", params, OPTIONAL);
    if (begin_work(&call, params.length)) {
        if (params.itemsize == FLOAT64) {
            sgd_f64((float64 *)params.data, grad, buffer, params.length, options);
        } else {
            sgd_f32((float32 *)params.data, grad, buffer, params.length, options);
        }
    }
    return end_call(&call, Py_None);
}

static PyObject *py_adam(PyObject *Py_UNUSED(module), PyObject *args) {
    PyObject *given_params, *given_grad, *given_mean, *given_square;
    AdamOptions options;
    if (!PyArg_ParseTuple(args, "OOOOdddddddd", &given_params, &given_grad, &given_mean,
                          &given_square, &options.weight_decay, &options.shrinkage, &options.share1,
                          &options.beta2, &options.share2, &options.correction2, &options.eps,
                          &options.step_size)) {
        return NULL;
    }
    Call call = {0};
    Array params = array_of(&call, given_params, "params", WIDE | WRITTEN, ANY_LENGTH);
    void *grad = like(&call, given_grad, "grad", params, 0);
    void *mean = like(&call, given_mean, "mean", params, 0);
    void *square = like(&call, given_square, "square", params, 0);
    if (begin_work(&call, params.length)) {
        if (params.itemsize == FLOAT64) {
            adam_f64((float64 *)params.data, grad, mean, square, params.length, options);
        } else {
            adam_f32((float32 *)params.data, grad, mean, square, params.length, options);
        }
    }
    return end_call(&call, Py_None);
}

/* Codecs */

static PyObject *py_encode_scaled(PyObject *Py_UNUSED(module), PyObject *args) {
    PyObject *given_codec, *given_values, *given_scales, *given_codes;
    if (!PyArg_ParseTuple(args, "OOOO", &given_codec, &given_values, &given_scales, &given_codes)) {
        return NULL;
    }
    Call call = {0};
    Scaled codec = scaled_of(given_codec);
    Array values = array_of(&call, given_values, "values", FLOAT32, ANY_LENGTH);
    size_t count = values.length;
    size_t scale_count = scale_bytes(codec, count) / FLOAT32;
    Array scales = array_of(&call, given_scales, "scales", FLOAT32 | WRITTEN, scale_count);
    Array codes = array_of(&call, given_codes, "codes", BYTES | WRITTEN, code_bytes(codec, count));
    bool is_certain =
        begin_work(&call, count) &&
        encode_scaled(codec, (float32 *)values.data, count, (float32 *)scales.data, codes.data);
    return end_call(&call, as_bool(is_certain));
}

static PyObject *py_decode_scaled(PyObject *Py_UNUSED(module), PyObject *args) {
    PyObject *given_codec, *given_scales, *given_codes, *given_values;
    if (!PyArg_ParseTuple(args, "OOOO", &given_codec, &given_scales, &given_codes, &given_values)) {
        return NULL;
    }
    Call call = {0};
    Scaled codec = scaled_of(given_codec);
    Array values = array_of(&call, given_values, "values", FLOAT32 | WRITTEN, ANY_LENGTH);
    size_t count = values.length;
    size_t scale_count = scale_bytes(codec, count) / FLOAT32;
    Array scales = array_of(&call, given_scales, "scales", FLOAT32, scale_count);
    Array codes = array_of(&call, given_codes, "codes", BYTES, code_bytes(codec, count));
    if (begin_work(&call, count)) {
        decode_scaled(codec, (float32 *)scales.data, codes.data, 0, count, (float32 *)values.data);
    }
    return end_call(&call, Py_None);
}

static PyObject *py_encode_float16(PyObject *Py_UNUSED(module), PyObject *args) {
    PyObject *given_values, *given_message;
    if (!PyArg_ParseTuple(args, "OO", &given_values, &given_message)) {
        return NULL;
    }
    Call call = {0};
    Array values = array_of(&call, given_values, "values", FLOAT32, ANY_LENGTH);
    Array message = array_of(&call, given_message, "message", BYTES | WRITTEN, 2 * values.length);
    if (begin_work(&call, values.length)) {
        encode_float16((float32 *)values.data, (uint16 *)message.data, values.length);
    }
    return end_call(&call, Py_None);
}

static PyObject *py_decode_float16(PyObject *Py_UNUSED(module), PyObject *args) {
    PyObject *given_message, *given_values;
    if (!PyArg_ParseTuple(args, "OO", &given_message, &given_values)) {
        return NULL;
    }
    Call call = {0};
    Array values = array_of(&call, given_values, "values", FLOAT32 | WRITTEN, ANY_LENGTH);
    Array message = array_of(&call, given_message, "message", BYTES, 2 * values.length);
    if (begin_work(&call, values.length)) {
        decode_float16((uint16 *)message.data, (float32 *)values.data, values.length);
    }
    return end_call(&call, Py_None);
}

static PyObject *py_largest(PyObject *Py_UNUSED(module), PyObject *args) {
    PyObject *given_values, *given_places;
    Py_ssize_t block, k;
    if (!PyArg_ParseTuple(args, "OnnO", &given_values, &block, &k, &given_places) ||
        !require(1 <= k && k <= block && block <= 65536, "need 1 <= k <= block <= 65536")) {
        return NULL;
    }
    Call call = {0};
    Array values = array_of(&call, given_values, "values", FLOAT32, ANY_LENGTH);
    require(values.length % block == 0, "values must be whole blocks");
    size_t rows = values.length / block;
    Array places = array_of(&call, given_places, "places", sizeof(uint16) | WRITTEN, rows * k);
    Candidates candidates = {
        .magnitudes = allocate(&call, block, sizeof(int32_t)),
        .places = allocate(&call, block, sizeof(uint16_t)),
    };
    if (begin_work(&call, values.length)) {
        find_largest((float32 *)values.data, rows, block, k, (uint16 *)places.data, candidates);
    }
    return end_call(&call, Py_None);
}

static PyObject *py_encode_levels(PyObject *Py_UNUSED(module), PyObject *args) {
    PyObject *given_matrix, *given_record;
    Py_ssize_t width;
    int bits;
    if (!PyArg_ParseTuple(args, "OniO", &given_matrix, &width, &bits, &given_record)) {
        return NULL;
    }
    Call call = {0};
    Array matrix = array_of(&call, given_matrix, "matrix", FLOAT32, ANY_LENGTH);
    Levels codec = levels_of(matrix, width, bits);
    Array record = array_of(&call, given_record, "record", BYTES | WRITTEN, ANY_LENGTH);
    require_message(record, record_bytes(codec));
    LevelsScratch scratch = {
        .row_sizes = allocate(&call, codec.height, sizeof(float)),
        .column_sums = allocate(&call, codec.width, sizeof(double)),
        .column_sizes = allocate(&call, codec.width, sizeof(float)),
        .column_inverses = allocate(&call, codec.width, sizeof(float)),
        .column_keys = allocate(&call, codec.width, sizeof(uint32_t)),
        .codes = allocate(&call, codec.width + 4, sizeof(uint32_t)),
    };
    if (begin_work(&call, matrix.length)) {
        encode_levels(codec, (float32 *)matrix.data, record.data, scratch);
    }
    return end_call(&call, Py_None);
}

static PyObject *py_decode_levels(PyObject *Py_UNUSED(module), PyObject *args) {
    PyObject *given_records, *given_shares, *given_matrix;
    Py_ssize_t width;
    int bits;
    if (!PyArg_ParseTuple(args, "OOniO", &given_records, &given_shares, &width, &bits,
                          &given_matrix)) {
        return NULL;
    }
    Call call = {0};
    Array matrix = array_of(&call, given_matrix, "matrix", FLOAT32 | WRITTEN, ANY_LENGTH);
    Levels codec = levels_of(matrix, width, bits);
    size_t count;
    Array *records = arrays_of(&call, given_records, "a record", BYTES, ANY_LENGTH, &count);
    require(count > 0, "a sum needs a record");
    for (size_t i = 0; i < count; i++) {
        require_message(records[i], record_bytes(codec));
    }
    double *shares = numbers_of(&call, given_shares, "shares", count);
    float *column_sizes = allocate(&call, count * codec.width, sizeof(float));
    uint32_t *widened = allocate(&call, widened_length(codec), sizeof(uint32_t));
    if (begin_work(&call, matrix.length)) {
        decode_levels(codec, records, shares, count, (float32 *)matrix.data, column_sizes, widened);
    }
    return end_call(&call, Py_None);
}

/* The passes of a compressed mean */

static PyObject *py_send(PyObject *Py_UNUSED(module), PyObject *args) {
    PyObject *given_batch, *given_values, *given_unsent, *given_message, *given_flags;
    if (!PyArg_ParseTuple(args, "OOOOO", &given_batch, &given_values, &given_unsent, &given_message,
                          &given_flags)) {
        return NULL;
    }
    Call call = {0};
    size_t length, message_bytes;
    Batch batch = batch_of(&call, given_batch, &length, &message_bytes);
    Array values = array_of(&call, given_values, "values", NARROW, length);
    Array unsent = array_of(&call, given_unsent, "unsent", FLOAT32 | OPTIONAL, length);
    require(batch.base.data || !unsent.data, "unsent values need a base");
    Array message = array_of(&call, given_message, "message", BYTES | WRITTEN, ANY_LENGTH);
    require_message(message, message_bytes);
    Array flags = array_of(&call, given_flags, "is_certain", BYTES | WRITTEN, batch.tile_count);
    size_t scratch_length = smaller(send_scratch_length(batch.codec), length);
    float *scratch = allocate(&call, scratch_length, sizeof(float));
    if (begin_work(&call, length)) {
        for (size_t i = 0; i < batch.tile_count; i++) {
            flags.data[i] =
                send_tile(&batch, batch.tiles[i], values, unsent, message.data, scratch);
        }
    }
    return end_call(&call, Py_None);
}

static PyObject *py_combine(PyObject *Py_UNUSED(module), PyObject *args) {
    PyObject *given_batch, *given_terms, *given_own, *given_step, *given_targets;
    Py_ssize_t home;
    int is_direct, checks;
    if (!PyArg_ParseTuple(args, "OOnOOppO", &given_batch, &given_terms, &home, &given_own,
                          &given_step, &is_direct, &checks, &given_targets)) {
        return NULL;
    }
    Call call = {0};
    size_t length, message_bytes;
    Batch batch = batch_of(&call, given_batch, &length, &message_bytes);
    Received received = {.home = home};
    received.terms = terms_of(&call, given_terms, BYTES | OPTIONAL);
    received.own = array_of(&call, given_own, "own", NARROW | OPTIONAL, length);
    require(!received.own.data || received.home < received.terms.count, "home must be a host");
    for (size_t host = 0; host < received.terms.count; host++) {
        Array message = received.terms.arrays[host];
        bool may_be_exact = host == received.home && received.own.data && !is_direct;
        require(message.data || may_be_exact, "a message is missing");
        require_message(message, message_bytes);
    }
    OuterStep step = step_of(&call, given_step, NARROW, length);
    Targets targets = targets_of(&call, given_targets, NARROW, length);
    bool is_finite =
        begin_work(&call, length) && combine(&batch, &received, &step, is_direct, checks, &targets);
    return end_call(&call, as_bool(is_finite));
}

static PyObject *py_apply(PyObject *Py_UNUSED(module), PyObject *args) {
    PyObject *given_batch, *given_sent, *given_values, *given_unsent, *given_result, *given_targets;
    if (!PyArg_ParseTuple(args, "OOOOOO", &given_batch, &given_sent, &given_values, &given_unsent,
                          &given_result, &given_targets)) {
        return NULL;
    }
    Call call = {0};
    size_t length, message_bytes;
    Batch batch = batch_of(&call, given_batch, &length, &message_bytes);
    Array unsent = array_of(&call, given_unsent, "unsent", FLOAT32 | WRITTEN | OPTIONAL, length);
    int if_unsent = unsent.data ? 0 : OPTIONAL;
    Array sent = array_of(&call, given_sent, "sent", BYTES | if_unsent, ANY_LENGTH);
    Array values = array_of(&call, given_values, "values", NARROW | if_unsent, length);
    Array result = array_of(&call, given_result, "result", BYTES | OPTIONAL, ANY_LENGTH);
    require_message(sent, message_bytes);
    require_message(result, message_bytes);
    Targets targets = result.data ? targets_of(&call, given_targets, NARROW, length) : (Targets){0};
    bool is_finite =
        begin_work(&call, length) && apply(&batch, sent, values, unsent, result, &targets);
    return end_call(&call, as_bool(is_finite));
}

/* Counters in shared memory */

static _Atomic int64_t *counter_of(Array word) {
    require((uintptr_t)word.data % sizeof(int64_t) == 0, "a counter must be aligned");
    return (_Atomic int64_t *)word.data;
}

static PyObject *py_publish(PyObject *Py_UNUSED(module), PyObject *args) {
    PyObject *given;
    long long value;
    if (!PyArg_ParseTuple(args, "OL", &given, &value)) {
        return NULL;
    }
    Call call = {0};
    _Atomic int64_t *counter =
        counter_of(array_of(&call, given, "a counter", sizeof(int64_t) | WRITTEN, 1));
    if (!PyErr_Occurred()) {
        /* Publishes all that this thread has written, and ends its reads of the others' data. */
        atomic_store_explicit(counter, value, memory_order_release);
    }
    return end_call(&call, Py_None);
}

static PyObject *py_all_reached(PyObject *Py_UNUSED(module), PyObject *args) {
    PyObject *given;
    long long value;
    if (!PyArg_ParseTuple(args, "O!L", &PyTuple_Type, &given, &value)) {
        return NULL;
    }
    Call call = {0};
    bool has_reached = true;
    for (Py_ssize_t i = 0; has_reached && i < PyTuple_GET_SIZE(given); i++) {
        PyObject *item = PyTuple_GET_ITEM(given, i);
        _Atomic int64_t *counter =
            counter_of(array_of(&call, item, "a counter", sizeof(int64_t), 1));
        /* Makes visible what the counter's owner has written before it published this value. */
        has_reached =
            !PyErr_Occurred() && atomic_load_explicit(counter, memory_order_acquire) >= value;
    }
    return end_call(&call, as_bool(has_reached));
}

/* The module */

#ifdef __x86_64__
static bool has_all(unsigned found, unsigned wanted) {
    return (found & wanted) == wanted;
}

/* Asks the processor itself, since __builtin_cpu_supports finds nothing if zig has linked it. */
static long widest_vectors(void) {
    /* The registers that the operating system must save. */
    enum { AVX_STATE = 0x06, AVX512_STATE = 0xE6 };
    unsigned eax, ebx, ecx, edx;
    if (!__get_cpuid(1, &eax, &ebx, &ecx, &edx) || !has_all(ecx, bit_OSXSAVE | bit_AVX) ||
        !__get_cpuid_count(7, 0, &eax, &ebx, &ecx, &edx)) {
        return 128;
    }
    unsigned saved;
    __asm__ volatile("xgetbv" : "=a"(saved), "=d"(edx) : "c"(0));
    if (!has_all(ebx, bit_AVX2) || !has_all(saved, AVX_STATE)) {
        return 128;
    }
    bool has_avx512 = has_all(ebx, bit_AVX512F | bit_AVX512BW | bit_AVX512DQ | bit_AVX512VL);
    return has_avx512 && has_all(saved, AVX512_STATE) ? 512 : 256;
}
#else
static long widest_vectors(void) {
    return 128;
}
#endif

static PyObject *py_vector_bits(PyObject *Py_UNUSED(module), PyObject *Py_UNUSED(args)) {
    return PyLong_FromLong(widest_vectors());
}

static PyMethodDef methods[] = {
    {"mean", py_mean, METH_VARARGS, NULL},
    {"copy", py_copy, METH_VARARGS, NULL},
    {"all_finite", py_all_finite, METH_O, NULL},
    {"add_bfloat16", py_add_bfloat16, METH_VARARGS, NULL},
    {"sgd", py_sgd, METH_VARARGS, NULL},
    {"adam", py_adam, METH_VARARGS, NULL},
    {"encode_scaled", py_encode_scaled, METH_VARARGS, NULL},
    {"decode_scaled", py_decode_scaled, METH_VARARGS, NULL},
    {"encode_float16", py_encode_float16, METH_VARARGS, NULL},
    {"decode_float16", py_decode_float16, METH_VARARGS, NULL},
    {"largest", py_largest, METH_VARARGS, NULL},
    {"encode_levels", py_encode_levels, METH_VARARGS, NULL},
    {"decode_levels", py_decode_levels, METH_VARARGS, NULL},
    {"send", py_send, METH_VARARGS, NULL},
    {"combine", py_combine, METH_VARARGS, NULL},
    {"apply", py_apply, METH_VARARGS, NULL},
    {"make_plan", py_make_plan, METH_VARARGS, NULL},
    {"run_plan", py_run_plan, METH_VARARGS, NULL},
    {"matching_arrays", py_matching_arrays, METH_VARARGS, NULL},
    {"publish", py_publish, METH_VARARGS, NULL},
    {"all_reached", py_all_reached, METH_VARARGS, NULL},
    {"vector_bits", py_vector_bits, METH_NOARGS, NULL},
    {0},
};

static int add_constants(PyObject *module) {
    if (PyModule_AddStringConstant(module, "SOURCE_DIGEST", SOURCE_DIGEST) < 0) {
        return -1;
    }
    return PyModule_AddIntConstant(module, "VECTOR_BITS", VECTOR_BITS);
}

static PyModuleDef_Slot slots[] = {
    {Py_mod_exec, add_constants},
#ifdef Py_mod_gil
    {Py_mod_gil, Py_MOD_GIL_NOT_USED},
#endif
    {0},
};

static PyModuleDef definition = {
    .m_base = PyModuleDef_HEAD_INIT,
    .m_name = "kernels",
    .m_methods = methods,
    .m_slots = slots,
};

PyMODINIT_FUNC INIT_FUNCTION(void) {
    return PyModuleDef_Init(&definition);
}
