"""The processes of one peer, and the parts of a sharded model that each of them holds."""
