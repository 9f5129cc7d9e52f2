"""Changes a state as a round does."""

from ray_gossip.state.loop_state import LoopState


def add_delta(state, delta):
    """Adds a flat vector to a `ModelState`, or to a `TrainingState` that is not sharded."""
    if not hasattr(state, "flat_views"):
        state = LoopState(state.model, state)
    with state.flat_views(write=True) as tensors:
        for tensor, piece in zip(tensors, delta.split([each.numel() for each in tensors]), strict=True):
            tensor.add_(piece.to(tensor.device))
