"""The driver's collector, on real files and a cluster in memory."""

import os
import random
from types import SimpleNamespace

from ray_gossip.driver.actor import read_output_and_files
from ray_gossip.driver.output import OutputCollector
from ray_gossip.swarm.access.auth_tokens import Secret
from ray_gossip.system.loop_files import MAX_READ_BYTES
from ray_gossip.system.output_capture import read_captured_output
from tests.unit.fake_cluster import Reference, fake_cluster


def test_new_driver_continues_in_the_middle_of_a_line_and_masks_the_secret(tmp_path):
    read = SimpleNamespace(remote=lambda requests, _: Reference(read_captured_output(tmp_path / "node", requests)))
    actor = SimpleNamespace(_actor_id=b"a", read_output_and_files=read)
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


def test_log_dir_is_copied_while_files_grow_and_shrink_and_the_driver_changes(tmp_path):
    node, copy, sent_bytes = tmp_path / "node", tmp_path / "peer-03/loop", []
    events, picture = node / "events.out.tfevents.1", node / "pictures/latest.png"
    picture.parent.mkdir(parents=True)

    def read(requests, copied):
        chunks = read_output_and_files(str(node), requests, copied)
        sent_bytes.append(sum(len(chunk.content) for chunk in chunks))
        return Reference(chunks)

    def collect(collector):
        sent_bytes.clear()
        actor = SimpleNamespace(_actor_id=b"a", read_output_and_files=SimpleNamespace(remote=read))
        collector.watch(actor, peer_index=3, node_id="node")
        list(collector.drain(timeout_s=60.0))
        for file in (events, picture):
            assert (copy / file.relative_to(node)).read_bytes() == file.read_bytes()
        return sent_bytes

    with fake_cluster(), events.open("ab", buffering=0) as writer:
        collector = OutputCollector(tmp_path, num_peers=4)
        writer.write(random.Random(0).randbytes(MAX_READ_BYTES + 1))
        picture.write_bytes(b"first")
        assert collect(collector) == [MAX_READ_BYTES, 6]
        assert collect(collector) == [0]

        for mtime, content in enumerate([b"other", b"longer one", b""]):
            writer.write(b"more")
            picture.write_bytes(content)
            os.utime(picture, (mtime, mtime))
            assert collect(collector) == [4 + len(content)]
        collect(OutputCollector(tmp_path, num_peers=4))
