"""Lets a peer join a script with several models, such as a GAN, in which each model has a swarm of its own.

A joining peer begins at the top of its loop, so each swarm must take it in at the first round of an *iteration*. And
once one swarm has done so, the others must wait for it. Otherwise each side would wait in the round of another model.
"""

from __future__ import annotations

import secrets
import threading
import weakref
from dataclasses import dataclass

_MAX_STEPS = 16  # of one model in an iteration. After that, the first or the last model seems to train no more


@dataclass(eq=False)
class ScriptModel:
    """What the other models of a script know of one."""

    order: int = 0  # of its first round among theirs, from 1
    num_steps: int = 0  # in this iteration; its engine counts them
    has_had_round: bool = False  # in this iteration


class ScriptModels:
    """The models of one thread. An iteration begins with a round of the first model, after a step of the last."""

    _local = threading.local()

    def __init__(self) -> None:
        self.id = secrets.token_hex(8)
        self.models = weakref.WeakSet[ScriptModel]()
        self.latest_group = set[str]()  # of any model's round; see `Member.process`

    @classmethod
    def of_this_thread(cls) -> ScriptModels:
        found: ScriptModels = vars(cls._local).setdefault("models", cls())
        return found

    def begin_round(self, model: ScriptModel) -> bool:
        """Returns whether this is the model's first round in an iteration."""
        self.models.add(model)
        model.order = model.order or 1 + max(each.order for each in self.models)
        trained = sorted((each for each in self.models if each.order), key=lambda each: each.order)
        if (model is trained[0] and trained[-1].num_steps) or model.num_steps > _MAX_STEPS:
            for each in trained:
                each.num_steps = 0
                each.has_had_round = False

        is_first = not model.has_had_round
        model.has_had_round = True
        return is_first
