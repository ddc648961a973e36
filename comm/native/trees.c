/* Finds a program's arrays in its lists and dicts, if they are like those of an earlier call.
 *
 * _kernels.pyi describes `matching_arrays`, and localsgd/arrays/templates.py its arguments.
 */
#include "arguments.h"

/* The memory of an array. */
typedef struct {
    uintptr_t start;
    uintptr_t stop;
    int64_t position;
} Extent;

typedef struct {
    PyTypeObject *array_type;
    PyObject *dtype;
    PyObject *dtype_name; /* the string "dtype" */
    PyObject *arrays;
    Extent *extents;
} Match;

static bool has_shape(const Py_buffer *view, PyObject *shape) {
    if (!PyTuple_Check(shape) || PyTuple_GET_SIZE(shape) != view->ndim) {
        return false;
    }
    for (int axis = 0; axis < view->ndim; axis++) {
        if (PyLong_AsSsize_t(PyTuple_GET_ITEM(shape, axis)) != view->shape[axis]) {
            return false;
        }
    }
    return true;
}

/* `leaf` is (position, shape). */
static bool match_array(Match *match, PyObject *leaf, PyObject *array) {
    if (PyTuple_GET_SIZE(leaf) != 2 || !Py_IS_TYPE(array, match->array_type)) {
        return false;
    }
    Py_ssize_t position = PyLong_AsSsize_t(PyTuple_GET_ITEM(leaf, 0));
    if (position < 0 || position >= PyTuple_GET_SIZE(match->arrays) ||
        PyTuple_GET_ITEM(match->arrays, position)) {
        return false;
    }
    PyObject *dtype = PyObject_GetAttr(array, match->dtype_name);
    bool fits = dtype && PyObject_RichCompareBool(dtype, match->dtype, Py_EQ) == 1;
    Py_XDECREF(dtype);
    Py_buffer view;
    if (!fits || PyObject_GetBuffer(array, &view, PyBUF_CONTIG) < 0) {
        return false;
    }
    fits = has_shape(&view, PyTuple_GET_ITEM(leaf, 1));
    uintptr_t start = (uintptr_t)view.buf;
    match->extents[position] = (Extent){start, start + view.len, position};
    PyBuffer_Release(&view);
    PyTuple_SET_ITEM(match->arrays, position, Py_NewRef(array));
    return fits;
}

static bool match_tree(Match *match, PyObject *template, PyObject *tree);

static bool match_sequence(Match *match, PyObject *template, PyObject *tree) {
    if (!PyList_CheckExact(tree) && !PyTuple_CheckExact(tree)) {
        return false;
    }
    /* A copy, since another thread could change a list. */
    PyObject *items = PySequence_Tuple(tree);
    bool fits = items && PyTuple_GET_SIZE(items) == PyList_GET_SIZE(template);
    for (Py_ssize_t i = 0; fits && i < PyTuple_GET_SIZE(items); i++) {
        fits = match_tree(match, PyList_GET_ITEM(template, i), PyTuple_GET_ITEM(items, i));
    }
    Py_XDECREF(items);
    return fits;
}

static bool match_dict(Match *match, PyObject *template, PyObject *tree) {
    bool is_ordinary = PyDict_CheckExact(tree) || PyODict_CheckExact(tree);
    bool fits = is_ordinary && PyDict_Size(tree) == PyDict_Size(template);
    PyObject *key, *entry;
    for (Py_ssize_t next = 0; fits && PyDict_Next(template, &next, &key, &entry);) {
        PyObject *child = PyObject_GetItem(tree, key);
        fits = child && match_tree(match, entry, child);
        Py_XDECREF(child);
    }
    return fits;
}

static bool match_tree(Match *match, PyObject *template, PyObject *tree) {
    if (PyTuple_CheckExact(template)) {
        return match_array(match, template, tree);
    }
    if (Py_EnterRecursiveCall("")) {
        return false;
    }
    bool fits = PyList_CheckExact(template)   ? match_sequence(match, template, tree)
                : PyDict_CheckExact(template) ? match_dict(match, template, tree)
                                              : tree == template;
    Py_LeaveRecursiveCall();
    return fits;
}

/* Whether each array ends before the next in this order begins. */
static bool are_apart_in_order(const Extent *extents, const uint64 *order, size_t count) {
    uintptr_t end = 0;
    for (size_t i = 0; i < count; i++) {
        if (order[i] >= count || extents[order[i]].start < end) {
            return false;
        }
        end = extents[order[i]].stop;
    }
    return true;
}

static int compare_extents(const void *one, const void *other) {
    const Extent *first = one;
    const Extent *second = other;
    if (first->start != second->start) {
        return first->start < second->start ? -1 : 1;
    }
    return (first->stop > second->stop) - (first->stop < second->stop);
}

/* Usually the arrays have not moved, so `order` keeps their order in memory for the next call. */
static bool are_apart(Extent *extents, uint64 *order, size_t count) {
    if (are_apart_in_order(extents, order, count)) {
        return true;
    }
    qsort(extents, count, sizeof *extents, compare_extents);
    bool is_apart = true;
    for (size_t i = 0; i < count; i++) {
        order[i] = extents[i].position;
        is_apart &= i == 0 || extents[i - 1].stop <= extents[i].start;
    }
    return is_apart;
}

PyObject *py_matching_arrays(PyObject *Py_UNUSED(module), PyObject *args) {
    PyObject *tree, *template, *given_order;
    Match match;
    if (!PyArg_ParseTuple(args, "O(OO!OUO)", &tree, &template, &PyType_Type, &match.array_type,
                          &match.dtype, &match.dtype_name, &given_order)) {
        return NULL;
    }
    Call call = {0};
    Array order = array_of(&call, given_order, "order", sizeof(uint64) | WRITTEN, ANY_LENGTH);
    match.extents = allocate(&call, order.length, sizeof(Extent));
    match.arrays = PyErr_Occurred() ? NULL : PyTuple_New(order.length);
    if (!match.arrays) {
        return end_call(&call, Py_None);
    }
    bool fits = match_tree(&match, template, tree);
    for (size_t i = 0; i < order.length; i++) {
        fits &= PyTuple_GET_ITEM(match.arrays, i) != NULL;
    }
    fits = fits && are_apart(match.extents, (uint64 *)order.data, order.length);
    /* The caller finds out what is wrong with the tree, and has the message for it. */
    if (PyErr_Occurred() && PyErr_ExceptionMatches(PyExc_Exception)) {
        PyErr_Clear();
    }
    PyObject *result = end_call(&call, fits ? match.arrays : Py_None);
    Py_DECREF(match.arrays);
    return result;
}
