/* Python module of the kernels in weighted_sum.h and compression.h. */

#define PY_SSIZE_T_CLEAN
#include <Python.h>

#include "_compression_module.h"
#include "weighted_sum.h"

PyDoc_STRVAR(weighted_sum_doc,
             "weighted_sum(kind, out, weights, terms)\n--\n\n"
             "Write the weighted sum of buffers of equal size into ``out``; return whether all are\n"
             "C-contiguous, without which nothing is written.");

/* A buffer that is not contiguous is no error: return False, so that the caller uses NumPy. */
static PyObject *if_gaps(void)
{
    if (!PyErr_ExceptionMatches(PyExc_ValueError) && !PyErr_ExceptionMatches(PyExc_BufferError))
        return NULL;
    PyErr_Clear();
    Py_RETURN_FALSE;
}

static PyObject *weighted_sum(PyObject *module, PyObject *const *args, Py_ssize_t given)
{
    (void)module;
    if (given != 4) {
        PyErr_SetString(PyExc_TypeError, "weighted_sum takes kind, out, weights and terms");
        return NULL;
    }
    long kind = PyLong_AsLong(args[0]);
    if (kind == -1 && PyErr_Occurred())
        return NULL;
    if (kind < 0 || kind >= DECTOOL_KINDS || !PyTuple_Check(args[2]) || !PyList_Check(args[3])) {
        PyErr_SetString(PyExc_TypeError, "weights must be a tuple, terms a list, kind a number");
        return NULL;
    }
    Py_ssize_t count = PyList_Size(args[3]);
    if (count < 1 || count > DECTOOL_MOST_TERMS || PyTuple_Size(args[2]) != count) {
        PyErr_SetString(PyExc_ValueError, "there must be 1 to 64 terms, with a weight for each");
        return NULL;
    }
    Py_buffer out, buffers[DECTOOL_MOST_TERMS];
    const void *terms[DECTOOL_MOST_TERMS];
    double weights[DECTOOL_MOST_TERMS];
    if (PyObject_GetBuffer(args[1], &out, PyBUF_WRITABLE) < 0)
        return if_gaps();
    Py_ssize_t held = 0;
    int gaps = 0;
    for (; held < count; held++) {
        weights[held] = PyFloat_AsDouble(PyTuple_GetItem(args[2], held));
        if (weights[held] == -1.0 && PyErr_Occurred())
            break;
        if (PyObject_GetBuffer(PyList_GetItem(args[3], held), &buffers[held], PyBUF_SIMPLE) < 0) {
            gaps = 1;
            break;
        }
        terms[held] = buffers[held].buf;
        if (buffers[held].len != out.len) {
            PyErr_SetString(PyExc_ValueError, "terms and out must have one size");
            PyBuffer_Release(&buffers[held]);
            break;
        }
    }
    if (held == count) {
        size_t size = (size_t)out.len / dectool_itemsize[kind];
        if (out.len > DECTOOL_LARGE) {
            Py_BEGIN_ALLOW_THREADS
            dectool_weighted_sum((enum dectool_kind)kind, out.buf, terms, weights, (size_t)count,
                                 size);
            Py_END_ALLOW_THREADS
        } else
            dectool_weighted_sum((enum dectool_kind)kind, out.buf, terms, weights, (size_t)count,
                                 size);
    }
    for (Py_ssize_t k = 0; k < held; k++)
        PyBuffer_Release(&buffers[k]);
    PyBuffer_Release(&out);
    if (gaps)
        return if_gaps();
    if (held < count)
        return NULL;
    Py_RETURN_TRUE;
}

PyDoc_STRVAR(product_in_place_doc,
             "product_in_place(kind, W, X)\n--\n\n"
             "Replace a list of n buffers of equal size by W X; W is the bytes of n * n doubles.");

static PyObject *product_in_place(PyObject *module, PyObject *args)
{
    (void)module;
    int kind;
    const char *weights;
    Py_ssize_t bytes;
    PyObject *list;
    if (!PyArg_ParseTuple(args, "iy#O!", &kind, &weights, &bytes, &PyList_Type, &list))
        return NULL;
    size_t n = (size_t)PyList_Size(list), held = 0;
    if (kind < 0 || kind >= DECTOOL_KINDS || n < 1 || n > DECTOOL_MOST_TERMS ||
        (size_t)bytes != n * n * sizeof(double)) {
        PyErr_SetString(PyExc_ValueError, "there must be 1 to 64 rows of a kind, and n * n weights");
        return NULL;
    }
    double *room = PyMem_Malloc(n * (DECTOOL_BLOCK + n) * sizeof(double));
    if (room == NULL)
        return PyErr_NoMemory();
    const double *W = memcpy(room + n * DECTOOL_BLOCK, weights, (size_t)bytes);
    Py_buffer rows[DECTOOL_MOST_TERMS];
    char *X[DECTOOL_MOST_TERMS];
    for (; held < n; held++) {
        PyObject *row = PyList_GetItem(list, (Py_ssize_t)held);
        if (PyObject_GetBuffer(row, &rows[held], PyBUF_WRITABLE) < 0)
            break;
        X[held] = rows[held].buf;
        if (rows[held].len != rows[0].len) {
            PyErr_SetString(PyExc_ValueError, "rows must have one size");
            PyBuffer_Release(&rows[held]);
            break;
        }
    }
    if (held == n) {
        size_t size = (size_t)rows[0].len / dectool_itemsize[kind];
        Py_BEGIN_ALLOW_THREADS
        dectool_product_in_place((enum dectool_kind)kind, W, X, n, size, (char *)room);
        Py_END_ALLOW_THREADS
    }
    for (size_t k = 0; k < held; k++)
        PyBuffer_Release(&rows[k]);
    PyMem_Free(room);
    if (held < n)
        return NULL;
    Py_RETURN_NONE;
}

#if defined(__GCC_HAVE_DWARF2_CFI_ASM) && defined(__x86_64__)
#define RETURN_ADDRESS "rip"
#elif defined(__GCC_HAVE_DWARF2_CFI_ASM) && defined(__aarch64__)
#define RETURN_ADDRESS "x30"
#endif

#ifdef RETURN_ADDRESS
PyDoc_STRVAR(call_as_root_doc,
             "call_as_root(function, args)\n\n"
             "Call a function from a frame at which C stack traces end.");

static PyObject *call_as_root(PyObject *self, PyObject *args)
{
    (void)self;
    PyObject *function, *arguments;
    if (!PyArg_ParseTuple(args, "OO!", &function, &PyTuple_Type, &arguments))
        return NULL;
    /* An undefined return address marks the outermost frame, as in a thread's entry point. */
    __asm__ volatile(".cfi_undefined " RETURN_ADDRESS ::: "memory");
    PyObject *result = PyObject_CallObject(function, arguments);
    __asm__ volatile("" ::: "memory"); /* a tail call would remove this frame */
    return result;
}
#endif

static PyMethodDef methods[] = {
    {"weighted_sum", (PyCFunction)(void (*)(void))weighted_sum, METH_FASTCALL, weighted_sum_doc},
    {"product_in_place", product_in_place, METH_VARARGS, product_in_place_doc},
    {"minmax_encode", minmax_encode, METH_VARARGS, minmax_encode_doc},
    {"minmax_decode", minmax_decode, METH_VARARGS, minmax_decode_doc},
    {"sums", sums, METH_VARARGS, sums_doc},
    {"spread_signs", spread_signs, METH_VARARGS, spread_signs_doc},
    {"largest", largest, METH_VARARGS, largest_doc},
    {"levels", levels, METH_VARARGS, levels_doc},
    {"cast", cast, METH_VARARGS, cast_doc},
    {"threads", threads, METH_O, threads_doc},
#ifdef RETURN_ADDRESS
    {"call_as_root", call_as_root, METH_VARARGS, call_as_root_doc},
#endif
    {NULL, NULL, 0, NULL},
};

static struct PyModuleDef module = {
    PyModuleDef_HEAD_INIT, "dectool._kernels._native", NULL, 0, methods, NULL, NULL, NULL, NULL,
};

PyMODINIT_FUNC PyInit__native(void)
{
    if (dectool_watch_forks() != 0)
        return PyErr_NoMemory();
    return PyModule_Create(&module);
}
