"""What the peer of a user's loop shows of itself."""

from torch import nn

import ray_gossip

FOR_USERS = {
    *("step", "saw", "report", "leave", "checkpoint", "state_dict", "resumed", "generation", "start_generation"),
    *("loader", "eval_loader", "sampler", "shard_of", "follow_progress", "swarm_progress"),
    *("model", "device", "rank", "peer_index", "world_size", "multiaddrs", "earlier", "has_left", "final"),
    *("local_step", "log_dir", "no_sync", "samples", "train_s", "rounds", "bytes_sent", "is_leader"),
}


def test_peer_has_only_members_for_users_beside_its_runtime():
    with ray_gossip.join(nn.Linear(2, 1)) as peer:
        peer.step()
        assert {name for name in dir(peer) if not name.startswith("_")} == {*FOR_USERS, "runtime"}
