"""The training side of `gossip.average=gradients`: each backward pass ends with a round."""
