"""Pass a named tuple of many arrays between compiled functions as one pointer.

numba otherwise passes seven values for each array, so a call with a table and its policies would have 150
arguments. Compiling those calls would take longer than compiling the functions themselves.

The module registers a numba type, _Reference, through numba's extension points. by_reference() gives a tuple that type,
_ReferenceModel represents it as a pointer, _Fields and _read_field() type and compile an access to a field, and _unbox()
converts the Python tuple when a kernel is called. `kind` is always the _Reference, and `kind.target` the tuple's type.
"""

from __future__ import annotations

from hashlib import sha256
from typing import Any

from llvmlite import binding
from numba import extending as _extending
from numba.core import types as _types
from numba.core.typing import templates as _templates

from trilith.ps.kernels.intrinsics import cgutils

# numba has no type annotations for these modules.
extending: Any = _extending
types: Any = _types
templates: Any = _templates


def by_reference[Class: type](named_tuple: Class) -> Class:
    """Make kernels receive a NamedTuple class by reference. They can read its fields, and pass it on."""

    def _infer_type(value: Any, context: Any) -> Any:
        fields = extending.typeof_impl.dispatch(tuple)(value, context)
        return None if fields is None else _Reference(fields)

    extending.typeof_impl.register(named_tuple, _infer_type)
    return named_tuple


class _Reference(types.Type):  # type: ignore[misc]
    """The type of a pointer to a named tuple, which stays on the stack during a call from Python."""

    def __init__(self, target: Any) -> None:
        self.target = target
        # The name is part of each function's symbol, so it must be short, and the same in every process.
        name = f"{target.instance_class.__name__}_{sha256(str(target).encode()).hexdigest()[:12]}"
        super().__init__(name)


@extending.register_model(_Reference)
class _ReferenceModel(extending.models.PrimitiveModel):  # type: ignore[misc]
    def __init__(self, manager: Any, kind: Any) -> None:
        target = manager.lookup(kind.target).get_value_type()
        self._size_bytes = target.get_abi_size(binding.create_target_data(""))
        super().__init__(manager, kind, target.as_pointer())

    def from_argument(self, builder: Any, value: Any) -> Any:
        """Tell LLVM that it may read fields before a loop, because no write to an array changes them."""
        value.attributes.dereferenceable = self._size_bytes
        value.attributes.align = 8
        value.add_attribute("captures(none)")
        if "alwaysinline" not in builder.function.attributes:  # else the caller's promise holds
            value.add_attribute("noalias")
        return value


@extending.infer_getattr
class _Fields(templates.AttributeTemplate):  # type: ignore[misc]
    key = _Reference

    def generic_resolve(self, kind: Any, name: str) -> Any:
        field_types = dict(zip(kind.target.fields, kind.target, strict=True))
        return field_types.get(name)


@extending.lower_getattr_generic(_Reference)  # type: ignore[untyped-decorator]
def _read_field(_context: Any, builder: Any, kind: Any, pointer: Any, name: str) -> Any:
    return builder.load(cgutils.gep_inbounds(builder, pointer, 0, kind.target.fields.index(name)))


@extending.unbox(_Reference)  # type: ignore[untyped-decorator]
def _unbox(kind: Any, value: Any, unboxer: Any) -> Any:
    """Fill in the tuple field by field. numba's code for a tuple would be larger than most kernels."""
    builder, python = unboxer.builder, unboxer.pyapi
    pointer = cgutils.alloca_once(builder, unboxer.context.get_value_type(kind.target))
    failed = cgutils.false_bit
    for index, field in enumerate(kind.target):
        item = python.tuple_getitem(value, index)
        address = cgutils.gep_inbounds(builder, pointer, 0, index)
        if isinstance(field, types.Array):
            status = python.numba_array_adaptor(item, builder.bitcast(address, python.voidptr))
            failed = builder.or_(failed, cgutils.is_not_null(builder, status))  # 0 means success
        else:
            native = unboxer.unbox(field, item)
            builder.store(native.value, address)
            failed = builder.or_(failed, native.is_error)
    with builder.if_then(failed, likely=False):
        python.err_set_string("PyExc_TypeError", f"a field of {kind} has the wrong type")
    return extending.NativeValue(pointer, failed)
