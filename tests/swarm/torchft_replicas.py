"""Trains the model of `test_fixed_pace.py` with torchft, one replica in each thread. Arguments: METHOD OUTPUT_FILE."""

import sys
from concurrent.futures import ThreadPoolExecutor

import torch
from torch.distributed import TCPStore
from torchft import Manager, ProcessGroupGloo
from torchft.coordination import LighthouseServer
from torchft.local_sgd import DiLoCo, LocalSGD

from tests.swarm.test_fixed_pace import NUM_PEERS, NUM_STEPS, build_model, build_optimizer, take_steps, weights_of

HOST, INTERVAL = "127.0.0.1", 20


def train_replica(method, rank, model, lighthouse_address):
    store = TCPStore(HOST, 0, is_master=True, wait_for_workers=False)
    manager = Manager(
        pg=ProcessGroupGloo(),
        load_state_dict=model.load_state_dict,
        state_dict=model.state_dict,
        min_replica_size=NUM_PEERS,
        init_sync=False,  # all start from one seed
        use_async_quorum=False,
        rank=0,
        world_size=1,
        store_addr=HOST,
        store_port=store.port,
        replica_id=f"replica_{rank}",
        hostname=HOST,
        lighthouse_addr=lighthouse_address,
    )

    optimizer = build_optimizer(model)
    if method == "diloco":
        outer = torch.optim.SGD(model.parameters(), lr=0.7, momentum=0.9, nesterov=True)
        averaging = DiLoCo(manager, [model], optimizer, outer, sync_every=INTERVAL)
    else:
        averaging = LocalSGD(manager, model, optimizer, sync_every=INTERVAL)
    with averaging:
        list(take_steps(model, rank, NUM_STEPS, optimizer))

    assert manager.batches_committed() == NUM_PEERS * NUM_STEPS // INTERVAL
    manager.shutdown()
    return weights_of(model)


def main(method, output_file):
    torch.set_num_threads(1)
    lighthouse = LighthouseServer(bind=f"{HOST}:0", min_replicas=NUM_PEERS)
    address = f"http://{HOST}:{lighthouse.address().rpartition(':')[2]}"
    with ThreadPoolExecutor(NUM_PEERS) as pool:
        replicas = [pool.submit(train_replica, method, rank, build_model(), address) for rank in range(NUM_PEERS)]
    torch.save(torch.stack([replica.result() for replica in replicas]), output_file)
    lighthouse.shutdown()


if __name__ == "__main__":
    main(*sys.argv[1:])
