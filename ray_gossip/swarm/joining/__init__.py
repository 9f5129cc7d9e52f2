"""How a peer gets the swarm's model, and gives its own to others."""
