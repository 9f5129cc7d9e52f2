"""Decides when a round begins, when its mean is applied, and who waits for whom. It runs in the training process."""
