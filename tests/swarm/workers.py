"""Real `Worker`s, each in a process of its own, without Ray and without a driver."""

import torch

from benchmarks.support.real_peers import RemotePeer, RemotePeerGroup
from ray_gossip.host.worker import Worker, WorkerSpec
from ray_gossip.swarm.access.identity import InitialPeer, ListenOptions

RUN_S = 180.0  # several processes import torch on a busy machine


def start_workers(config, *, checkpoint_dir=None, **assignment):
    """Starts the initial peers of a swarm."""
    peers = []
    for index in range(config.swarm.num_peers):
        role = InitialPeer(run_id="test", peer_index=index, has_driver=False)
        addresses = peers[0].call(Worker.multiaddrs) if peers else []
        peers.append(RemotePeer(_build, WorkerSpec(config, role, **assignment), addresses, checkpoint_dir))
        peers[-1].receive(RUN_S)
    return RemotePeerGroup(peers)


def start_worker(config, initial_peers):
    """Starts a peer that joins a running swarm."""
    peer = RemotePeer(_build, WorkerSpec(config, None), initial_peers, None)
    peer.receive(RUN_S)
    return RemotePeerGroup([peer])


def run(worker):
    return [record for records in worker.run(num_initial_peers=worker.config.swarm.num_peers) for record in records]


def only(kind, records):
    return [record for record in records if isinstance(record, kind)]


def _build(assignment, initial_peers, checkpoint_dir):
    torch.set_num_threads(1)
    return Worker(
        assignment, listen=ListenOptions(), initial_peers=lambda: initial_peers, checkpoint_dir=checkpoint_dir
    )
