"""Work on a store without its job: reading it at any time, changing it while no job runs.

cli.admin ──► store (which job writes to it? what is in it?) ──► ps.store
                        └──► changes (each under the store's lease): reshard, prune, export
"""

from trilith.cluster.admin.offline.store import OfflineStore

__all__ = ["OfflineStore"]
