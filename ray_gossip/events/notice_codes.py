"""The codes of all notices. Configs store them in `silence`, so a removed one needs a migration.

`make reference` turns the comments into the headings and rows of `docs/reference/notices.md`.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Literal, get_args

NoticeCode = Literal[
    # Settings
    "unused_setting",  # a setting has no effect on this run
    "side_effect",  # a setting turns off the gain or compression
    "short_run",  # the run ends within its warmup, or after one step
    "gossip_settings",  # the gossip settings are valid, but probably unintended
    "emulated",  # `emulate` slows the links or the steps of this run
    "emulated_rate",  # rounds stay far below the rate of the emulated link
    "open_swarm",  # anybody who can reach a peer can join
    "unused_gpus",  # a peer trains on fewer GPUs or processes than it has
    "torch_release",  # a feature is off, because the installed torch lacks a private name
    "sweep_settings",  # a sweep skips points, does not vary a key, or has a doubtful objective
    "removed_setting",  # a file has a setting that no longer exists, and the nearest one is used
    # The built-in loop
    "data",  # what was found, skipped or assumed while the data was read
    "data_download",  # how much of the data set has been downloaded
    "data_changed",  # the data differs from that of the checkpoint
    "resharded",  # the data was divided among another number of peers
    "unreadable_image",  # an image is skipped
    "stretched_image",  # images of 16 or 32 bits lose their absolute brightness
    "image_cache",  # the first epoch fills the cache of shrunk images
    "image_cache_full",  # that cache takes no more images
    "model_weights",  # `model.weights` does not match the model exactly
    "model_check",  # the model does not suit the data or a setting
    "partial_evaluation",  # a score covers only a part of the test split
    "skipped_metric",  # a metric has failed, or cannot be drawn
    # Joining and leaving
    "address",  # a peer's index, and the address at which others join it
    "secret",  # where the swarm's secret is
    "invitation",  # how another peer joins a driver's swarm; only `ray-gossip status` shows it
    "job_layout",  # how `GossipDataParallel` has divided the ranks into peers
    "multi_machine_peer",  # several machines are one peer, so nothing gossips between them
    "earlier_peer",  # this process has joined before
    "waiting_to_start",  # a peer waits for the other initial peers
    "missing_peers",  # the swarm starts without some initial peers
    "members",  # peers have come or gone
    "alone",  # no other peer is in the swarm
    "refused_peer",  # a caller has failed to prove that it knows the secret
    "unreachable_peer",  # two members cannot connect to each other in either direction
    "began_apart",  # a peer built a different model than the first peer, and loaded that peer's model
    "took_swarm_model",  # a peer was late or absent, and continues from the swarm's model
    "kept_own_model",  # such a peer could not get the swarm's model
    "model_download",  # a downloaded state differs from this peer's in more than its trained weights
    "waiting_to_finish",  # a peer has finished, and waits for others
    "round_counts",  # a peer's rounds by outcome, at its end
    "final_average",  # the final average lacks peers, was skipped or has failed
    # Rounds
    "pace",  # the interval, the bits, the delay and who waits, at the start and when that changes for good
    "rare_rounds",  # the network or a slow peer rules out a round at every step, which costs accuracy
    "waiting_for_step",  # a peer has been waiting for a slower one for 15 s
    "long_pause",  # it has waited for `gossip.max_pause_s`, and trains on
    "catching_up",  # the others have trained on without a peer, which now gets their means or makes up its steps
    "left_out",  # a round lacks a live peer despite equal steps
    "models_differ",  # peers average their gradients, but their script lets them take different steps
    "missed_delay",  # a mean was applied later than `gossip.delay` asks for
    "rescaled",  # which steps get the gain
    "plain_mean",  # most steps get no gain, although the optimizer needs that
    "gradient_clip",  # a clip acts on each peer's own gradient
    "sparse_gradients",  # an optimizer normalizes sparse gradients, so rare rows move less than under DDP
    "weak_decay",  # weight decay misses the steps without a gradient
    "missed_rounds",  # a peer's model is outdated, so it drops some seconds of its own training
    "slow_peer",  # a peer is much slower than the others
    "slow_link",  # the link to some peers limits what their groups send
    "shared_link",  # one peer for each node would send less
    "no_kernels",  # rounds run without the fast kernels of the CPU or the GPU
    "round_device",  # rounds have moved between the accelerator and the CPU
    "unpinned_memory",  # steps wait for the copies of each round
    "gain_on_host",  # the accelerator has no room for the gain's copy of the parameters
    # Your own loop
    "no_steps",  # a peer has counted no local step
    "uncounted_steps",  # another optimizer trains the model than the one whose steps count
    "steps_after_leave",  # the loop trains on after `leave()`
    "uneven_inputs",  # a rank has run out of batches before the others
    "unaveraged_tensors",  # training changes tensors that are not averaged
    "loaded_weights",  # averaging changes the weights that the loop has loaded
    "late_means",  # a model that the script saves within its loop lacks the others' latest steps
    "own_validation",  # each rank validates its own model, so ranks may decide differently
    "uneven_collectives",  # a rank stands still after it has reached a collective with fewer steps than the others
    "dropped_wrapper",  # the script trains on without its `GossipDataParallel`, so the peer has left
    "new_leader",  # rank 0 has gone, so another peer must save the model
    "unsharded_data",  # all peers train on the whole data set
    "stream_order",  # peers may read a stream in different orders
    "dataset_length",  # the length of a loader's data set has changed
    "skipped_samples",  # the swarm has not trained on some samples
    "sampler_reads_ahead",  # the loop reads a sampler far ahead of its steps
    "sampler_untrained_pass",  # a pass of a sampler had no local step
    "sampler_short_batch",  # a pass ends with a batch that may be too short for BatchNorm
    "sampler_left_early",  # the loop has left a pass early, so its epoch is repeated
    "sampler_finished",  # a second call of `sampler.epochs` has nothing left to do
    "missing_position",  # a loaded state lacks the swarm's position in its work
    "schedule_restarted",  # a learning rate schedule begins again
    "schedule_ended",  # the loop trains beyond the end of its schedule
    "trainer_changed",  # a script has changed its trainer's settings after the work was planned
    "late_error",  # the loop has failed after its training, or while its peer was leaving
    # Checkpoints
    "resume",  # where a run begins, and which checkpoints or settings it cannot use
    "incomplete_checkpoint",  # a checkpoint does not count, or cannot be completed
    "checkpoint_lacks_peer",  # checkpoints leave out a peer
    "checkpoint_lacks_optimizer",  # the optimizer's state cannot be saved
    "best_checkpoint",  # `checkpoint.best_by` cannot choose a checkpoint
    "last_checkpoint",  # whether and how a stopped run can be resumed
    # The cluster and failures
    "queued",  # the run waits for room on the cluster
    "drained",  # a peer moves away from a node that is being drained
    "not_replaced",  # a lost peer gets no replacement
    "restarting",  # the restart of a peer's network process takes long
    "restarted",  # a peer's network process is back
    "hung",  # a peer's loop shows no sign of life, and the config does not allow ending it
    "hang_ended",  # such a loop is ended
    "restored",  # a peer diverged, and loaded a neighbour's model
    "diverged_optimizer",  # the optimizer of such a peer could not be reset
    "takeover",  # a new driver has taken over the peers
    "changed_code",  # those peers keep the code that they began with
    "driver_objects",  # the Ray objects of the run would be lost with its driver
    "stopping",  # why the run stops early
    "saved_model",  # the saved model is not the best trained one, or was not evaluated
    "missed_faults",  # the run has ended before some faults of `faults.plan`
    "dropped_records",  # a peer had no room for its records
    "write_failed",  # the run's folder cannot be written
    "tracker",  # the address of the run in an experiment tracker, or a failure of that tracker
    # Warnings
    "warning",  # all of the following, which are derived from the run's records
    "warning.hung",  # a loop may hang
    "warning.isolated",  # a peer sees no other peer, although others train
    "warning.far",  # `gossip.robust` limits a peer's contribution in half of its rounds
    "warning.rounds",  # rounds do not average, and no lost peer explains it
    "warning.pace",  # rounds begin later than the config asks for
    "warning.stall",  # local steps wait for rounds for more than a quarter of the time
    "warning.distance",  # the consensus distance keeps growing
    "warning.mean_shift",  # rounds have moved the swarm's mean; only in the events of versions up to 0.3
    "warning.apart",  # the initial peers built different models
    "warning.restored",  # peers have diverged
    "warning.data",  # steps wait for their batches
    "warning.memory",  # a machine is short of memory
    "warning.disk",  # the disk of the checkpoints is almost full
    "warning.shared_memory",  # `/dev/shm` is almost full
    "warning.open_files",  # a peer is near its limit of open files
    "warning.diverged",  # the saved model is not finite; only in the events of versions up to 0.4
    "warning.agreement",  # the peers end with different models
    "warning.merged",  # the averaged model is less accurate than the peers' own
]
NOTICE_CODES: tuple[NoticeCode, ...] = get_args(NoticeCode)


def warning_code(kind: str) -> str:
    """Returns the code of the warning that has this kind in `summary.json`."""
    return f"warning.{kind.replace(' ', '_')}"


def is_silenced(code: str | None, silence: Collection[str]) -> bool:
    """Returns whether the config key `silence` hides the notices with this code."""
    return code is not None and (code in silence or code.partition(".")[0] in silence)


def with_code(code: str | None, line: str) -> str:
    """Returns a line as the user sees it. The code comes first, because many lines end with something to copy."""
    return line if code is None else f"[{code}] {line}"
