"""The plans and the arithmetic of rounds, for the training process and the network process. It does no I/O."""
