"""The `swarm:` section."""

from __future__ import annotations

from typing import Annotated, Any, Literal

from pydantic import Field, field_validator, model_validator

from ray_gossip.config.section import Count, Peers, Seconds, Section

Port = Annotated[int, Field(ge=1, le=65535)]


class SwarmConfig(Section):
    """The number of peers and their resources."""

    num_peers: Peers = 4
    """Number of peers that the driver starts. Each is one Ray actor."""
    min_peers: Peers | None = None
    """The run starts once the cluster has room for this many peers. The others join when it grows, and leave when it
    shrinks. Unset: swarm.num_peers. Set it for autoscaling clusters and spot instances."""
    cpus_per_peer: float = Field(0.25, ge=0.001, le=1000)
    """Ray CPUs reserved for a peer. A fraction lets more peers than cores share a machine, which suits experiments. Use
    2 or more on a GPU cluster, because averaging needs CPU."""
    gpus_per_peer: float = Field(0.0, ge=0, le=1000)
    """Ray GPUs reserved for a peer. 0 trains on the CPU; 0.25 lets four peers share a GPU; 8 makes a machine with
    eight GPUs one peer. A share is rounded up to 1/3, 1/2, 1 and so on."""
    processes_per_peer: int | None = Field(None, ge=1, le=64)
    """Processes that train a peer's model together, with DistributedDataParallel. Each takes `data.batch_size` samples
    for a step. Unset: one for each whole GPU. Set 1 for a loop that spreads its model over the GPUs by itself."""
    accelerator_type: str | None = Field(None, min_length=1, max_length=100)
    """The type of GPU that peers are placed on, as Ray names it: A100, H100, ... Unset: any."""
    resources_per_peer: dict[str, Annotated[float, Field(ge=0.001, le=1e15)]] = Field(default_factory=dict)
    """Other Ray resources reserved for a peer: custom ones such as {fast_network: 1}, and memory in bytes."""
    preload: bool = True
    """Fork the peers of a node from one process that has imported torch. They start seconds sooner and share its
    memory. Has no effect in a job whose runtime environment has its own Python (pip, conda, uv, a container)."""
    placement: Literal["PACK", "SPREAD", "STRICT_SPREAD"] = "PACK"
    """Ray's placement strategy for the peers. Use SPREAD when the network is fast and the memory of a node is short."""
    interface: str | None = Field(None, min_length=1, max_length=100)
    """The network interface over which peers average: a name such as ib0, or a pattern such as ib*. Unset: the one with
    Ray's address of the node. Set it if the nodes have a faster network; `ray-gossip doctor` says if they do."""
    port_range: tuple[Port, Port] | None = None
    """The first and last TCP port on which peers listen, for firewalls: [20000, 20099]. Each peer of a machine takes
    one port (two with engine=hivemind), and another for a moment when it connects to a groupmate. Rounds take longer if
    none is free. Unset: any free ports."""
    start_s: Seconds = 180.0
    """Deadline in seconds for the swarm to come up. Raise it when many peers share few cores. Peers wait longer
    while a download of the model or of the data advances."""
    queue_s: Seconds | None = None
    """Seconds that a run or a sweep waits while other jobs hold the resources that it needs. Unset: until they are
    free, but swarm.start_s if its own driver may hold them."""
    silent_s: Seconds = 60.0
    """A peer counts as lost when its process does not respond for this many seconds. Long local steps and evaluations
    do not count as silence. Raise it if machines freeze for a minute and then recover."""
    hang_s: Seconds | None = None
    """A peer counts as lost when its loop has taken no local step and reported nothing for this many seconds. Waiting
    for other peers does not count, nor does a block of `ray_gossip.no_hang_timeout()`. Unset: 1800, but a `train.loop`,
    which may be in a long evaluation, only gets a warning then. Once the shared work is done, a peer that hangs
    is ended sooner."""
    max_replacements: Count | None = None
    """How many times in a row a peer is replaced, with less than a minute of training between losses; 0: never. A
    replacement takes over the model, optimizer and local step of a live peer. Unset: 3, but 0 for a `train.loop`, which
    would start from its beginning: set it if the loop continues at `peer.local_step`."""
    max_replacements_per_run: Count = 1000
    """Total number of replacements in a run. Losing a peer that has trained for an hour does not count."""
    driver_grace_s: float = Field(300.0, ge=0, le=86_400)
    """Seconds for which the peers train on if their driver is killed, so that `--resume` can take them over. Then they
    save a checkpoint, and end. 0: they end with the driver, as they always do in a sweep and on a Ray that the run has
    started itself."""
    open: bool = False
    """Let anybody who can reach a peer join, and so read and change the model. Otherwise joining needs the run's
    secret, which the driver keeps in a file that only its user can read."""
    stop_s: Seconds = 10.0
    """Deadline in seconds for an orderly stop. Processes that are left then are killed."""
    final_s: Seconds = 60.0
    """Seconds that the final round, in which all peers average, waits for peers that still train. It begins when all of
    the driver's peers have finished, so this matters for external peers and for loops without a driver. If it is not
    set, such a loop waits `gossip.max_pause_s` for peers that keep equal steps."""

    @property
    def num_required_peers(self) -> int:
        """The number of peers that a run needs to start."""
        return self.num_peers if self.min_peers is None else self.min_peers

    @model_validator(mode="after")
    def _check_min_peers(self) -> SwarmConfig:
        if self.num_required_peers > self.num_peers:
            raise ValueError(
                f"min_peers={self.num_required_peers} is above num_peers={self.num_peers}, which is the most; lower it"
            )
        if self.num_required_peers < self.num_peers and self.placement != "PACK":
            raise ValueError(f"min_peers needs placement=PACK, not {self.placement}: later peers are placed one by one")
        return self

    @field_validator("port_range", mode="before")
    @classmethod
    def _parse_port_range(cls, ports: Any) -> Any:
        match ports:
            case None:
                return None
            case [int(first), int(last)] if 1 <= first <= last <= 65535:
                return (first, last)
        raise ValueError(f"{ports} is no range; give its first and last port, [20000, 20099]")

    @field_validator("resources_per_peer")
    @classmethod
    def _check_custom_resources(cls, resources: dict[str, float]) -> dict[str, float]:
        own = {"CPU": "cpus_per_peer", "GPU": "gpus_per_peer"}
        for name in own.keys() & resources.keys():
            raise ValueError(f"{name} has a key of its own: set swarm.{own[name]}")
        return resources

    @field_validator("gpus_per_peer")
    @classmethod
    def _check_gpus_per_peer(cls, gpus: float) -> float:
        """Ray reserves fractions of one GPU, or whole ones."""
        if 0 < gpus < 0.001 or (gpus > 1 and gpus != int(gpus)):
            raise ValueError(
                f"{gpus:g} is no share that Ray can reserve; give 0, a share from 0.001 to 1, or whole GPUs"
            )
        return gpus
