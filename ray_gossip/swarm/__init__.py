"""Everything that uses Ray Core: the cluster, the actor that hosts a peer, placement, supervision, fault injection."""
