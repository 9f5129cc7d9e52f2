"""Changes a state as a round does."""


def add_delta(state, delta):
    """Adds a flat vector to a `ModelState`, or to a `TrainingState` that is not sharded."""
    edit = state.flat_views if hasattr(state, "flat_views") else state.float_tensors
    with edit(write=True) as tensors:
        for tensor, piece in zip(tensors, delta.split([each.numel() for each in tensors]), strict=True):
            tensor.add_(piece.view(tensor.shape).to(tensor.device))
