"""The commands are tested against the same fake job as the admin service."""

from tests.cluster.admin.conftest import client, job, server

__all__ = ["client", "job", "server"]
