"""The memory for the means that a listening peer keeps."""

import numpy as np
import torch

from ray_gossip.codec.quantization import BlockLayout
from ray_gossip.hive.listening import Listener
from ray_gossip.link.shared_memory import SharedSignals
from ray_gossip.protocol.messages import RoundPlan


def test_later_rounds_leave_the_means_alone_that_the_trainer_has_yet_to_apply():
    layout, plan = BlockLayout(1000, 1000), RoundPlan("lasting", 4, 7, 0, 1, 4.0, allows_listeners=True)
    num_bytes = layout.message_bytes(plan)
    memory = torch.zeros(8 * num_bytes, dtype=torch.uint8)
    listener, taken, number = Listener(layout, memory, SharedSignals(np.zeros(64, np.int64))), {}, 0
    for _ in range(4):
        listener.record_own_round(plan)
        numbers = []
        while listener.is_able:
            numbers.append(number := number + 1)
            listener.free_memory[:num_bytes] = number
            listener.record_missed_round(plan, bytes_sent=0)
        assert len(numbers) >= 3
        assert all((memory[each.offset :][:num_bytes] == expected).all() for expected, each in taken.items())
        taken = dict(zip(numbers, listener.take_missed(plan.reference_id), strict=True))
