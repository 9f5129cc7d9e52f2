"""Draws training recipes as people write them, for the comparison with one process."""

import itertools
import pkgutil
import random
from dataclasses import dataclass

import torch
from torch import optim

LR, DECAY = 2e-3, 1.0  # the weights lose a fifth in a hundred steps
SHAPES = [(65, 63), (3, 11), (37, 19), (10, 7), (21, 31)]  # none ends with a block
HEADS = (2, 3)  # the tensors that only some peers use


class LoggingAdamW(optim.AdamW):
    def describe(self):
        return self.defaults


class OwnDecayAdamW(optim.AdamW):
    """Its decay does not depend on the learning rate."""

    def __init__(self, params, lr):
        super().__init__(params, lr, weight_decay=0.0)
        for group in self.param_groups:
            group["shrink"] = group["lr"] * DECAY

    def step(self, closure):
        closure()
        for group in self.param_groups:
            for each in (each for each in group["params"] if each.grad is not None):
                each.data.mul_(1 - group["shrink"])
        super().step()


class Lion(optim.Optimizer):
    def __init__(self, params, lr):
        super().__init__(params, {"lr": lr, "wd": DECAY})

    def step(self, closure):
        closure()
        for group in self.param_groups:
            for each in (each for each in group["params"] if each.grad is not None):
                momentum = self.state[each].setdefault("momentum", torch.zeros_like(each))
                each.data.mul_(1 - group["lr"] * group["wd"]).sub_(group["lr"] * momentum.lerp(each.grad, 0.1).sign())
                momentum.lerp_(each.grad, 0.01)


class Lookahead:
    """A wrapper that torch's hooks do not see."""

    def __init__(self, params, lr):
        self.inner = optim.AdamW(params, lr, weight_decay=DECAY)
        self.param_groups, self.count = self.inner.param_groups, itertools.count(1)
        self.slow = {each: each.detach().clone() for group in self.param_groups for each in group["params"]}

    def step(self, closure):
        self.inner.step(closure)
        if next(self.count) % 5 == 0:
            for fast, slow in self.slow.items():
                fast.data.copy_(slow.lerp_(fast.data, 0.5))


class SAM(optim.Optimizer):
    """A wrapper that takes the gradient at another point."""

    def __init__(self, params, lr):
        super().__init__(params, {"lr": lr, "weight_decay": DECAY})
        self.base = optim.AdamW(self.param_groups)

    def step(self, closure):
        saved = {each: each.detach().clone() for group in self.param_groups for each in group["params"]}
        torch._foreach_mul_([each.data for each in saved], 1.01)
        closure()
        torch._foreach_copy_([each.data for each in saved], [*saved.values()])
        self.base.step()


OWN = {each.__name__: each for each in (LoggingAdamW, OwnDecayAdamW, Lion, Lookahead, SAM)}
DECLARATIONS = {"OwnDecayAdamW": "shrink", "Lion": "lr * wd", "SAM": "lr * weight_decay"}
ARGUMENTS = {
    "Adadelta": [{"lr": 1.0}, {"lr": 1.0, "rho": 0.95}],
    "Adafactor": [{}, {"weight_decay": DECAY}],
    "Adagrad": [{}, {"initial_accumulator_value": 0.1}],
    "Adam": [{}, {"eps": 1e-3}, {"eps": 0.1}, {"betas": (0.5, 0.999)}, {"betas": (0.0, 0.99)}, {"weight_decay": 1e-4}],
    "AdamW": [
        {"weight_decay": DECAY} | each
        for each in ({}, {"betas": (0.9, 0.95)}, {"amsgrad": True}, {"fused": True}, {"foreach": True}, {"eps": 0.01})
    ]
    + [{"weight_decay": 2.5 * DECAY}],
    "Adamax": [{}, {"eps": 0.01}],
    "ASGD": [{"lr": 0.1}],
    "LBFGS": [{"max_iter": 2}],
    "Muon": [{"weight_decay": DECAY}, {"nesterov": False, "adjust_lr_fn": "match_rms_adamw"}],
    "NAdam": [{}, {"weight_decay": DECAY, "decoupled_weight_decay": True}],
    "RAdam": [{}, {"eps": 1e-3}, {"weight_decay": DECAY, "decoupled_weight_decay": True}],
    "RMSprop": [{}, {"alpha": 0.9, "eps": 0.0316, "momentum": 0.9}, {"alpha": 0.95, "eps": 0.01, "centered": True}],
    "Rprop": [{"step_sizes": (1e-4, LR)}],
    "SGD": [{"lr": 0.1}, {"lr": 0.02, "momentum": 0.9, "nesterov": True, "weight_decay": 5e-4}],
    "SparseAdam": [{}],
    **{name: [{}] for name in OWN},
}
OPTIMIZERS = [(name, each) for name, options in ARGUMENTS.items() for each in options if name in OWN | vars(optim)]


@dataclass
class Recipe:
    optimizers: list  # of names and arguments. A second one takes the last two tensors
    num_peers: int = 4
    bits: int = 4
    dtype: torch.dtype = torch.float32
    num_rounds: int = 100
    is_declared: bool = False
    steps_per_round: int = 1
    own_decay: str = ""  # where the loop shrinks the last tensor
    heads: str = "all peers"
    signal: float = 0.0  # the lasting part of a gradient, over one peer's noise
    small_rate: float = 1.0  # of the second tensor, over that of the others
    group_size: int = 16
    is_late: bool = False  # each mean is applied after the next step
    clip_norms: tuple = ()  # the limits of DDP and of a peer. One peer's gradient has a norm of 0.74
    loads_from: str = ""  # "DDP" or "peer": whose optimizer has taken 300 steps before

    @classmethod
    def draw(cls, seed):
        rng = random.Random(seed)
        first, second = OPTIMIZERS[seed % len(OPTIMIZERS)], rng.choice(OPTIMIZERS)
        recipe = cls([first], rng.choice([2, 4, 8]), rng.choice([4, 8]), is_declared=rng.random() < 0.6)
        oddities = {
            "optimizers": [[first, second]],
            "dtype": [torch.bfloat16],
            "steps_per_round": [2, 3],
            "own_decay": ["before", "closure", "hook", "after"],
            "heads": ["one peer", "half", "rarely", "zeros"],
            "signal": [0.03, 0.3, 10.0],
            "small_rate": [0.01],
        }
        for key in rng.sample([*oddities, "heads"], k=rng.randint(1, 3)):
            setattr(recipe, key, rng.choice(oddities[key]))
        if any(name == "LBFGS" for name, _ in recipe.optimizers):  # on a slope without end, it diverges by itself
            recipe.signal = 0.0
        recipe.group_size = rng.choice([16, max(2, recipe.num_peers // 2)])
        recipe.is_late = rng.random() < 0.5
        return recipe

    def uses_heads(self, peer, step):
        if self.heads == "rarely":
            return random.Random(1000 * step + peer).random() < 0.3
        return peer < {"all peers": self.num_peers, "half": self.num_peers // 2}.get(self.heads, 1)


class Loop:
    """Trains on noisy gradients. Like DDP, it averages the gradients of `peers`, and skips what none of them uses."""

    def __init__(self, recipe, parameters, peers, observer=None):
        self.recipe, self.parameters, self.peers = recipe, parameters, peers
        self.optimizers, self.directions = [], [-each.detach().sign().float() for each in parameters]
        parts = [range(3), range(3, 5)] if recipe.optimizers[1:] else [range(5)]
        for (name, arguments), indices in zip(recipe.optimizers, parts, strict=True):
            lr = arguments.get("lr", LR)
            groups = [{"params": [parameters[index] for index in indices if index != 1 or name == "LBFGS"]}]
            if 1 in indices and name != "LBFGS":
                groups.append({"params": [parameters[1]], "lr": lr and lr * recipe.small_rate})
            kind = pkgutil.resolve_name(name) if "." in name else (OWN | vars(optim))[name]
            self.optimizers.append(kind(groups, **arguments | {"lr": lr}))
        hooked = [getattr(each, "inner", each) for each in self.optimizers]
        hooked[-1].register_step_post_hook(lambda *_: self.shrink("hook"))
        for each in [*hooked, *(each.base for each in hooked if isinstance(each, SAM))] if observer else ():
            each.register_step_post_hook(observer)

    def shrink(self, where):
        if where == self.recipe.own_decay:
            self.parameters[-1].data.mul_(1 - LR * DECAY)

    def step(self, noises, step):
        """`noises` has [all peers, ...] for each tensor."""
        self.shrink("before")
        for optimizer in self.optimizers:
            optimizer.step(lambda optimizer=optimizer: self.compute_gradients(optimizer, noises, step))
        self.shrink("after")

    def compute_gradients(self, optimizer, noises, step):
        self.shrink("closure")
        loss, head_users = 0.0, [each for each in self.peers if self.recipe.uses_heads(each, step)]
        for index, (parameter, noise) in enumerate(zip(self.parameters, noises, strict=True)):
            users, parameter.grad = head_users if index in HEADS else self.peers, None
            if users or self.recipe.heads == "zeros":
                errors = noise[users] + self.recipe.signal * self.directions[index]
                gradient = (errors.sum(dim=0) * (0.01 / len(self.peers))).to(parameter.dtype)
                parameter.grad = gradient.to_sparse() if isinstance(optimizer, optim.SparseAdam) else gradient
                loss += errors.square().sum()
        if self.recipe.clip_norms:
            of_ddp, of_peer = self.recipe.clip_norms
            torch.nn.utils.clip_grad_norm_(self.parameters, of_ddp if self.peers[1:] else of_peer)
        return loss
