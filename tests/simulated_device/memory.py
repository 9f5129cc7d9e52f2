"""Views of the same memory as a tensor of the CPU and as a tensor of the simulated device."""

import ctypes

import torch

_DEVICE_TYPE_OFFSET = 8  # in DLPack's DLTensor, after the data pointer
_DL_EXT_DEV = 12  # the device type that torch reads as PrivateUse1
_capsule_pointer = ctypes.PYFUNCTYPE(ctypes.c_void_p, ctypes.py_object, ctypes.c_char_p)(
    ("PyCapsule_GetPointer", ctypes.pythonapi)
)


def is_on_device(value):
    return isinstance(value, torch.Tensor) and value.device.type == "sim"


def run_cpu_kernel(operator, *args, **kwargs):
    """Runs the CPU's kernel on tensors of any device. For operators that only change sizes and strides."""
    return operator.redispatch(torch.DispatchKeySet(torch.DispatchKey.CPU), *args, **kwargs)


def device_view(tensor):
    """Returns a tensor of the device that owns the memory of this tensor of the CPU."""
    storage = torch.empty(0, dtype=tensor.dtype).set_(tensor.untyped_storage())
    capsule = torch.to_dlpack(storage if len(storage) else storage.new_empty(1))
    ctypes.c_int32.from_address(_capsule_pointer(capsule, b"dltensor") + _DEVICE_TYPE_OFFSET).value = _DL_EXT_DEV
    geometry = tensor.shape, tensor.stride(), tensor.storage_offset()
    return run_cpu_kernel(torch.ops.aten.as_strided.default, torch._C._from_dlpack(capsule), *geometry)


def host_view(tensor):
    """Returns a tensor of the CPU that is valid as long as this tensor of the device lives."""
    if not tensor.numel():
        return torch.empty(tensor.shape, dtype=tensor.dtype)
    storage = tensor.untyped_storage()
    memory = torch._C._construct_storage_from_data_pointer(storage.data_ptr(), torch.device("cpu"), storage.nbytes())
    return torch.empty(0, dtype=tensor.dtype).set_(memory, tensor.storage_offset(), tensor.shape, tensor.stride())
