"""Which tensors of a model are averaged, where they lie in memory, and how they reach the host."""
