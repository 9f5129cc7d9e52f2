"""What is known about a loop's optimizers, and the hooks that observe and lengthen their steps."""
