"""Fork servers: processes that import the heavy libraries once and fork other processes on request.

    server.py     the base class; `swarm/link/fork_server.py` also builds on it, for network processes
    workers.py    the fork server of Ray workers
    launcher.py   the program that Ray starts in place of a worker; it also starts the servers

Ray's own `preload_python_modules` is no substitute: each worker imports those modules itself, and shares no memory.
"""
