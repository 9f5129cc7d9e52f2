"""Runs whole peers in one process, on a virtual clock and a simulated network. The same seed gives the same bits.

All code of the product is the real one, from `ray_gossip.join` to the cipher. Only these parts are simulated:

    scheduler.py   the clock, and the order in which threads run
    network.py     machines, their links, and TCP
    libp2p.py      libp2p's calls and the DHT, as a `Transport`
    swarm.py       the start and the end of processes, and the faults that a test can cause
    gpu.py         the times of a GPU, for those who want them

`runner.py` gives each simulation a process in which these have replaced the originals. This file imports none of them,
because that process must replace the clock before it imports the product.
"""
