"""The driver's collector, on real files and a cluster in memory."""

from types import SimpleNamespace

from ray_gossip.driver.output import OutputCollector
from ray_gossip.swarm.access.auth_tokens import Secret
from ray_gossip.system.output_capture import read_captured_output
from tests.unit.fake_cluster import Reference, fake_cluster


def test_new_driver_continues_in_the_middle_of_a_line_and_masks_the_secret(tmp_path):
    read = SimpleNamespace(remote=lambda requests: Reference(read_captured_output(tmp_path / "node", requests)))
    actor = SimpleNamespace(_actor_id=b"a", read_output=read)
    secret = Secret(bytes(range(50, 82))).to_hex()

    shown = []
    with fake_cluster(), (tmp_path / "node.stdout").open("w") as stdout:
        for text in (f"one\ntwo {secret[:30]}", f"{secret[30:]}\nthree\n"):
            print(text, end="", file=stdout, flush=True)
            collector = OutputCollector(tmp_path, num_peers=1)  # the earlier one was killed, so it is not closed
            collector.watch(actor, peer_index=0, node_id="node")
            collector.poll()  # asks
            collector.poll()  # receives
            shown.append(collector.shown.take_lines())

    assert shown == [["(peer 0) one"], ["(peer 0) two ***", "(peer 0) three"]]
    lines = (tmp_path / "logs/peer-00.log").read_text().splitlines()
    assert [line.partition(" stdout ")[2] for line in lines] == ["one", "two ***", "three"]
