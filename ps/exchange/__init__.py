"""The protocol of pushes, pulls and window reports between a worker and remote shards. It opens no socket.

Interface: `rounds` for a worker, `messages` and `frames` for both ends, and `errors`.
"""
