"""Traces Python functions on short vectors into LLVM's intermediate representation (IR).

A kernel runs once in Python, and each operation on a `Value` appends an instruction. So Python's `if` and `for` act
while tracing, and `when`, `switch` and `loop` act in the compiled code. LLVM splits the vectors into the registers of
the processor at hand. It never reorders or fuses the arithmetic, so results do not depend on its optimizer.
"""

from __future__ import annotations

import contextlib
import struct
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass

_BITS = {"i1": 1, "i8": 8, "i16": 16, "i32": 32, "i64": 64, "float": 32, "double": 64}
_lines: list[str] = []  # of the function that is being traced


def _operator(for_integers: str, for_floats: str = "") -> Callable[[Value, Value | float], Value]:
    def apply(left: Value, right: Value | float) -> Value:
        left, right = _broadcast(left, right)
        instruction = for_floats if left.is_float else for_integers
        return _emit(f"{instruction} {left}, {right.name}", "i1" if "cmp" in instruction else left.dtype, left.size)

    return apply


@dataclass(frozen=True)
class Value:
    """A number or a vector in the compiled code. Addresses are i64, and count bytes."""

    name: str
    dtype: str
    size: int = 1

    __add__ = _operator("add", "fadd")
    __sub__ = _operator("sub", "fsub")
    __mul__ = _operator("mul", "fmul")
    __truediv__ = _operator("", "fdiv")
    __floordiv__ = _operator("udiv")
    __mod__ = _operator("urem")
    __and__ = _operator("and")
    __or__ = _operator("or")
    __lshift__ = _operator("shl")
    __rshift__ = _operator("lshr")
    __lt__ = _operator("icmp slt", "fcmp olt")
    __gt__ = _operator("icmp sgt", "fcmp ogt")
    __ge__ = _operator("icmp sge", "fcmp oge")
    equals = _operator("icmp eq", "fcmp oeq")

    def __str__(self) -> str:
        return f"{_type(self.dtype, self.size)} {self.name}"

    def __bool__(self) -> bool:
        raise TypeError("a value is not known while tracing; use `when`")

    @property
    def is_float(self) -> bool:
        return self.dtype in ("float", "double")

    def to(self, dtype: str) -> Value:
        """Converts as C does, with signed integers. A float that does not fit becomes an arbitrary integer."""
        is_wider = _BITS[dtype] > _BITS[self.dtype]
        if dtype.startswith("i"):
            instruction = "fptosi" if self.is_float else ("sext" if is_wider else "trunc")
        else:
            instruction = ("fpext" if is_wider else "fptrunc") if self.is_float else "sitofp"
        result = _emit(f"{instruction} {self} to {_type(dtype, self.size)}", dtype, self.size)
        return _emit(f"freeze {result}", dtype, self.size) if instruction == "fptosi" else result

    def view(self, dtype: str) -> Value:
        size = self.size * _BITS[self.dtype] // _BITS[dtype]
        return _emit(f"bitcast {self} to {_type(dtype, size)}", dtype, size)

    def take(self, indices: Sequence[int]) -> Value:
        vector = f"<{self.size} x {self.dtype}>"
        source = f"{vector} {_emit(f'bitcast {self} to {vector}').name}"
        if len(indices) == 1:
            return _emit(f"extractelement {source}, i32 {indices[0]}", self.dtype)
        return _emit(f"shufflevector {source}, {source}, {constant(indices, 'i32')}", self.dtype, len(indices))

    def reduce(self, combine: Callable[[Value, Value], Value], size: int = 1) -> Value:
        """Combines the two halves until `size` elements are left."""
        if self.size == size:
            return self
        half = self.size // 2
        return combine(self.take(range(half)), self.take(range(half, self.size))).reduce(combine, size)

    def sum(self, size: int = 1) -> Value:
        return self.reduce(Value.__add__, size)


class Variable:
    """Carries a value out of a branch, or from one pass of a loop to the next."""

    def __init__(self, initial: Value) -> None:
        self._initial = initial
        self._pointer = _emit(f"alloca {_type(initial.dtype, initial.size)}", "ptr")
        self.value = initial

    @property
    def value(self) -> Value:
        dtype, size = self._initial.dtype, self._initial.size
        return _emit(f"load {_type(dtype, size)}, {self._pointer}", dtype, size)

    @value.setter
    def value(self, value: Value) -> None:
        _lines.append(f"store {value}, {self._pointer}")


def constant(numbers: float | Sequence[float], dtype: str = "float") -> Value:
    if isinstance(numbers, Sequence):
        return Value(f"<{', '.join(str(constant(each, dtype)) for each in numbers)}>", dtype, len(numbers))
    if dtype == "float":
        (numbers,) = struct.unpack("f", struct.pack("f", numbers))
    return Value(str(numbers) if dtype.startswith("i") else f"0x{struct.pack('>d', numbers).hex()}", dtype)


def allocate(num_bytes: int) -> Value:
    """Returns the address of memory on the stack."""
    return _emit(f"ptrtoint {_emit(f'alloca [{num_bytes} x i8], align 64', 'ptr')} to i64")


def load(address: Value, dtype: str = "float", size: int = 1, mask: Value | None = None) -> Value:
    """Reads at any alignment. Elements outside the mask are zero, and their memory is not touched."""
    if mask is None:
        return _emit(f"load {_type(dtype, size)}, {_pointer(address)}, align 1", dtype, size)
    arguments = f"{_pointer(address)}, i32 1, {mask}, {constant([0] * size, dtype)}"
    return _emit(f"call {_type(dtype, size)} @llvm.masked.load.{_suffix(dtype, size)}.p0({arguments})", dtype, size)


def store(address: Value, value: Value, mask: Value | None = None) -> None:
    if mask is None:
        _lines.append(f"store {value}, {_pointer(address)}, align 1")
    else:
        arguments = f"{value}, {_pointer(address)}, i32 1, {mask}"
        _lines.append(f"call void @llvm.masked.store.{_suffix(value.dtype, value.size)}.p0({arguments})")


def prefetch(address: Value) -> None:
    """Asks for a cache line. The address need not be valid."""
    _lines.append(f"call void @llvm.prefetch.p0({_pointer(address)}, i32 0, i32 3, i32 1)")


def call(intrinsic: str, first: Value, *others: Value | float) -> Value:
    """Calls an elementwise function of LLVM, such as `sqrt`, or `fmuladd`, which may round once or twice."""
    values = _broadcast(first, *others)
    dtype, size, arguments = first.dtype, values[0].size, ", ".join(map(str, values))
    return _emit(f"call {_type(dtype, size)} @llvm.{intrinsic}.{_suffix(dtype, size)}({arguments})", dtype, size)


def where(condition: Value, chosen: Value, otherwise: Value | float) -> Value:
    chosen, otherwise = _broadcast(chosen, otherwise)
    return _emit(f"select {condition}, {chosen}, {otherwise}", chosen.dtype, chosen.size)


def maximum(value: Value, bound: Value | float) -> Value:
    """Returns `bound` if either is not a number, and so does `minimum`."""
    return where(value > bound, value, bound)


def minimum(value: Value, bound: Value | float) -> Value:
    return where(value < bound, value, bound)


@contextlib.contextmanager
def when(condition: Value) -> Iterator[None]:
    label = len(_lines)
    _lines.append(f"br {condition}, label %then{label}, label %end{label}\nthen{label}:")
    yield
    _lines.append(f"br label %end{label}\nend{label}:")


def switch(value: Value, cases: Iterable[int]) -> Iterator[int]:
    """Traces the body of a `for` statement once for each case. The compiled code runs the case that equals `value`."""
    label = len(_lines)
    for case in cases:
        with when(value.equals(case)):
            yield case
            _lines.append(f"br label %done{label}\nunreachable{len(_lines)}:")
    _lines.append(f"br label %done{label}\ndone{label}:")


def loop(begin: Value | int, end: Value, step: Value | int = 1) -> Iterator[Value]:
    """Traces the body of a `for` statement once. The compiled code runs it for `range(begin, end, step)`."""
    index, label = Variable(_broadcast(end, begin)[1]), len(_lines)
    _lines.append(f"br label %loop{label}\nloop{label}:")
    with when(index.value < end):
        yield index.value
        index.value += step
        _lines.append(f"br label %loop{label}\nunreachable{len(_lines)}:")


def trace(function: Callable[..., Value | None], dtypes: Sequence[str]) -> str:
    """Returns the IR of a function with arguments of these types. Its result is a float, which is 0 for None."""
    _lines.clear()
    arguments = [Value(f"%argument{index}", dtype) for index, dtype in enumerate(dtypes)]
    result = function(*arguments)
    body = sorted(_lines, key=lambda line: "= alloca" not in line)  # LLVM keeps only leading variables in registers
    header = f"define float @{function.__name__}({', '.join(map(str, arguments))}) nounwind {{"
    return "\n".join([header, *body, f"ret {constant(0) if result is None else result}", "}"])


def _emit(instruction: str, dtype: str = "i64", size: int = 1) -> Value:
    result = Value(f"%v{len(_lines)}", dtype, size)
    _lines.append(f"{result.name} = {instruction}")
    return result


def _broadcast(first: Value, *others: Value | float) -> list[Value]:
    values = [first, *(each if isinstance(each, Value) else constant(each, first.dtype) for each in others)]
    size = max(each.size for each in values)
    return [each.take([0] * size) if each.size == 1 < size else each for each in values]


def _pointer(address: Value) -> Value:
    return _emit(f"inttoptr {address} to ptr", "ptr")


def _type(dtype: str, size: int) -> str:
    return dtype if size == 1 else f"<{size} x {dtype}>"


def _suffix(dtype: str, size: int) -> str:
    element = f"{'i' if dtype.startswith('i') else 'f'}{_BITS[dtype]}"
    return element if size == 1 else f"v{size}{element}"
