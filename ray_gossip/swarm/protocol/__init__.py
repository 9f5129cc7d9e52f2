"""What peers say to each other, as state machines without I/O: membership, the groups of rounds, the final average.

The network process runs them on real connections, and the tests run a thousand of them on a simulated network.
"""
