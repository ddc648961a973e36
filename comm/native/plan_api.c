/* Python's API of plan.c; _kernels.pyi describes it. */
#include "arguments.h"
#include "plan.h"

static const char CAPSULE[] = "localsgd.plan";
/* Products of two such numbers do not overflow. */
enum { MOST_PIECES = INT32_MAX };

/* A plan, and the buffers and the memory to which it points. */
typedef struct {
    Plan plan;
    Call resources;
} OwnedPlan;

static void free_plan(OwnedPlan *owned) {
    Py_XDECREF(end_call(&owned->resources, Py_None));
    PyMem_Free(owned);
}

static void free_capsule(PyObject *capsule) {
    free_plan(PyCapsule_GetPointer(capsule, CAPSULE));
}

static size_t *starts_of(Call *call, PyObject *sizes) {
    size_t count = PyTuple_GET_SIZE(sizes);
    size_t *starts = allocate(call, count + 1, sizeof *starts);
    for (size_t i = 0; i <= count && !PyErr_Occurred(); i++) {
        size_t size = i ? PyLong_AsSize_t(PyTuple_GET_ITEM(sizes, i - 1)) : 0;
        starts[i] = i ? starts[i - 1] + size : 0;
        require((size | starts[i]) < PY_SSIZE_T_MAX / FLOAT64, "a length is too large");
    }
    return starts;
}

static bool has_room(Array memory, size_t offset, size_t bytes) {
    return offset <= memory.length && bytes <= memory.length - offset;
}

static void check_pages(const Plan *plan) {
    const PageFields *fields = &plan->fields;
    for (size_t rank = 0; rank < plan->size; rank++) {
        Array page = plan->pages[rank];
        bool has_words = has_room(page, fields->arrivals, 8) && has_room(page, fields->number, 8) &&
                         has_room(page, fields->found, 8) && has_room(page, fields->name, 8);
        bool has_name = fields->name + 8 <= fields->name_end && fields->name_end <= page.length;
        require(has_words && has_name, "a page is too short");
        require(((uintptr_t)page.data + fields->arrivals) % 8 == 0, "a counter must be aligned");
    }
}

/* Also sets the length of a chunk. */
static void check_blocks(Plan *plan) {
    size_t length = plan->starts[plan->array_count];
    plan->chunk_length = divide_up(divide_up(length, plan->size), plan->windows);
    if (plan->route == STAGED) {
        length = smaller(plan->windows, 2) * plan->size * plan->chunk_length;
    }
    for (size_t rank = 0; plan->route != SHARED && rank < plan->size; rank++) {
        size_t bytes = smaller(plan->blocks[0][rank].length, plan->blocks[1][rank].length);
        require(length <= bytes / plan->itemsize, "a block is too short");
    }
}

PyObject *py_make_plan(PyObject *Py_UNUSED(module), PyObject *args) {
    PyObject *pages, *blocks[2], *sizes;
    Py_ssize_t rank, itemsize, windows, fields[7];
    int route;
    if (!PyArg_ParseTuple(args, "inO(nnnnnnn)(OO)nO!n", &route, &rank, &pages, fields, fields + 1,
                          fields + 2, fields + 3, fields + 4, fields + 5, fields + 6, blocks,
                          blocks + 1, &itemsize, &PyTuple_Type, &sizes, &windows) ||
        !require(SMALL <= route && route <= STAGED, "the route is unknown") ||
        !require(itemsize == BFLOAT16 || itemsize == FLOAT32 || itemsize == FLOAT64,
                 "the item size must be 2, 4 or 8") ||
        !require(0 < windows && windows < MOST_PIECES, "a plan needs a window")) {
        return NULL;
    }
    OwnedPlan *owned = PyMem_Calloc(1, sizeof *owned);
    if (!owned) {
        return PyErr_NoMemory();
    }
    Call *call = &owned->resources;
    Plan *plan = &owned->plan;
    *plan = (Plan){.route = route, .rank = rank, .itemsize = itemsize, .windows = windows};
    plan->fields =
        (PageFields){fields[0], {fields[1], fields[2]}, fields[3], fields[4], fields[5], fields[6]};
    plan->pages = arrays_of(call, pages, "a page", BYTES | WRITTEN, ANY_LENGTH, &plan->size);
    require(plan->rank < plan->size && plan->size < MOST_PIECES, "the rank must have a page");
    for (int parity = 0; parity < 2; parity++) {
        size_t count;
        plan->blocks[parity] =
            arrays_of(call, blocks[parity], "a block", BYTES | WRITTEN, ANY_LENGTH, &count);
        require(count == plan->size, "each rank must have a block");
    }
    plan->array_count = PyTuple_GET_SIZE(sizes);
    plan->starts = starts_of(call, sizes);
    if (!PyErr_Occurred()) {
        check_pages(plan);
        check_blocks(plan);
    }
    PyObject *capsule = PyErr_Occurred() ? NULL : PyCapsule_New(owned, CAPSULE, free_capsule);
    if (!capsule) {
        free_plan(owned);
    }
    return capsule;
}

/* A run whose callbacks are Python's; it has released the interpreter lock. */
typedef struct {
    Run run;
    Call call;
    PyObject *enter;
    PyObject *wait;
} PythonRun;

static bool end_callback(PythonRun *run, PyObject *result) {
    Py_XDECREF(result);
    bool has_succeeded = !PyErr_Occurred();
    run->call.thread = PyEval_SaveThread();
    return has_succeeded;
}

static bool call_wait(Run *base) {
    PythonRun *run = (PythonRun *)base;
    PyEval_RestoreThread(run->call.thread);
    return end_callback(run, PyObject_CallNoArgs(run->wait));
}

static bool call_enter(Run *base) {
    PythonRun *run = (PythonRun *)base;
    PyEval_RestoreThread(run->call.thread);
    PyObject *result = PyObject_CallNoArgs(run->enter);
    PyObject *given;
    if (result && require(PyTuple_Check(result), "enter must return a tuple") &&
        PyArg_ParseTuple(result, "Od", &given, &base->total)) {
        base->weights = numbers_of(&run->call, given, "weights", base->plan->size);
        bool has_weight = false;
        for (size_t rank = 0; !PyErr_Occurred() && rank < base->plan->size; rank++) {
            has_weight |= base->weights[rank] > 0;
        }
        require(has_weight, "a mean needs a term");
    }
    return end_callback(run, result);
}

static const Array *values_of(Call *call, const Plan *plan, PyObject *sequence) {
    size_t count;
    Array *arrays =
        arrays_of(call, sequence, "an array", plan->itemsize | WRITTEN, ANY_LENGTH, &count);
    bool is_shared = plan->route == SHARED;
    require(count == (is_shared ? plan->size : plan->array_count), "the plan has other arrays");
    for (size_t i = 0; i < count && !PyErr_Occurred(); i++) {
        size_t length =
            is_shared ? plan->starts[plan->array_count] : plan->starts[i + 1] - plan->starts[i];
        require(arrays[i].length == length, "the plan has arrays of other lengths");
    }
    return arrays;
}

PyObject *py_run_plan(PyObject *Py_UNUSED(module), PyObject *args) {
    PyObject *capsule, *arrays, *step;
    const char *header, *name;
    Py_ssize_t header_bytes, name_bytes;
    long long number;
    int must_be_finite, needs_enter;
    PythonRun python = {.run.callbacks = {call_enter, call_wait}};
    Run *run = &python.run;
    if (!PyArg_ParseTuple(args, "OOOpy#s#LpdOO", &capsule, &arrays, &step, &must_be_finite, &header,
                          &header_bytes, &name, &name_bytes, &number, &needs_enter, &run->poll_s,
                          &python.enter, &python.wait)) {
        return NULL;
    }
    const Plan *plan = PyCapsule_GetPointer(capsule, CAPSULE);
    if (!plan) {
        return NULL;
    }
    Call *call = &python.call;
    run->plan = plan;
    run->arrays = values_of(call, plan, arrays);
    run->header = (Array){(uint8_t *)header, header_bytes, 1};
    run->name = (Array){(uint8_t *)name, name_bytes, 1};
    run->number = number;
    run->needs_enter = needs_enter;
    run->must_be_finite = must_be_finite;
    for (size_t rank = 0; rank < plan->size; rank++) {
        require(has_room(plan->pages[rank], plan->fields.headers[number & 1], header_bytes),
                "the header is too long");
    }
    require(step == Py_None || plan->route != SMALL, "a small mean has no outer step");
    int kind = plan->itemsize == FLOAT64 ? FLOAT64 : NARROW;
    run->step = step_of(call, step, kind, shard_length(plan));
    run->parts = allocate(call, 2 * plan->size, sizeof(Array));
    run->term_weights = allocate(call, plan->size, sizeof(double));
    /* It may wait for other threads, so it always releases the interpreter lock. */
    if (begin_work(call, SIZE_MAX)) {
        run->terms = run->parts + plan->size;
        run_plan(run);
    }
    PyObject *none = end_call(call, Py_None);
    if (!none) {
        return NULL;
    }
    Py_DECREF(none);
    return Py_BuildValue("Od", run->is_finite ? Py_True : Py_False, run->waited_s);
}
