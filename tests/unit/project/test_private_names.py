"""Lists the private names of other libraries that this package uses. Any release may change them."""

import ast
import importlib
import inspect
import pkgutil
import re
import textwrap
from pathlib import Path
from typing import NamedTuple

import pytest

import ray_gossip

ROOT = Path(ray_gossip.__file__).parent
PUBLIC = {"_exit", "_asdict", "_field_defaults", "_fields", "_make", "_replace"}  # documented by os and namedtuple
OWN_OBJECTS = {"self", "cls", "super()", "other", "each", "earlier", "parent", "signals", "sweep"}  # of our own classes
# Private, although their form does not say so.
UNDOCUMENTED = {"found_inf", "__dynamo_disable", "assert_service", "inform_finish"}
SUFFIXES = {"_min", "_max", "_mean", "_per_second", "_selector", "_u", "_v"}  # they only look like names
TESTS = Path(__file__).parents[2]


class Use(NamedTuple):
    owner: str
    names: str
    noticed_by: str  # the files or folders below tests/ that fail when the names change


HIVEMIND_TESTS = "swarm unit/swarm/network/test_patches.py"
MODEL_TESTS = "unit/state/tensors/test_model_state.py unit/builtin/test_modes.py"
SCHEDULER_TESTS = "unit/tuning/test_tuning.py job/test_population.py"
GRADIENT_TESTS = "swarm/test_gradients_as_ddp.py swarm/test_gradient_loops.py"
USES = [
    # hivemind 1.1.12
    Use("DecentralizedAverager", "_shutdown _running_groups", HIVEMIND_TESTS),
    Use("Optimizer", "_make_state_averager _update_global_epoch", HIVEMIND_TESTS),
    Use("TrainingStateAverager", "_step _run_allreduce_inplace_", HIVEMIND_TESTS),
    Use("P2P", "_client _ping_daemon _UNIX_SOCKET_PREFIX", HIVEMIND_TESTS),
    Use("PeerID, ControlClient", "_bytes _b58_str _pending_calls _handler_tasks", HIVEMIND_TESTS),
    Use("P2P", "_make_process_args", HIVEMIND_TESTS),
    # torch 2.14. `state/optimizers/eager.py` also relies on how optimizers call the compiler; see test_eager.py.
    Use("torch", "_foreach_add_ _foreach_copy_", MODEL_TESTS),
    Use("torch", "_foreach_mul _foreach_mul_ _foreach_sub_", "unit/swarm/codec/test_rescaling.py"),
    Use("torch", "_foreach_norm", "unit/swarm/codec/test_one_process.py"),
    Use("Optimizer", "_optimizer_step_pre_hooks _optimizer_step_post_hooks", "unit/swarm/codec/test_one_process.py"),
    Use("torch.autograd.profiler", "_is_profiler_enabled", "swarm/test_profiler.py"),
    Use("torch: config.compile_threads", "_inductor _config", "unit/host/test_compile_workers.py"),
    Use("torch.nn", "_BatchNorm _NormBase", MODEL_TESTS),
    Use("Module", "_parameters _buffers _modules _non_persistent_buffers_set", MODEL_TESTS),
    Use("Module", "_load_state_dict_pre_hooks", "unit/state/test_weight_loads.py"),
    Use("torch.utils.data", "_utils _worker_info", "unit/loop/work/test_streams.py"),
    Use("LRScheduler, ChainedScheduler", "_initial_step _schedulers", "unit/loop/work/test_schedule_follower.py"),
    Use("torch.utils", "_python_dispatch", "swarm/test_uneven_inputs.py"),
    Use("torch.utils", "_pytree", "unit/loop/work/test_loader.py"),
    Use("DataLoader", "_iterator", "unit/loop/work/test_loader.py"),
    Use("DistributedDataParallel", "_join_config", "swarm/test_uneven_inputs.py"),
    Use("Module", "_forward_pre_hooks", "swarm/test_data_parallel.py"),
    Use("distributed_c10d", "_world _get_default_store", "swarm/test_data_parallel.py"),
    Use("ProcessGroup", "_get_sequence_number_for_group _get_backend _device_types", "swarm/test_equal_steps.py"),
    Use("Backend.Options", "_timeout", "swarm/test_ported_scripts.py"),
    Use("DTensor", "_local_tensor", "swarm/test_sharded.py"),
    Use("torch", "_foreach_lerp_", "unit/state/optimizers/test_step_gain.py"),
    Use("Module.state_dict", "_metadata", "unit/models/test_saved_weights.py"),
    Use("torch", "_C _current_graph_task_id _current_autograd_node", GRADIENT_TESTS),
    Use("Variable", "_execution_engine", GRADIENT_TESTS),
    Use("DistributedDataParallel", "_pre_forward _update_process_group _JoinConfig", GRADIENT_TESTS),
    Use("Reducer", "_get_zeros_like_grad_buckets _remove_autograd_hooks", GRADIENT_TESTS),
    Use("torch.distributed, Logger", "_register_comm_hook _set_comm_hook_name", GRADIENT_TESTS),
    Use("DistributedDataParallel", "_comm_hooks _get_ddp_logging_data _sync_module_buffers", GRADIENT_TESTS),
    Use("DistributedDataParallel", "_register_builtin_comm_hook", GRADIENT_TESTS),
    Use("DistributedDataParallel", "_use_python_reducer _delay_all_reduce_all_params", GRADIENT_TESTS),
    Use("DistributedDataParallel", "_build_params_for_reducer _ddp_init_helper _set_static_graph", GRADIENT_TESTS),
    Use("torch._C", "_distributed_c10d", "unit/state/test_torch_names.py"),
    Use("GradScaler", "found_inf", "unit/state/test_torch_names.py"),
    Use("torch, Optimizer", "_dynamo _use_grad __dynamo_disable _init_group", "unit/state/optimizers"),
    Use("OptimizedModule, CheckpointWrapper", "_orig_mod _checkpoint_wrapped_module", "unit/state swarm"),
    Use("parametrizations", "_SpectralNorm", "unit/state"),
    Use("Module", "_ddp_params_and_buffers_to_ignore", "swarm/test_ported_scripts.py"),
    # datasets 5.2
    Use("IterableDataset", "_ex_iterable", "unit/loop/work/test_streams.py"),
    # Lightning 2.6
    Use("TensorBoardLogger, CSVLogger", "_version _experiment", "unit/loop/test_integrations.py"),
    Use("WeightAveraging", "_average_model", "swarm/test_lightning.py"),
    Use("fabric.wrappers", "_FabricModule", ""),  # no test wraps a model with Fabric
    Use("fit_loop", "_data_source _data_fetcher _combined_loader _flattened", "swarm/test_trainers_share_work.py"),
    Use("fit_loop", "_should_accumulate", GRADIENT_TESTS),
    Use("epoch_loop", "_batches_that_stepped", "swarm/test_trainers_share_work.py"),
    # transformers 5.20
    Use("Trainer", "_run_epoch _globalstep_last_logged _initial_global_step", "swarm/test_trainers_share_work.py"),
    # Ray 2.60
    Use("ray: Config, AuthenticationTokenLoader, GcsClient", "_raylet", "job"),
    Use("ray.experimental.internal_kv", "_internal_kv_get", "job"),
    Use("placement_group", "_soft_target_node_id", "job"),
    Use("ray.init", "_temp_dir", "job"),
    Use("ray: node.Node.start_api_server, ray_constants", "_private", "job/test_places.py"),
    Use("ray: services.ConsolePopen", "_private", "job/test_stopping.py"),
    Use("ray: runtime_env.packaging", "_private _dir_travel _get_excludes", "unit/cli/test_submission.py"),
    Use("ray: ActorHandle, worker.global_worker.node.get_logs_dir_path", "_actor_id _private", "job/test_logs.py"),
    Use("TrialScheduler", "_metric", SCHEDULER_TESTS),
    Use("PopulationBasedTraining", "_trial_state _get_new_config", SCHEDULER_TESTS),
    Use("MedianStoppingRule", "_stopped_trials", SCHEDULER_TESTS),
    Use("ray.train", "_internal _TrainingResult _latest_checkpoint_result", "job/test_population.py"),
    Use("TuneController", "_actor_force_cleanup_timeout", "job/test_stopping.py"),
    Use("TuneController, as a key of stored states", "_stopper", "unit/tuning/test_stored_state.py"),
    Use("TuneController", "_actor_manager _resetting_trials _trial_task_failure", "job/test_sweep_failures.py"),
    Use("ray.data", "_IterableFromIterator", "job/test_streams.py"),
    # wandb 0.32
    Use("Run.log", "_timestamp", "unit/telemetry/outputs/test_trackers.py"),
    Use("wandb.setup()", "assert_service inform_finish", "unit/telemetry/outputs/test_trackers.py"),
    # Python 3.11
    Use("multiprocessing", "_Popen _after_fork", HIVEMIND_TESTS),
    Use("atexit", "_run_exitfuncs", "job/test_takeover.py"),
]


def is_private(name):
    return name in UNDOCUMENTED or (name.startswith("_") and not name.startswith("__") and name != "_")


def trees():
    for path in sorted(ROOT.rglob("*.py")):
        yield ast.parse(path.read_text())


def own_names():
    """Private names that this package defines: functions, classes, variables, attributes of `self`."""
    found = set()
    for tree in trees():
        for node in ast.walk(tree):
            match node:
                case ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name) | ast.ClassDef(name=name):
                    found.add(name)
                case ast.Name(id=name, ctx=ast.Store()):
                    found.add(name)
                case ast.Attribute(value=ast.Name(id="self" | "cls"), attr=name, ctx=ast.Store()):
                    found.add(name)
    return {name for name in found if is_private(name)} - UNDOCUMENTED


def used_of_others():
    """Private names that are used here and defined elsewhere."""
    found = set()
    for tree in trees():
        fragments = {part for node in ast.walk(tree) if isinstance(node, ast.JoinedStr) for part in node.values}
        for node in {*ast.walk(tree)} - fragments:
            match node:
                case ast.Attribute(attr=name) | ast.keyword(arg=str(name)):
                    found.add(name)
                case ast.Constant(value=str(text)) if re.fullmatch(r"[\w.]+", text):  # for getattr, or as a key
                    found |= {*text.split(".")} - SUFFIXES
                case ast.ImportFrom(module=str(module), level=0) if not module.startswith("ray_gossip"):
                    found |= {*module.split("."), *(alias.name for alias in node.names)}
    return {name for name in found if is_private(name)} - own_names() - PUBLIC


def used_on_other_objects():
    """Private attributes of any object but `self`. A name counts even if this package also defines it."""
    found = set()
    for tree in trees():
        for node in ast.walk(tree):
            if isinstance(node, ast.Attribute) and ast.unparse(node.value) not in OWN_OBJECTS:
                found.add(node.attr)
    return {name for name in found if is_private(name)} - PUBLIC


def attributes(kind):
    """Private methods and attributes that a class defines in its own source."""
    found = set()
    for node in ast.walk(ast.parse(textwrap.dedent(inspect.getsource(kind)))):
        match node:
            case ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name):
                found.add(name)
            case ast.Attribute(value=ast.Name(id="self" | "cls"), attr=name, ctx=ast.Store()):
                found.add(name)
    return {name for name in found if is_private(name)}


def all_attributes(kinds):
    return {name for kind in kinds for name in attributes(kind)}


def taken_over():
    """Private names of other libraries' classes that subclasses here define anew or assign to."""
    found = set()
    for module in pkgutil.walk_packages([str(ROOT)], "ray_gossip."):
        if module.name.endswith("__main__"):
            continue
        for kind in vars(importlib.import_module(module.name)).values():
            if inspect.isclass(kind) and kind.__module__ == module.name:
                others = [base for base in kind.__mro__ if base.__module__.split(".")[0] in ("hivemind", "ray")]
                ours = [base for base in kind.__mro__ if base.__module__.startswith("ray_gossip.")]
                found |= all_attributes(ours) & all_attributes(others)
    return found


@pytest.mark.slow
def test_private_third_party_names_used_in_code_match_declared_list():
    listed = {name for use in USES for name in use.names.split()}
    used = used_of_others() | used_on_other_objects() | taken_over()
    assert used - listed == set(), "used, but not listed"
    quoted = {node.value for tree in trees() for node in ast.walk(tree) if isinstance(node, ast.Constant)}
    assert listed - used - quoted == set(), "listed, but not used"


def test_files_cited_in_list_of_private_names_exist():
    paths = {path for use in USES for path in use.noticed_by.split()}
    assert {path for path in paths if not (TESTS / path).exists()} == set()
