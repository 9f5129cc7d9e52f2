"""The boundary between a training process and its network process."""
