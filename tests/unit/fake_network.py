"""The real client of a network process, with the test answering its calls instead of a process."""

from concurrent.futures import Future
from types import SimpleNamespace

from ray_gossip.config.schema import parse
from ray_gossip.state.training_state import StateShape
from ray_gossip.swarm.access.identity import ListenOptions, PeerIdentity, PeerSlot, SwarmSettings
from ray_gossip.swarm.link.network_client import NetworkClient


def answered(answer):
    """Returns a future with this value or error. With None it never completes."""
    future = Future()
    if isinstance(answer, Exception):
        future.set_exception(answer)
    elif answer is not None:
        future.set_result(answer)
    return future


class FakeNetwork(NetworkClient):
    """Opened for a state of `size` elements. Subclasses override `call`."""

    def __init__(self, size=4, **gossip):
        self.num_checks = 0
        super().__init__(parse({"gossip": gossip}), listen=ListenOptions(), initial_peers=[])
        self.open(StateShape(size=size, num_parameters=size))

    def restart_if_dead_or_hung(self):
        self.num_checks += 1

    def _start_first_process(self, entry):
        place = PeerSlot(SwarmSettings.from_config(self._config, run_id="r", has_driver=True), 0)
        process = SimpleNamespace(call=lambda *_, **__: answered("done"))
        return process, PeerIdentity(peer_id="A", slot=place, multiaddrs=())
