"""The operating system: files and URIs, signals, the environment, network addresses, memory and fork servers.

All three processes use it. It knows nothing of training or averaging.
"""
