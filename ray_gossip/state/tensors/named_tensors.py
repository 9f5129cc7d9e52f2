"""Lists the parameters and buffers of a model under all their names, and looks through wrappers such as DDP."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _NormBase

from ray_gossip.system.state_dicts import select_prefix, with_default_metadata

_STATISTICS = ("running_mean", "running_var")
_MOVED_BY_A_FORWARD_PASS = (*_STATISTICS, "num_batches_tracked")
# The attribute that holds the model, by class name: some of these libraries may not be imported.
_WRAPPERS = {
    "OptimizedModule": "_orig_mod",  # of torch.compile
    "DataParallel": "module",
    "DistributedDataParallel": "module",
    "_FabricModule": "module",  # of Lightning Fabric
}
_PREFIXES = ("_orig_mod.", "module.")  # that the wrappers add to the keys of a state_dict
_CHECKPOINT_WRAPPER = "_checkpoint_wrapped_module."  # in the names of modules, but not in the keys of a state_dict


class NamedTensor(NamedTuple):
    """A tensor of a model under one of its names."""

    name: str
    tensor: Tensor
    module: nn.Module  # that holds it
    is_persistent: bool  # it is in the state_dict

    @property
    def is_active_running_statistic(self) -> bool:
        """Whether it is a running statistic that a forward pass updates in the current mode."""
        is_running = self.is_persistent and self.tensor.is_floating_point() and self.attribute_name in _STATISTICS
        return is_running and self._is_tracking_statistics

    @property
    def is_updated_by_forward(self) -> bool:
        """Whether it is a running statistic, or its count, that a forward pass updates in the current mode."""
        return self._is_tracking_statistics and self.attribute_name in _MOVED_BY_A_FORWARD_PASS

    @property
    def can_be_averaged(self) -> bool:
        """Whether it is a dense floating-point tensor. Quantized weights, such as those in float8, are not."""
        return self.tensor.layout is torch.strided and self.tensor.is_floating_point() and self.tensor.itemsize > 1

    @property
    def attribute_name(self) -> str:
        return self.name.rpartition(".")[2]

    @property
    def _is_tracking_statistics(self) -> bool:
        module = self.module
        tracks = module.track_running_stats if isinstance(module, _NormBase) else hasattr(module, "momentum")
        return module.training and bool(tracks)


def iter_named_tensors(model: nn.Module) -> Iterator[NamedTensor]:
    """Yields every parameter and buffer under each of its names, in the order of the model."""
    for path, module in model.named_modules(remove_duplicate=False):
        prefix = to_state_dict_key(f"{path}.") if path else ""
        for name, parameter in module.named_parameters(recurse=False, remove_duplicate=False):
            yield NamedTensor(prefix + name, parameter, module, True)
        for name, buffer in module.named_buffers(recurse=False, remove_duplicate=False):
            yield NamedTensor(prefix + name, buffer, module, name not in module._non_persistent_buffers_set)


def to_state_dict_key(name: str) -> str:
    """Returns a name without the part that torch's `checkpoint_wrapper` adds, which peers may use or not."""
    return name.replace(_CHECKPOINT_WRAPPER, "")


def unwrap_model(model: nn.Module) -> nn.Module:
    """Returns the model inside of torch.compile, DistributedDataParallel and similar wrappers, or their subclasses."""
    for kind in type(model).__mro__:
        if attribute := _WRAPPERS.get(kind.__name__):
            return unwrap_model(getattr(model, attribute))
    return model


def unwrap_optimizer(optimizer: Any) -> Any:
    """Returns the optimizer inside of accelerate's wrapper, which has no hooks."""
    is_wrapped = type(optimizer).__module__.startswith("accelerate.")
    return getattr(optimizer, "optimizer", optimizer) if is_wrapped else optimizer


def strip_wrapper_prefix(state: Mapping[str, Any], model: nn.Module) -> Mapping[str, Any]:
    """Returns a state_dict with the keys of this model, even if it was saved from a wrapped one."""
    names = model.state_dict().keys()
    while state and names.isdisjoint(state):
        prefix = next((each for each in _PREFIXES if all(name.startswith(each) for name in state)), None)
        if prefix is None:
            break
        state = select_prefix(state, prefix)
    return state


def load_saved_state(model: nn.Module, state: Mapping[str, Any]) -> None:
    """Loads a state_dict that a run has saved. The model supplies any metadata that it lacks."""
    model.load_state_dict(with_default_metadata(strip_wrapper_prefix(state, model), model.state_dict()))
