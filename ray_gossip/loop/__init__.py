"""What a user's training loop calls: `join`, and the peer that it returns.

It runs in a Ray actor or in the user's own process, and imports no Ray.
"""
